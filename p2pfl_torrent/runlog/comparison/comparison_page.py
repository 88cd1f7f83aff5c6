"""Draws a comparison: each score by round, by time and by bytes, and the page with all plots."""

from __future__ import annotations

import re
import textwrap
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from p2pfl_torrent.runlog.comparison.tables import comparison_tables
from p2pfl_torrent.runlog.comparison.variants import (
    ALL_BYTES,
    BYTES,
    ROUND,
    SECONDS,
    Comparison,
    Spread,
    Target,
    Variant,
    extreme_names,
)
from p2pfl_torrent.runlog.history.fleet import FEDERATED
from p2pfl_torrent.runlog.history.tables import Table
from p2pfl_torrent.runlog.page.plotting import (
    INK,
    QUIET,
    SERIES,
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
    SECONDS: "seconds since round 1 began",
    BYTES: "chunks received by all peers",
    ALL_BYTES: "received by all peers",
}
MARKER_SIZE = 3.5
BAND_OPACITY = 0.12
MAX_MARKERS = 15

MARKERS = "os^Dv<>PX*"
NEED_A_NAME = ("true", "false", "on", "off", "none", "auto", "unset")
LEGEND_WIDTH = 52  # characters
HANDLE_WIDTH = 7  # likewise, for an entry's line and the space around it

Style = dict[str, Any]
"""Properties of a line, as matplotlib names them."""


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


# Gives each variant of a comparison the look of its lines, and makes the legend.
#
# The colour follows the first name in which the variants differ, the dashes follow the second, and
# the marker follows all others. So the legend lists values, and not all their combinations.


@dataclass(frozen=True, slots=True)
class LineStyles:
    """The style of each variant, in their order, and the legend's labels with their samples."""

    lines: Sequence[Style]
    legend: Sequence[tuple[str, Style]]

    @property
    def columns(self) -> int:
        """The number of entries that fit side by side."""
        widest = max(len(label) for label, _ in self.legend)
        return max(1, LEGEND_WIDTH // (widest + HANDLE_WIDTH))

    @property
    def rows(self) -> int:
        """The legend's height in lines of text."""
        return -(-sum(1 + label.count("\n") for label, _ in self.legend) // self.columns)


def line_styles(variants: Sequence[Variant]) -> LineStyles:
    """Return the styles for all plots of a comparison."""
    traits = _traits(variants)
    if len(traits) > 3:
        traits[2:] = [[", ".join(filter(None, each)) for each in zip(*traits[2:], strict=True)]]
    plain = {"color": INK, "linestyle": "-", "marker": ""}
    lines: list[Style] = [dict(plain) for _ in variants]
    legend = []
    for level, labels in enumerate(traits):
        # Beside other traits, the federated runs are the plain case, and need no entry.
        values = sorted(dict.fromkeys(filter(None, labels)), key=lambda label: label != FEDERATED)
        for index, value in enumerate(values):
            if level and value == FEDERATED:
                continue
            style = _style(level, index, has_free_markers=len(traits) < 3)
            own = [line for line, label in zip(lines, labels, strict=True) if label == value]
            for line in own:
                line.update(style)
            sample = own[0] if len(own) == 1 else {**plain, "color": QUIET, **style}
            legend.append((textwrap.fill(printable(value), LEGEND_WIDTH), sample))
    return LineStyles(lines, legend)


def _style(level: int, index: int, *, has_free_markers: bool) -> Style:
    marker = {"marker": MARKERS[index % len(MARKERS)]}
    if level == 0:  # markers tell the colours apart when they are printed in grey
        return {"color": SERIES[index % len(SERIES)], **(marker if has_free_markers else {})}
    if level == 1:
        dash_and_dots = (0, (4, 1, *(1, 1) * (index - 2)))
        return {"linestyle": ("-", "--", ":")[index] if index < 3 else dash_and_dots}
    return marker


def _traits(variants: Sequence[Variant]) -> list[list[str]]:
    """Return each variant's label for each way in which they differ; "" if it does not apply."""
    runs = [variant.runs[0] for variant in variants]
    names = list(dict.fromkeys(name for run in runs for name in run.varied))
    candidates = [
        *([_label(name, run.varied.get(name, ""), names) for run in runs] for name in names),
        [run.source if names else "" for run in runs],
        [run.training or FEDERATED for run in runs],
        ["finished" if run.is_complete else "unfinished" for run in runs],
    ]
    traits = [labels for labels in candidates if len(set(labels)) > 1]
    if len(set(zip(*traits, strict=True))) < len(variants):
        return [[variant.label for variant in variants]]
    return traits


def _label(name: str, value: str, names: Sequence[str]) -> str:
    """Return a value, with as much of its name as a reader needs."""
    if not value or (len(names) == 1 and value[0].isalpha() and value.lower() not in NEED_A_NAME):
        return value
    endings = [each.rpartition(".")[2] for each in names]
    ending = name.rpartition(".")[2]
    return f"{ending if endings.count(ending) == 1 else name} {value}"
