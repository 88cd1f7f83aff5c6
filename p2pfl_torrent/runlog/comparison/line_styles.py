"""Gives each variant of a comparison the look of its lines, and makes the legend.

The colour follows the first name in which the variants differ, the dashes follow the second, and
the marker follows all others. So the legend lists values, and not all their combinations.
"""

from __future__ import annotations

import textwrap
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any
from unicodedata import east_asian_width

from p2pfl_torrent.runlog.comparison.variants import (
    Variant,
)
from p2pfl_torrent.runlog.history.fleet import FEDERATED
from p2pfl_torrent.runlog.page.plotting import (
    INK,
    QUIET,
    SERIES,
)
from p2pfl_torrent.wording import printable

MARKERS = "os^Dv<>PX*"
NEED_A_NAME = ("true", "false", "on", "off", "none", "auto", "unset")
LEGEND_WIDTH = 52  # characters
HANDLE_WIDTH = 7  # likewise, for an entry's line and the space around it
Style = dict[str, Any]
"""Properties of a line, as matplotlib names them."""


@dataclass(frozen=True, slots=True)
class LineStyles:
    """The style of each variant, in their order, and the legend's labels with their samples."""

    lines: Sequence[Style]
    legend: Sequence[tuple[str, Style]]

    @property
    def columns(self) -> int:
        """The number of entries that fit side by side."""
        widest = max(_width(label) for label, _ in self.legend)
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
            legend.append((_wrapped(printable(value)), sample))
    return LineStyles(lines, legend)


def _wrapped(label: str) -> str:
    """Break a label into lines that fit a legend."""
    return textwrap.fill(label, LEGEND_WIDTH * len(label) // _width(label))


def _width(label: str) -> int:
    """Return a label's width in Latin characters, of which a Chinese one takes two."""
    return sum(2 if east_asian_width(each) in ("W", "F") else 1 for each in label)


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
