"""Styled lines of text, from which the panels are built.

Rich's own tables and texts would take several times as long, as they measure and wrap every cell
in each frame.
"""

from __future__ import annotations

from collections.abc import Sequence

from rich.cells import cell_len, set_cell_size
from rich.console import Console, ConsoleOptions, RenderResult
from rich.segment import Segment

from p2pfl_torrent.wording import printable

OMISSION = "..."

BUSY = "bright_blue"
"""The style of transfers and averaging. Red, and what looks like it, is kept for errors."""

Cell = tuple[str, str]
"""Text and its style."""


class Line:
    """A line of cells. Control characters are escaped, so that they cannot affect the terminal."""

    __slots__ = ("cells",)

    def __init__(self, *cells: Cell) -> None:
        self.cells = [(t if t.isprintable() else printable(t), style) for t, style in cells if t]

    @property
    def width(self) -> int:
        """Its width in columns."""
        return sum(cell_len(text) for text, _ in self.cells)

    @property
    def is_empty(self) -> bool:
        """Whether it has only white space."""
        return all(text.isspace() for text, _ in self.cells)

    def fitted(self, width: int) -> Line:
        """Return this line with exactly ``width`` columns, shortened as by ``fitted``."""
        missing = width - self.width
        if missing >= 0:
            return Line(*self.cells, (" " * missing, ""))
        rest = fitted("".join(text for text, _ in self.cells), width)
        kept: list[Cell] = []
        for text, style in self.cells:
            kept.append((rest[: len(text)], style))
            rest = rest[len(text) :]
        return Line(*kept, (rest, ""))

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        """Print it with Rich, cut off at the edge of the terminal."""
        line = self if self.width <= options.max_width else self.fitted(options.max_width)
        for text, style in line.cells:
            yield Segment(text, console.get_style(style) if style else None)
        yield Segment.line()


def fitted(text: str, width: int, *, align_right: bool = False) -> str:
    """Pad or shorten text to exactly ``width`` columns.

    Dots stand for the words that do not fit. A word is cut only if not even the first one fits.
    """
    text = text if text.isprintable() else printable(text)
    if cell_len(text) > width:
        start = set_cell_size(text, max(0, width - len(OMISSION)))
        words = start.rpartition(" ")[0].rstrip()
        text = f"{words} {OMISSION}" if words else (start.rstrip() + OMISSION)
        text = text if width >= len(OMISSION) else "." * width
    missing = width - cell_len(text)
    return " " * missing + text if align_right else text + " " * missing


def justified_line(left: Sequence[Cell], right: Sequence[str], width: int) -> Line:
    """Return a line with text at both ends.

    If the space is short, the first items of ``right`` are left out.
    """
    space = width - Line(*left).width
    for first in range(len(right)):
        words = ", ".join(right[first:])
        if cell_len(words) + 1 < space:
            return Line(*left, (fitted(words, space, align_right=True), ""))
    return Line(*left)


def side_by_side(left: Sequence[Line], right: Sequence[Line], width: int) -> list[Line]:
    """Put two panels side by side; the left one gets ``width`` columns."""
    lines = []
    for number in range(max(len(left), len(right))):
        first = left[number] if number < len(left) else Line()
        if number < len(right):
            first = Line(*first.fitted(width).cells, *right[number].cells)
        lines.append(first)
    return lines
