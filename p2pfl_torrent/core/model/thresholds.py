"""Rounds the averages of half-precision parameters and of integers without losing small changes.

Rounding to the nearest value would undo every change below half a step. Instead, a value is rounded
away from zero if its position between its two neighbours exceeds a *threshold*. Thresholds are
spread evenly, so the result is right in the mean (stochastic rounding). All members have the same
thresholds, and so get the same bits. docs/specs/state.md specifies them.
"""

from typing import NamedTuple

import numpy as np
import numpy.typing as npt
from blake3 import blake3

from p2pfl_torrent.core.model.codecs.codec import Wide, largest_finite, narrow
from p2pfl_torrent.core.model.kernels import kernel
from p2pfl_torrent.core.model.tensors import NUMPY_DTYPES, Array

PERIOD = 65521  # a prime, so that equal thresholds do not follow a column of a weight matrix
STEP = 1 << 16  # positions between two neighbouring values
ADVANCE = 40503  # in each round: STEP over the golden ratio, so that a few rounds cover it evenly

_CONTEXT = b"p2pfl-torrent thresholds 1"
_TABLE = np.frombuffer(2 * blake3(_CONTEXT).digest(2 * PERIOD), "<u2")  # twice, to begin anywhere


class Thresholds(NamedTuple):
    """The thresholds of a slice in one round.

    Value k has ``(table[k % PERIOD] + offset) % STEP``.
    """

    table: npt.NDArray[np.uint16]
    offset: int


def make_thresholds(seed: int, round: int, name: str, first: int) -> Thresholds:
    """Return the thresholds of a tensor's values from the flat index ``first`` on."""
    digest = blake3(_CONTEXT + seed.to_bytes(8, "little") + name.encode()).digest(4)
    begin = (int.from_bytes(digest[:2], "little") + first) % PERIOD
    offset = (int.from_bytes(digest[2:], "little") + round * ADVANCE) % STEP
    return Thresholds(_TABLE[begin : begin + PERIOD], offset)


def integer_offsets(round: int, name: str, first: int, size: int, *, is_total: bool) -> Array:
    """Return what is added to the means of so many integers before they are rounded down.

    Args:
        is_total: whether the means are those of groups' averages. These were rounded already, so
            their total needs independent offsets.
    """
    thresholds = (
        make_thresholds(round, 0, name, first)
        if is_total
        else make_thresholds(0, round, name, first)
    )
    return np.resize(thresholds.table + np.uint16(thresholds.offset), size) / STEP


def round_to(dtype: str, values: Wide, thresholds: Thresholds | None) -> Array:
    """Round by thresholds, or to the nearest value if there are none."""
    if thresholds is None:
        return np.asarray(narrow(dtype, values))
    return round_by_thresholds(dtype, np.asarray(values), thresholds)


@kernel
def round_by_thresholds(dtype: str, values: Array, thresholds: Thresholds) -> Array:
    """Round float32 values to BF16 or F16.

    A value that the dtype can hold stays as it is, and a finite value stays finite.
    """
    flat = np.asarray(values, np.float32).reshape(-1)
    out = np.empty(flat.size, np.uint16)
    largest = largest_finite(dtype)
    # Adding STEP - 1 - threshold carries into the upper bits if the position exceeds the threshold.
    complements = ~(thresholds.table[: flat.size] + np.uint16(thresholds.offset))
    for begin in range(0, flat.size, PERIOD):
        tile = flat[begin : begin + PERIOD]
        rounded = out[begin : begin + PERIOD]
        fits = -largest <= tile.min() <= tile.max() <= largest
        limited = tile if fits else np.nan_to_num(tile).clip(-largest, largest).astype(np.float32)
        rounded[:] = (_with_positions(dtype, limited) + complements[: tile.size]) >> 16
        if not fits:
            np.copyto(rounded, narrow(dtype, tile).view(np.uint16), where=~np.isfinite(tile))
    return out.view(NUMPY_DTYPES[dtype]).reshape(values.shape)


def _with_positions(dtype: str, values: npt.NDArray[np.float32]) -> npt.NDArray[np.uint32]:
    """Return the bits of each value's neighbour towards zero, followed by 16 bits of position."""
    bits = values.view(np.uint32)
    if dtype == "BF16":
        return bits
    sizes = np.abs(values)
    least_normal = np.float32(2.0**-14)
    normal = (bits - np.uint32((127 - 15) << 23)) << np.uint32(3)  # with float16's exponent
    subnormal = (np.minimum(sizes, least_normal) * np.float32(2.0**40)).astype(np.uint32)
    unsigned: npt.NDArray[np.uint32] = np.where(sizes < least_normal, subnormal, normal)
    return unsigned | (bits & np.uint32(1 << 31))
