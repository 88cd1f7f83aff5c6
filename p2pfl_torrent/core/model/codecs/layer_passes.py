"""The passes of the codec ``progressive`` over all values of a chunk. Each is a kernel.

A *padded* vector has ``PADDING`` zeros after its values, so that the rows of every layer fit.
"""

from collections.abc import Iterator, Sequence
from itertools import accumulate, pairwise
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from p2pfl_torrent.core.model.codecs.layered_codec import Vector
from p2pfl_torrent.core.model.kernels import kernel
from p2pfl_torrent.core.model.tiles import sum_in_place

MAX_ROWS = 127
PADDING = 2 * (MAX_ROWS + 1)
BIN_SHIFT = 18  # a bin of the histogram has the exponent and five bits of the mantissa
SAMPLE = 8192  # columns from which the histogram of a larger layer is estimated
RARE = 64  # sampled columns; bins above so many are counted exactly
SMALLEST = float(np.finfo(np.float32).tiny)

_MOST_DENSE_ROWS = 7  # with more, changing only the named values is faster than changing all
_TILE = 1 << 18  # values that are worked on at a time, so that they stay in the processor's cache
_ROW_CODES = np.arange(1, MAX_ROWS + 1, dtype=np.uint8)[:, None]

Bytes = npt.NDArray[np.uint8]


class Layer(NamedTuple):
    """A layer as it is stored.

    Attributes:
        planes: packed bits, one for each column. The first plane has the signs, 1 for minus. The
            others have the *codes*, lowest bit first: the named row from 1, or 0 for none.
    """

    magnitude: np.float32
    columns: int
    planes: Bytes


@kernel
def measure_sizes(change: Vector, buffer: Vector, other: Vector) -> tuple[float, float, float]:
    """Return the largest size m of the values, and the sums of (size / m)^2 and of size / m."""
    sizes = np.abs(change, out=buffer[: change.size])
    largest = float(sizes.max())
    if largest:
        sizes /= np.float32(largest)  # so that no square overflows
    return largest, _dot(sizes, sizes, other), sum_in_place(sizes)


@kernel
def divide_into(change: Vector, scale: np.float32, first: Vector, second: Vector) -> None:
    """Write the scaled change to two vectors of its size."""
    second[:] = np.divide(change, scale, out=first)


@kernel
def slice_dots(first: Vector, second: Vector, starts: Sequence[int], buffer: Vector) -> Vector:
    """Return the dot product of two vectors from each start to the next, or to their end."""
    return np.add.reduceat(np.multiply(first, second, out=buffer), np.array(starts, np.intp))


@kernel
def coded_dots(change: Vector, rest: Vector, buffer: Vector) -> tuple[float, float, float]:
    """Return x . x, x . y and y . y for a change x and y = x - rest. May overwrite the rest."""
    coded = np.subtract(change, rest, out=rest)
    return _dot(change, change, buffer), _dot(change, coded, buffer), _dot(coded, coded, buffer)


@kernel
def pick_largest(matrix: Vector, buffer: Vector) -> tuple[Vector, Bytes]:
    """Return each column's largest size, and its *pick*: twice its code, plus 1 if negative."""
    rows, columns = matrix.shape
    largest, picks = np.empty(columns, np.float32), np.empty(columns, np.uint8)
    doubled = _ROW_CODES[:rows] + _ROW_CODES[:rows]
    for tile in _tiles(rows, columns):
        values = matrix[:, tile]
        sizes = np.abs(values, out=as_matrix(buffer, *values.shape))
        np.maximum.reduce(sizes, out=largest[tile])
        candidates = (values < 0).view(np.uint8)  # argmax is many times slower than this
        candidates += doubled
        candidates *= (sizes == largest[tile]).view(np.uint8)
        np.maximum.reduce(candidates, out=picks[tile])
    return largest, picks


