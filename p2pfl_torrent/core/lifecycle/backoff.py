"""Pauses between attempts that keep failing."""

import math
from collections.abc import Iterator


def doubling_pauses(first: float, longest: float = math.inf) -> Iterator[float]:
    """Yield seconds without end, each time twice as many, up to ``longest``."""
    pause = first
    while True:
        yield pause
        pause = min(longest, 2 * pause)
