"""Draws a comparison: each score by round, by time and by bytes, and the page with all plots."""

from __future__ import annotations

import re
import textwrap
from collections.abc import Sequence
from html import escape
from typing import TYPE_CHECKING

from p2pfl_torrent.report.comparison import BYTES, ROUND, SECONDS, Comparison, Spread, extreme_names
from p2pfl_torrent.report.comparison_tables import (
    completeness_tables,
    result_table,
    tables_by_site,
    tables_of_extremes,
    target_tables,
)
from p2pfl_torrent.report.html_page import MAX_SCORES, html_figure, html_head, html_table
from p2pfl_torrent.report.plotting import (
    INK,
    MERGED,
    OWN,
    THIRD,
    WRONG,
    Plot,
    add_legend,
    format_bytes,
    set_round_axis,
)
from p2pfl_torrent.report.targets import Target
from p2pfl_torrent.wording import printable, score_title

if TYPE_CHECKING:
    from matplotlib.figure import Figure

AXES = {ROUND: "round", SECONDS: "time", BYTES: "bytes"}
LABELS = {SECONDS: "seconds since round 1 began", BYTES: "received by all peers"}
COLOURS, MARKERS = (MERGED, OWN, INK, WRONG, THIRD), "os^Dv<>"  # 35 different pairs
DASHES = ("-", "--", ":")
LEGEND_WIDTH = 52  # characters
MAX_MARKERS = 15


def comparison_plots(comparison: Comparison) -> list[Plot]:
    """Return three plots of each score and one of its worst peer, then time and bytes by round."""
    plots, stems = [], {SECONDS, BYTES}
    for number, score in enumerate(comparison.scores[:MAX_SCORES], 1):
        stem = re.sub(r"[^a-z0-9]+", "-", score.lower())[:40].strip("-")
        stem = stem if stem and stem not in stems else f"{stem}_{number}"
        stems.add(stem)
        plots += [_plot(comparison, stem, score, across) for across in AXES]
        if (worst := extreme_names(score)[0]) in comparison.extremes:
            plots.append(_plot(comparison, f"{stem}_worst", worst, ROUND))
    return [*plots, *(_plot(comparison, name, name, ROUND) for name in (SECONDS, BYTES))]


def comparison_page(
    name: str, comparison: Comparison, plots: Sequence[Plot], targets: Sequence[Target] = ()
) -> str:
    """Return the page's HTML."""
    runs = [
        (
            run.name,
            "-" if run.seed is None else str(run.seed),
            str(len(run.rounds)),
            variant.label,
            variant.differences or "-",
        )
        for variant in comparison.variants
        for run in variant.runs
    ]
    parts = [
        html_head(f"{name}: comparison"),
        f"<header><h1>{escape(name)}</h1><p class=headline>{escape(comparison.headline)}</p><ul>",
        *(f"<li>{escape(note)}</li>" for note in comparison.notes),
        "</ul></header>",
        *(html_table(*table) for table in target_tables(comparison, targets)),
        *(html_table(*table) for table in tables_of_extremes(comparison)),
        *(html_table(*table) for table in completeness_tables(comparison)),
        *(html_table(*table) for table in tables_by_site(comparison)),
        "<main>",
        *map(html_figure, plots),
        "</main>",
        html_table("After the last round: mean ± standard deviation", *result_table(comparison)),
        html_table("Runs", ("run", "seed", "rounds", "variant", "settings"), runs),
        "</body></html>\n",
    ]
    return "\n".join(parts)


def _plot(comparison: Comparison, stem: str, name: str, across: str) -> Plot:
    variants = [variant for variant in comparison.variants if variant.by_round(name)]
    labels = [textwrap.fill(printable(variant.label), LEGEND_WIDTH) for variant in variants]

    def draw(figure: Figure) -> None:
        axes, lines = figure.add_subplot(), []
        for variant in variants:
            index = comparison.variants.index(variant)  # the same style in every plot
            values, costs = variant.by_round(name), variant.by_round(across)
            places = [costs.get(round) or Spread.of([round]) for round in values]
            x, x_low, x_high = _columns(places)
            y, y_low, y_high = _columns(list(values.values()))
            colour, step = COLOURS[index % len(COLOURS)], 1 + len(x) // MAX_MARKERS
            axes.fill_between(x, y_low, y_high, color=colour, alpha=0.18, lw=0)
            axes.hlines(y[::step], x_low[::step], x_high[::step], color=colour, lw=0.7)
            lines += axes.plot(
                x, y, color=colour, ls=DASHES[index % len(DASHES)], markersize=3.5,
                marker=MARKERS[index % len(MARKERS)], markevery=step,
            )  # fmt: skip
        axes.set_ylabel(LABELS.get(name, printable(name)))
        if across == ROUND:
            set_round_axis(axes, sorted({n for each in variants for n in each.by_round(name)}))
        else:
            axes.set_xlabel(LABELS[across])
            axes.set_xlim(0)
            axes.locator_params(axis="x", nbins=5)
        if BYTES in (across, name):
            (axes.xaxis if across == BYTES else axes.yaxis).set_major_formatter(format_bytes)
        add_legend(axes, columns=1, handles=lines, labels=labels)

    title = name.capitalize() if name in LABELS else score_title(printable(name))
    if name in comparison.extremes:
        score, _, peer = name.rpartition(" of the ")
        title = f"{score_title(printable(score))} of the {peer}"
    ranges = "Bands" if across == ROUND else "Bands and bars"
    return Plot(
        f"{stem}-by-{AXES[across]}",
        f"{title} by {AXES[across]}",
        f"Points are means after a round. {ranges} reach from the lowest to the highest run.",
        draw,
        height=2.6 + 0.19 * sum(1 + label.count("\n") for label in labels),
    )


def _columns(spreads: Sequence[Spread]) -> tuple[list[float], list[float], list[float]]:
    return [s.mean for s in spreads], [s.low for s in spreads], [s.high for s in spreads]
