"""The passes of the codec ``progressive`` over all values of a chunk. Each is a kernel.

A *padded* vector has ``PADDING`` zeros after its values, so that the rows of every layer fit.
"""

from collections.abc import Iterator, Sequence
from itertools import accumulate, pairwise
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from p2pfl_torrent.core.model.codecs.layered_codec import Vector
from p2pfl_torrent.core.model.kernels import kernel
from p2pfl_torrent.core.model.tiles import all_finite, sum_in_place

MAX_ROWS = 127
PADDING = 2 * (MAX_ROWS + 1)
BIN_SHIFT = 18  # a bin of the histogram has the exponent and five bits of the mantissa
SAMPLE = 8192  # columns from which the histogram of a larger layer is estimated
RARE = 64  # sampled columns; bins above so many are counted exactly
SMALLEST = float(np.finfo(np.float32).tiny)
LOOKED_UP = 7  # layers whose sum is taken from a table, which has 3 ** 7 entries

_FAR_FROM_OVERFLOW = 2.0**127  # half of the range of float32
_MOST_DENSE_BYTES = 32  # of a column; with more, changing only the named values is faster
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

    @property
    def rows(self) -> int:
        """How many values a column has."""
        return (1 << (len(self.planes) - 1)) - 1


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
    """Return each column's largest size, and its *pick*: twice its code, plus its sign bit."""
    rows, columns = matrix.shape
    largest, picks = np.empty(columns, np.float32), np.empty(columns, np.uint8)
    doubled = _ROW_CODES[:rows] + _ROW_CODES[:rows]
    for tile in _tiles(rows, columns):
        values = matrix[:, tile]
        sizes = np.abs(values, out=as_matrix(buffer, *values.shape))
        np.maximum.reduce(sizes, out=largest[tile])
        candidates = np.signbit(values).view(np.uint8)  # argmax is many times slower than this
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
    rare = sizes.compress(sizes >= np.uint32(exact_from << BIN_SHIFT))
    counts = np.bincount(rare >> np.uint32(BIN_SHIFT), minlength=exact_from)
    counts[:exact_from] = stride * estimate[:exact_from]
    return counts


@kernel
def subtract_picks(matrix: Vector, largest: Vector, picks: Bytes, magnitude: np.float32) -> Bytes:
    """Move the picked values by the magnitude where that brings them closer to 0.

    Returns the planes of that layer. Overwrites the picks.
    """
    picks *= (largest > magnitude / np.float32(2)).view(np.uint8)
    _add_layer(matrix, picks // np.uint8(2), _signed(-magnitude, picks & np.uint8(1)))
    bits = range(len(matrix).bit_length() + 1)
    return np.array([np.packbits(picks & np.uint8(1 << bit)) for bit in bits])


@kernel
def sum_layers(
    layers: Sequence[Layer], sizes: Sequence[int], scales: Vector
) -> list[Vector] | None:
    """Return each slice of the layers' sum times its scale; None if a value is not finite."""
    total = np.empty(sum(sizes) + PADDING, np.float32)
    table = possible_sums(layers[:LOOKED_UP])
    places = _places_in_table(layers[:LOOKED_UP], total.size)
    for tile in _tiles(2, total.size):
        table.take(places[tile], out=total[tile], mode="wrap")  # the default mode copies
    slices = split(total, sizes)
    with np.errstate(over="ignore", invalid="ignore"):
        for layer in layers[LOOKED_UP:]:
            codes, signs = _unpack(layer)
            matrix = as_matrix(total, layer.rows, layer.columns)
            _add_layer(matrix, codes, _signed(layer.magnitude, signs))
        for values, scale in zip(slices, scales, strict=True):
            values *= scale
    return slices if are_sums_finite(layers, scales, slices) else None


def possible_sums(layers: Sequence[Layer]) -> Vector:
    """Return every sum that some layers can give a value, added in their order.

    A sum's place has one ternary digit for each layer, the first layer's highest: 0 if that does
    not name the value, 1 if it adds its magnitude, and 2 if it subtracts it.
    """
    sums = np.zeros(1, np.float32)
    with np.errstate(over="ignore", invalid="ignore"):
        for layer in layers:
            steps = np.array([0, layer.magnitude, -layer.magnitude], np.float32)
            sums = np.add.outer(sums, steps).reshape(-1)
    return sums


def are_sums_finite(layers: Sequence[Layer], scales: Vector, slices: Sequence[Vector]) -> bool:
    """Whether the scaled sums of layers are finite. They are read only if they could overflow."""
    largest = sum(float(layer.magnitude) for layer in layers) * float(scales.max(initial=1))
    return largest < _FAR_FROM_OVERFLOW or all(all_finite("F32", values) for values in slices)


def _places_in_table(layers: Sequence[Layer], size: int) -> npt.NDArray[np.unsignedinteger]:
    """Return the place of each value's sum in ``possible_sums``."""
    places: npt.NDArray[np.unsignedinteger] = np.zeros(size, np.uint8)
    for digit, layer in enumerate(reversed(layers)):
        if 3 ** (digit + 1) > 256:  # the last layers name the most values, and bytes are fastest
            places = places.astype(np.uint16, copy=False)
        codes, signs = _unpack(layer)
        steps = (signs + np.uint8(1)) * places.dtype.type(3**digit)
        _add_layer(as_matrix(places, layer.rows, layer.columns), codes, steps)
    return places


def _unpack(layer: Layer) -> tuple[Bytes, Bytes]:
    """Return a layer's codes and sign bits."""
    signs, *planes, codes = np.unpackbits(layer.planes, axis=1, count=layer.columns)
    for plane in reversed(planes):
        codes += codes
        codes += plane
    return codes, signs


def as_matrix[T: np.number](vector: npt.NDArray[T], rows: int, columns: int) -> npt.NDArray[T]:
    """Return a view of a vector's first values as a matrix."""
    return vector[: rows * columns].reshape(rows, columns)


def split(vector: Vector, sizes: Sequence[int]) -> list[Vector]:
    """Return views of the slices in a vector, without its padding."""
    return [vector[begin:end] for begin, end in pairwise(accumulate(sizes, initial=0))]


def _signed(magnitude: np.float32, sign_bits: Bytes) -> Vector:
    return (1 - 2 * sign_bits.view(np.int8)) * magnitude


def _add_layer(matrix: npt.NDArray[Any], codes: Bytes, steps: npt.NDArray[Any]) -> None:
    """Add each column's step to the value that its code names."""
    rows, columns = matrix.shape
    if rows * matrix.itemsize > _MOST_DENSE_BYTES:
        named = np.flatnonzero(codes != 0)
        places = codes.take(named).astype(np.intp)
        places -= 1
        places *= columns
        places += named
        np.add.at(matrix.reshape(-1), places, steps.take(named))
        return
    for tile in _tiles(rows, columns):
        values = matrix[:, tile]
        values += (codes[tile] == _ROW_CODES[:rows]).view(np.uint8) * steps[tile]


def _dot(first: Vector, second: Vector, buffer: Vector) -> float:
    return sum_in_place(np.multiply(first, second, out=buffer[: first.size]))


def _tiles(rows: int, columns: int) -> Iterator[slice]:
    step = _TILE // rows
    return (slice(begin, begin + step) for begin in range(0, columns, step))
