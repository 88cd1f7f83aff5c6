"""Draws a comparison: each score by round, by time and by bytes, and the page with all plots."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import TYPE_CHECKING

from p2pfl_torrent.runlog.comparison.line_styles import Style, line_styles
from p2pfl_torrent.runlog.comparison.tables import comparison_tables
from p2pfl_torrent.runlog.comparison.targets import Target
from p2pfl_torrent.runlog.comparison.variants import (
    ALL_BYTES,
    BYTES,
    ROUND,
    SECONDS,
    Comparison,
    Spread,
    Variant,
    extreme_names,
)
from p2pfl_torrent.runlog.history.tables import Table
from p2pfl_torrent.runlog.page.plotting import (
    Plot,
    add_legend,
    format_size_tick,
    render_page,
    set_round_axis,
)
from p2pfl_torrent.runlog.page.run_page import MAX_SCORES
from p2pfl_torrent.wording import printable, score_title, some_of

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

AXES = {ROUND: "round", SECONDS: "time", BYTES: "bytes", ALL_BYTES: "bytes"}
LABELS = {
    SECONDS: "seconds since round 1 (median peer)",
    BYTES: "chunks received by all peers",
    ALL_BYTES: "received by all peers",
}
MARKER_SIZE = 3.5
BAND_OPACITY = 0.12
MAX_MARKERS = 15


def comparison_plots(comparison: Comparison) -> list[Plot]:
    """Return three plots of each score and one of its worst peer, then time and bytes by round."""
    plots = []
    stems = {SECONDS, BYTES}
    traffic = comparison.traffic
    for number, score in enumerate(comparison.scores[:MAX_SCORES], 1):
        stem = re.sub(r"[^a-z0-9]+", "-", score.lower())[:40].strip("-")
        stem = stem if stem and stem not in stems else f"{stem}_{number}"
        stems.add(stem)
        plots += [_plot(comparison, stem, score, across) for across in (ROUND, SECONDS, traffic)]
        if (worst := extreme_names(score)[0]) in comparison.extremes:
            plots.append(_plot(comparison, f"{stem}_worst", worst, ROUND))
    return [
        *plots,
        _plot(comparison, SECONDS, SECONDS, ROUND),
        _plot(comparison, BYTES, traffic, ROUND),
    ]


def comparison_page(
    name: str, comparison: Comparison, plots: Sequence[Plot], targets: Sequence[Target] = ()
) -> str:
    """Return the page's HTML."""
    runs = [
        (
            run.name,
            "-" if run.seed is None else str(run.seed),
            str(len(run.rounds)),
            (run.origin.trace if run.origin else "") or "-",
            variant.label,
            variant.differences or "-",
        )
        for variant in comparison.variants
        for run in variant.runs
    ]
    names: dict[tuple[str, str], list[str]] = {}
    for run in comparison.runs:
        for fact in run.origin.facts() if run.origin else ():
            names.setdefault(fact, []).append(run.name)
    origins = [
        (what, "all" if len(where) == len(runs) else some_of(where), value)
        for (what, value), where in names.items()
    ]
    return render_page(
        plots,
        name=name,
        kind="comparison",
        headline=comparison.headline,
        findings=comparison.notes,
        first_tables=comparison_tables(comparison, targets),
        lists={},
        last_tables=[
            Table("Runs", ("run", "seed", "rounds", "trace", "variant", "settings"), runs),
            Table("What made these runs", ("what", "runs", "value"), origins),
        ],
    )


def _plot(comparison: Comparison, stem: str, name: str, across: str) -> Plot:
    variants = [variant for variant in comparison.variants if variant.by_round(name)]
    styles = line_styles(comparison.variants)
    traffic = comparison.traffic
    levels = [each for each in variants if across == traffic and each.runs[0].sends_nothing]

    def draw(figure: Figure) -> None:
        from matplotlib.lines import Line2D

        axes = figure.add_subplot()
        for variant, style in zip(comparison.variants, styles.lines, strict=True):
            if variant in levels:
                _draw_level(axes, variant, name, style)
            elif variant in variants:
                _draw_curve(axes, variant, name, across, style)
        axes.set_ylabel(LABELS.get(name, printable(name)))
        if across == ROUND:
            set_round_axis(axes, sorted({n for each in variants for n in each.by_round(name)}))
        else:
            axes.set_xlabel(LABELS[across])
            axes.set_xlim(0)
            axes.locator_params(axis="x", nbins=5)
        if traffic in (across, name):
            (axes.xaxis if across == traffic else axes.yaxis).set_major_formatter(format_size_tick)
        handles = [Line2D([], [], markersize=MARKER_SIZE, **style) for _, style in styles.legend]
        labels = [label for label, _ in styles.legend]
        add_legend(axes, styles.columns, handles=handles, labels=labels, handlelength=2.4)

    title = name.capitalize() if name in LABELS else score_title(printable(name))
    if name in comparison.extremes:
        score, _, peer = name.rpartition(" of the ")
        title = f"{score_title(printable(score))} of the {peer}"
    ranges = "Bands" if across == ROUND else "Bands and bars"
    caption = f"Points are means after a round. {ranges} reach from the lowest to the highest run."
    if levels:
        caption += " A horizontal line is the final score of training that sends nothing."
    return Plot(
        f"{stem}-by-{AXES[across]}",
        f"{title} by {AXES[across]}",
        caption,
        draw,
        height=2.6 + 0.19 * styles.rows,
    )


def _draw_curve(axes: Axes, variant: Variant, name: str, across: str, style: Style) -> None:
    values = variant.by_round(name)
    costs = variant.by_round(across)
    x, x_low, x_high = _columns([costs.get(round) or Spread.of([round]) for round in values])
    y, y_low, y_high = _columns(list(values.values()))
    step = 1 + len(x) // MAX_MARKERS
    axes.fill_between(x, y_low, y_high, color=style["color"], alpha=BAND_OPACITY, lw=0)
    axes.hlines(y[::step], x_low[::step], x_high[::step], color=style["color"], lw=0.7)
    if len(x) == 1:  # a single point has no line
        style = {**style, "marker": style["marker"] or "."}
    axes.plot(x, y, markersize=MARKER_SIZE, markevery=step, **style)


def _draw_level(axes: Axes, variant: Variant, name: str, style: Style) -> None:
    *_, final = variant.by_round(name).values()
    axes.axhspan(final.low, final.high, color=style["color"], alpha=BAND_OPACITY, lw=0)
    axes.axhline(final.mean, markersize=MARKER_SIZE, **style)


def _columns(spreads: Sequence[Spread]) -> tuple[list[float], list[float], list[float]]:
    return [s.mean for s in spreads], [s.low for s in spreads], [s.high for s in spreads]
