"""The depth of a file: how many layers it has, or that it has the exact values."""

from collections.abc import Iterable

EXACT = 255
"""The depth of a file with the values themselves, and of every file of a codec without layers."""

USUAL_DEPTH = 7  # a tenth of the bytes, with which a model learns as fast as with all
MIN_AVERAGE_DEPTH = 5  # 4 %; with fewer layers, an average loses most of the round's work


def shallowest_depth(depths: Iterable[int]) -> int:
    """Return the least of some depths, but at least that which any average has."""
    return max(MIN_AVERAGE_DEPTH, min(depths, default=EXACT))
