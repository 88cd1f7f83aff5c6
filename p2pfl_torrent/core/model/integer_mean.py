"""The rounded, weighted mean of integers, which is exact where all values are equal.

Only the differences from the first owner's values are summed in float64, since the values
themselves may have more than its 53 bits.
"""

from collections.abc import Sequence

import numpy as np
import numpy.typing as npt

from p2pfl_torrent.core.model.tensors import (
    Array,
)
from p2pfl_torrent.core.model.tiles import (
    TILE,
)

Vector = npt.NDArray[np.float64]

LOW_BITS = (1 << 32) - 1
EXACT = 2.0**52  # up to here, float64 rounds a change to the right integer
LARGEST = float(2**63 - 1024)  # of the float64 values that fit into int64


def average_integers(
    parts: Sequence[tuple[float, Array]], out: Array, offsets: Array | float = 0.5
) -> None:
    """Write the mean of 1-d arrays with these weights to ``out``, plus offsets and rounded down."""
    offsets = np.broadcast_to(offsets, out.shape)
    for begin in range(0, out.size, TILE):
        tile = slice(begin, begin + TILE)
        total, first = parts[0]
        out[tile] = first[tile]
        sums = np.zeros(out[tile].size)
        for weight, values in parts[1:]:
            add_differences(weight, values[tile], out[tile], sums)
            total += weight
        add_mean_difference(sums, total, out[tile], offsets[tile])


def add_differences(weight: float, values: Array, first: Array, sums: Vector) -> None:
    """Add ``weight * (values - first)`` to the sums."""
    for begin in range(0, sums.size, TILE):
        tile = slice(begin, begin + TILE)
        ours = values[tile].astype(np.int64)
        theirs = first[tile].astype(np.int64)
        high = (ours >> 32) - (theirs >> 32)  # in two halves, since int64 could overflow
        low = (ours & LOW_BITS) - (theirs & LOW_BITS)
        sums[tile] += weight * (high * 2.0**32 + low)


def add_mean_difference(sums: Vector, total: float, first: Array, offsets: Array) -> None:
    """Turn the first owner's values into the mean, in place, plus the offsets and rounded down."""
    for begin in range(0, sums.size, TILE):
        tile = slice(begin, begin + TILE)
        change = np.floor(np.add(sums[tile] / total, offsets[tile]))
        is_exact = np.abs(change) < EXACT
        base = first[tile].astype(np.int64)
        near = base + np.where(is_exact, change, 0).astype(np.int64)
        far = np.clip(base + change, -LARGEST, LARGEST).astype(np.int64)
        first[tile] = np.where(is_exact, near, far)
