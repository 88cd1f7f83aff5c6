"""Styled lines, bars, shades and curves, from which the panels are built.

Rich's own tables and texts would take several times as long, as they measure and wrap every cell
in each frame.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from rich.cells import cell_len, set_cell_size
from rich.console import Console, ConsoleOptions, RenderResult
from rich.segment import Segment

from p2pfl_torrent.core.peer_statistics import UpdateProgress
from p2pfl_torrent.wording import printable

OMISSION = "..."

BUSY = "bright_blue"
"""The style of transfers and averaging. Red, and what looks like it, is kept for errors."""

PHASE_STYLES = {
    "training": "cyan", "exchanging": BUSY, "waiting": "dim", "aggregating": BUSY,
    "downloading": BUSY, "seeding": "green", "left": "green",
    "left early": "yellow", "silent": "red", "stopped": "bold red",
    "failed": "bold red", "killed": "bold red", "gone": "bold red",
}  # fmt: skip
"""Styles of phases; all colours are readable on black and on white."""

PHASE_NAMES = {"aggregating": "averaging", "seeding": "finishing", "left": "finished"}
"""Phases that the view calls differently."""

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


@dataclass(frozen=True, slots=True)
class GlyphSet:
    """A set of characters.

    Attributes:
        shades: from the lightest, for nothing, to the darkest, for everything.
        bar_done, bar_left: the two parts of a progress bar.
        has_braille: whether braille characters can be used.
    """

    shades: str
    bar_done: str
    bar_left: str
    has_braille: bool

    def bar(self, done: float, total: float, width: int) -> str:
        """Draw a progress bar of exactly ``width`` characters."""
        filled = int(width * min(1.0, max(0.0, done / total))) if total > 0 else 0
        return self.bar_done * filled + self.bar_left * (width - filled)

    def shade(self, share: float) -> str:
        """Return the shade for a share from 0 to 1; the first and last are only for 0 and 1."""
        last = len(self.shades) - 1
        if share >= 1:
            return self.shades[last]
        return (
            self.shades[min(last - 1, 1 + int(share * (last - 1)))] if share > 0 else self.shades[0]
        )

    def chunk_bar(self, updates: Iterable[UpdateProgress], width: int) -> str:
        """Draw the progress of all updates' chunks in exactly ``width`` characters.

        From dark to light: complete, partial, available from a neighbour, not available.
        """
        complete = partial = obtainable = total = 0
        for update in updates:
            states = update.chunks
            complete += states.count("#")
            partial += states.count("+")
            total += len(states) - states.count("-")
            if "." in states:
                chunks = zip(states, update.available, strict=True)
                obtainable += sum(state == "." and available > 0 for state, available in chunks)
        ends = [
            width * n // max(1, total)
            for n in (complete, complete + partial, complete + partial + obtainable)
        ]
        shades = (self.shades[4], self.shades[2], self.shades[1], self.shades[0])
        starts = [0, *ends]
        widths = [end - start for start, end in zip(starts, [*ends, width], strict=True)]
        return "".join(shade * cells for shade, cells in zip(shades, widths, strict=True))


UNICODE = GlyphSet("·░▒▓█", "━", "╌", has_braille=True)
ASCII = GlyphSet(".:-=#", "=", "-", has_braille=False)
