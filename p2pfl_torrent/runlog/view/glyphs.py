"""The characters for bars, shades and sparklines, in Unicode and in ASCII."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from p2pfl_torrent.statistics import UpdateProgress


@dataclass(frozen=True, slots=True)
class GlyphSet:
    """A set of characters.

    Attributes:
        shades: from the lightest, for nothing, to the darkest, for everything.
        bar_done, bar_left: the two parts of a progress bar.
        spark_levels: columns from low to high.
        has_braille: whether braille characters can be used.
    """

    shades: str
    bar_done: str
    bar_left: str
    spark_levels: str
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

    def sparkline(self, values: Sequence[float], low: float, high: float, width: int) -> str:
        """Draw a sparkline of the latest ``width`` values, between ``low`` and ``high``."""
        top = len(self.spark_levels) - 1
        span = high - low
        return "".join(
            self.spark_levels[round(top * (value - low) / span) if span > 0 else top]
            for value in values[-width:]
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


UNICODE = GlyphSet("·░▒▓█", "━", "╌", "▁▂▃▄▅▆▇█", has_braille=True)
ASCII = GlyphSet(".:-=#", "=", "-", "_.-=+*#", has_braille=False)


def resample(values: Sequence[float], width: int) -> list[float]:
    """Resample values to exactly ``width``, by averaging neighbouring ones or repeating them."""
    if not values:
        return [0.0] * width
    cells = []
    for cell in range(width):
        start = cell * len(values) // width
        part = values[start : max(start + 1, (cell + 1) * len(values) // width)]
        cells.append(sum(part) / len(part))
    return cells