@kernel
def best_magnitude(largest: Vector) -> np.float32:
    """Return the magnitude that removes the most squared error, given each column's largest size.

    It is the mean of the k largest sizes, for the best k. A histogram makes sorting unnecessary.
    """
    counts = _histogram(largest.view(np.uint32))
    bins = np.flatnonzero(counts[1:])[::-1] + 1  # the first bin has the zeros
    if not bins.size:
        return np.float32(SMALLEST)
    centres = ((2 * bins + 1) << (BIN_SHIFT - 1)).astype(np.uint32).view(np.float32)
    number = np.cumsum(counts[bins])
    total = np.cumsum(counts[bins] * centres.astype(np.float64))
    best = np.argmax(total * total / number)
    return np.float32(max(SMALLEST, total[best] / number[best]))


def _histogram(sizes: npt.NDArray[np.uint32]) -> npt.NDArray[np.intp]:
    """Count the sizes in each bin: the few largest exactly, the many others by a sample."""
    stride = sizes.size // SAMPLE | 1
    sample = sizes[::stride] >> np.uint32(BIN_SHIFT)
    if stride == 1:
        return np.bincount(sample)
    estimate = np.bincount(sample)
    exact_from = max(1, estimate.size - int(np.searchsorted(np.cumsum(estimate[::-1]), RARE)))
    rare = sizes[sizes >= np.uint32(exact_from << BIN_SHIFT)]
    counts = np.bincount(rare >> np.uint32(BIN_SHIFT), minlength=exact_from)
    counts[:exact_from] = stride * estimate[:exact_from]
    return counts


@kernel
def subtract_picks(matrix: Vector, largest: Vector, picks: Bytes, magnitude: np.float32) -> Bytes:
    """Move the picked values by the magnitude where that brings them closer to 0.

    Returns the planes of that layer. Overwrites the picks.
    """
    picks *= (largest > magnitude / np.float32(2)).view(np.uint8)
    _add_layer(matrix, picks // np.uint8(2), picks & np.uint8(1), -magnitude)
    bits = range(len(matrix).bit_length() + 1)
    return np.array([np.packbits(picks & np.uint8(1 << bit)) for bit in bits])


@kernel
def sum_layers(
    layers: Sequence[Layer], sizes: Sequence[int], scales: Vector
) -> list[Vector] | None:
    """Return each slice of the layers' sum times its scale; None if a value is not finite."""
    total = np.zeros(sum(sizes) + PADDING, np.float32)
    slices = split(total, sizes)
    with np.errstate(over="ignore", invalid="ignore"):
        for magnitude, columns, packed in layers:
            signs, *planes, codes = np.unpackbits(packed, axis=1, count=columns)
            for plane in reversed(planes):
                codes += codes
                codes += plane
            rows = (1 << (len(packed) - 1)) - 1
            _add_layer(as_matrix(total, rows, columns), codes, signs, magnitude)
        for values, scale in zip(slices, scales, strict=True):
            values *= scale
    return slices if all(np.isfinite(values).all() for values in slices) else None


def as_matrix(vector: Vector, rows: int, columns: int) -> Vector:
    """Return a view of a vector's first values as a matrix."""
    return vector[: rows * columns].reshape(rows, columns)


def split(vector: Vector, sizes: Sequence[int]) -> list[Vector]:
    """Return views of the slices in a vector, without its padding."""
    return [vector[begin:end] for begin, end in pairwise(accumulate(sizes, initial=0))]


def _add_layer(matrix: Vector, codes: Bytes, sign_bits: Bytes, magnitude: np.float32) -> None:
    rows, columns = matrix.shape
    signs = 1 - 2 * sign_bits.view(np.int8)
    if rows > _MOST_DENSE_ROWS:
        is_named = (codes != 0).view(np.uint8)  # the others add 0 to their first value
        places = (codes - is_named).astype(np.intp)
        places *= columns
        places += np.arange(columns)
        values = matrix.take(places)
        values += signs * is_named.view(np.int8) * magnitude
        matrix.reshape(-1)[places] = values
        return
    for tile in _tiles(rows, columns):
        directions = (codes[tile] == _ROW_CODES[:rows]).view(np.int8)
        directions *= signs[tile]
        values = matrix[:, tile]
        values += directions * magnitude


def _dot(first: Vector, second: Vector, buffer: Vector) -> float:
    return sum_in_place(np.multiply(first, second, out=buffer[: first.size]))


def _tiles(rows: int, columns: int) -> Iterator[slice]:
    step = _TILE // rows
    return (slice(begin, begin + step) for begin in range(0, columns, step))
