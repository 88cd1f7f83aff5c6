"""The codec ``progressive``: layers of which any first ones are a good update.

Each slice is divided by its *scale*, and all are joined to one vector. A layer with b bits reads
that vector as 2^b - 1 rows. In each column it names the row with the largest remaining change and
its sign, or nothing. All named values move by the layer's *magnitude*. The number of columns is
odd, so that a column does not follow a column of a weight matrix.

A value is named only if moving it by the magnitude brings it closer. So a value that has not
changed stays 0, and no value's error grows with a further layer.

An average is coded with element-wise operations and sums in a fixed order, so that a second member
can repeat that and get the same bytes. docs/specs/progressive.md has the format.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from itertools import accumulate, pairwise
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from p2pfl_torrent.core.errors import RemoteProtocolError
from p2pfl_torrent.core.model.codecs import progressive_1
from p2pfl_torrent.core.model.codecs.layered_codec import LayeredCodec, Prefix, Vector
from p2pfl_torrent.core.model.tiles import sum_in_place

ROW_BITS = (7, 6, 5, 4, 3, 2, 2, 2, 2, 2, 2, 2)  # of each layer

VERSION_MARK = np.array(-2, "<f4").tobytes()  # version 1 begins with a number that is not negative
MAX_FACTOR = 16.0  # by which an owner's weight grows, if its layers have little of its change
MAX_STRETCH = 1.5  # of an average; at 2 it would end as far beyond the true one as it began before
MAX_HEAD_START = 2.0  # of a small slice; with more, the layers would not reach its largest values

_PADDING = 2 << ROW_BITS[0]  # values by which the rows of a layer can exceed the vector
_MOST_DENSE_ROWS = 7  # with more, changing only the named values is faster than changing all
_TILE = 1 << 18  # values that are worked on at a time, so that they stay in the processor's cache
_BIN_SHIFT = 18  # a bin of the histogram has the exponent and five bits of the mantissa
_SAMPLE = 8192  # columns from which the histogram of a larger layer is estimated
_RARE = 64  # sampled columns; bins above so many are counted exactly
_SMALLEST, _LARGEST = float(np.finfo(np.float32).tiny), float(np.finfo(np.float32).max)
_ROW_CODES = np.arange(1, 1 << ROW_BITS[0], dtype=np.uint8)[:, None]

Bytes = npt.NDArray[np.uint8]


class _Layer(NamedTuple):
    """A layer, with one code and one sign for each column.

    Attributes:
        codes: the named row, from 1; 0 if the column names nothing.
        signs: 1 for minus, otherwise 0.
    """

    bits: int
    magnitude: np.float32
    codes: Bytes
    signs: Bytes

    @property
    def rows(self) -> int:
        return (1 << self.bits) - 1

    def add_to(self, vector: Vector, direction: int) -> None:
        """Add the layer to a padded vector; subtract it if ``direction`` is -1."""
        columns, magnitude = self.codes.size, np.float32(direction) * self.magnitude
        signs = 1 - 2 * self.signs.view(np.int8)
        if self.rows > _MOST_DENSE_ROWS:
            is_named = (self.codes != 0).view(np.uint8)  # the others add 0 to their first value
            places = (self.codes - is_named).astype(np.intp)
            places *= columns
            places += np.arange(columns)
            values = vector.take(places)
            values += signs * is_named.view(np.int8) * magnitude
            vector[places] = values
            return
        matrix = _matrix(vector, self.rows, columns)
        for tile in _tiles(self.rows, columns):
            directions = (self.codes[tile] == _ROW_CODES[: self.rows]).view(np.int8)
            directions *= signs[tile]
            values = matrix[:, tile]
            values += directions * magnitude

    def encode(self, factors: Vector) -> bytes:
        planes = self.signs, *(self.codes & np.uint8(1 << bit) for bit in range(self.bits))
        numbers = np.array(self.magnitude, "<f4"), factors.astype("<f2")
        return b"".join(each.tobytes() for each in (*numbers, *map(np.packbits, planes)))


class Progressive(LayeredCodec):
    """Layers that name the largest changes first."""

    name = "progressive"
    least_revision = 2
    genesis_suffix = "+layers 2 (upgrade to read)"  # older versions show this text
    shares = (0.0, *accumulate((bits + 1) / (32 * ((1 << bits) - 1)) for bits in ROW_BITS))
    nominal_shares = progressive_1.SHARES

    def layer_sizes(self, size: int, num_slices: int) -> list[int]:
        first, *others = (
            4 + 2 * num_slices + (bits + 1) * -(-_count_columns(size, bits) // 8)
            for bits in ROW_BITS
        )
        return [len(VERSION_MARK) + 4 * num_slices + first, *others]

    def encode(self, changes: Sequence[Vector], depth: int, least: int = 1) -> list[bytes]:
        writer = _Writer(changes)
        squares, layers = writer.overlaps_with_rest(), []
        for number, bits in enumerate(ROW_BITS[:depth], 1):
            layer, factors = writer.take_layer(bits), np.ones_like(squares)
            if number >= least:
                overlaps = squares - writer.overlaps_with_rest()
                np.divide(squares, overlaps, out=factors, where=overlaps > 0)
            layers.append(layer.encode(np.clip(factors, 1, MAX_FACTOR)))
        return _with_scales(writer.scales, layers)

    def encode_average(self, changes: Sequence[Vector], depth: int) -> list[bytes]:
        """Stretch each slice to the length of its change, so that learning is not slowed.

        The stretch is that of DRIVE (Vargaftik et al. 2021), but limited so that the result is
        closer to the change than 0 is.
        """
        writer, ones = _Writer(changes), np.ones(len(changes), np.float32)
        layers = [writer.take_layer(bits).encode(ones) for bits in ROW_BITS[:depth]]
        pairs = zip(writer.scales.tolist(), writer.stretches(), strict=True)
        scales = [min(_LARGEST, scale * stretch) for scale, stretch in pairs]
        return _with_scales(np.array(scales, np.float32), layers)

    def decode(self, data: memoryview, sizes: Sequence[int]) -> list[Prefix]:
        if data[: len(VERSION_MARK)] == VERSION_MARK:
            prefixes = _decode(data, sizes, self.layer_sizes(sum(sizes), len(sizes)))
        else:
            vector = progressive_1.decode(data, sum(sizes))
            prefixes = [Prefix(values, 1.0) for values in _split(vector, sizes)]
        if not all(np.isfinite(prefix.values).all() for prefix in prefixes):
            raise RemoteProtocolError("layers whose sum is infinite")
        return prefixes


# --- writing ---------------------------------------------------------------------------------


class _Writer:
    """Takes one layer after another from the scaled changes of a chunk.

    Attributes:
        scales: of the slices.
    """

    def __init__(self, changes: Sequence[Vector]) -> None:
        self._sizes = [change.size for change in changes]
        self._starts = np.cumsum([0, *self._sizes], dtype=np.intp)[:-1]
        self._size = sum(self._sizes)
        # One allocation is reused by the next chunk. Several are returned to the system, and
        # getting their pages back takes longer than the arithmetic.
        self._scaled, self._rest, self._work = np.empty((3, self._size + _PADDING), np.float32)
        self.scales = _scales(changes, self._rest, self._work)
        for change, scale, out in zip(
            changes, self.scales, self._slices(self._scaled), strict=True
        ):
            np.divide(change, scale, out=out)
        self._scaled[self._size :] = 0
        self._rest[:] = self._scaled

    def _slices(self, vector: Vector) -> list[Vector]:
        return _split(vector, self._sizes)

    def overlaps_with_rest(self) -> Vector:
        """Return x . r for each scaled slice x and its rest r, which is x at first."""
        products = np.multiply(self._scaled, self._rest, out=self._work)
        return np.add.reduceat(products, self._starts)

    def stretches(self) -> list[float]:
        """Return the number by which to stretch the layers of each slice. Call it last."""
        coded = np.subtract(self._scaled, self._rest, out=self._rest)
        pairs = zip(self._slices(self._scaled), self._slices(coded), strict=True)
        return [_stretch(change, layers, self._work) for change, layers in pairs]

    def take_layer(self, bits: int) -> _Layer:
        """Return the next layer, and subtract it from the rest."""
        rows, columns = (1 << bits) - 1, _count_columns(self._size, bits)
        largest, picks = _pick_largest(_matrix(self._rest, rows, columns), self._work)
        magnitude = _best_magnitude(largest)
        picks *= (largest > magnitude / np.float32(2)).view(np.uint8)
        layer = _Layer(bits, magnitude, picks // np.uint8(2), picks & np.uint8(1))
        layer.add_to(self._rest, -1)
        return layer


def _pick_largest(matrix: Vector, buffer: Vector) -> tuple[Vector, Bytes]:
    """Return each column's largest size, and twice its code, plus 1 if its value is negative."""
    rows, columns = matrix.shape
    largest, picks = np.empty(columns, np.float32), np.empty(columns, np.uint8)
    doubled = _ROW_CODES[:rows] + _ROW_CODES[:rows]
    for tile in _tiles(rows, columns):
        values = matrix[:, tile]
        sizes = np.abs(values, out=_matrix(buffer, *values.shape))
        np.maximum.reduce(sizes, out=largest[tile])
        candidates = (values < 0).view(np.uint8)  # argmax is many times slower than this
        candidates += doubled
        candidates *= (sizes == largest[tile]).view(np.uint8)
        np.maximum.reduce(candidates, out=picks[tile])
    return largest, picks


def _scales(changes: Sequence[Vector], *buffers: Vector) -> Vector:
    """Return the number by which each slice is divided, so that all get their share of the layers.

    It is the typical size of the values that matter: the mean of their sizes, weighted by these
    sizes. Zeros do not lower it. Slices with few such values get a head start, since they cost few
    bytes.
    """
    typical, counts = [], []
    for change in changes:
        sizes = np.abs(change, out=buffers[0][: change.size])
        largest = float(sizes.max())
        if largest:
            sizes /= np.float32(largest)  # so that no square overflows
        squares, total = _dot(sizes, sizes, buffers[1]), sum_in_place(sizes)
        typical.append(largest * squares / total if largest else 1.0)
        counts.append(total * total / squares if largest else 1.0)
    most = max(counts, default=1.0)
    head_starts = (min(MAX_HEAD_START, math.sqrt(math.sqrt(most / count))) for count in counts)
    scales = (size / head_start for size, head_start in zip(typical, head_starts, strict=True))
    return np.array([min(max(_SMALLEST, scale), _LARGEST) for scale in scales], np.float32)


def _best_magnitude(largest: Vector) -> np.float32:
    """Return the magnitude that removes the most squared error, given each column's largest size.

    It is the mean of the k largest sizes, for the best k. A histogram makes sorting unnecessary.
    """
    counts = _histogram(largest.view(np.uint32))
    bins = np.flatnonzero(counts[1:])[::-1] + 1  # the first bin has the zeros
    if not bins.size:
        return np.float32(_SMALLEST)
    centres = ((2 * bins + 1) << (_BIN_SHIFT - 1)).astype(np.uint32).view(np.float32)
    number = np.cumsum(counts[bins])
    total = np.cumsum(counts[bins] * centres.astype(np.float64))
    best = np.argmax(total * total / number)
    return np.float32(max(_SMALLEST, total[best] / number[best]))


def _histogram(sizes: npt.NDArray[np.uint32]) -> npt.NDArray[np.intp]:
    """Count the sizes in each bin: the few largest exactly, the many others by a sample."""
    stride = sizes.size // _SAMPLE | 1
    sample = sizes[::stride] >> np.uint32(_BIN_SHIFT)
    if stride == 1:
        return np.bincount(sample)
    estimate = np.bincount(sample)
    exact_from = max(1, estimate.size - int(np.searchsorted(np.cumsum(estimate[::-1]), _RARE)))
    rare = sizes[sizes >= np.uint32(exact_from << _BIN_SHIFT)]
    counts = np.bincount(rare >> np.uint32(_BIN_SHIFT), minlength=exact_from)
    counts[:exact_from] = stride * estimate[:exact_from]
    return counts


def _stretch(change: Vector, coded: Vector, buffer: Vector) -> float:
    overlap, squares = _dot(change, coded, buffer), _dot(coded, coded, buffer)
    if overlap <= 0 or not squares:
        return 1.0
    return min(_dot(change, change, buffer) / overlap, MAX_STRETCH * overlap / squares)


def _with_scales(scales: Vector, layers: list[bytes]) -> list[bytes]:
    return [VERSION_MARK + scales.astype("<f4").tobytes() + layers[0], *layers[1:]]


def _dot(first: Vector, second: Vector, buffer: Vector) -> float:
    return sum_in_place(np.multiply(first, second, out=buffer[: first.size]))


# --- reading ---------------------------------------------------------------------------------


def _decode(data: memoryview, sizes: Sequence[int], layer_sizes: Sequence[int]) -> list[Prefix]:
    size, count = sum(sizes), len(sizes)
    ends = list(accumulate(layer_sizes))
    if len(data) not in ends:
        raise RemoteProtocolError(f"{len(data)} bytes, which are no whole layers")
    scales = np.frombuffer(data, "<f4", count, len(VERSION_MARK))
    if not ((scales > 0) & (scales < np.inf)).all():
        raise RemoteProtocolError("a scale that is not positive, or not finite")
    bounds = [len(VERSION_MARK) + scales.nbytes, *ends[: ends.index(len(data)) + 1]]
    layers = [data[begin:end] for begin, end in pairwise(bounds)]
    factors = np.frombuffer(layers[-1], "<f2", count, 4)
    if not ((factors >= 1) & (factors <= MAX_FACTOR)).all():
        raise RemoteProtocolError(f"a factor that is not 1 to {MAX_FACTOR:.0f}")
    total = np.zeros(size + _PADDING, np.float32)
    slices = _split(total, sizes)
    with np.errstate(over="ignore", invalid="ignore"):  # the caller refuses what is not finite
        for layer, bits in zip(layers, ROW_BITS, strict=False):
            _read_layer(layer, bits, size, count).add_to(total, 1)
        for values, scale in zip(slices, scales, strict=True):
            values *= scale
    return list(map(Prefix, slices, factors.tolist()))


def _read_layer(data: memoryview, bits: int, size: int, num_slices: int) -> _Layer:
    magnitude = np.frombuffer(data, "<f4", 1)[0]
    if not 0 <= magnitude < np.inf:
        raise RemoteProtocolError("a magnitude that is negative, infinite or NaN")
    packed = np.frombuffer(data[4 + 2 * num_slices :], np.uint8).reshape(bits + 1, -1)
    signs, *planes, codes = np.unpackbits(packed, axis=1, count=_count_columns(size, bits))
    for plane in reversed(planes):
        codes += codes
        codes += plane
    return _Layer(bits, magnitude, codes, signs)


def _matrix(vector: Vector, rows: int, columns: int) -> Vector:
    return vector[: rows * columns].reshape(rows, columns)


def _tiles(rows: int, columns: int) -> Iterator[slice]:
    step = _TILE // rows
    return (slice(begin, begin + step) for begin in range(0, columns, step))


def _count_columns(size: int, bits: int) -> int:
    return -(-size // ((1 << bits) - 1)) | 1


def _split(vector: Vector, sizes: Sequence[int]) -> list[Vector]:
    """Return views of the slices in a vector, without its padding."""
    return [vector[begin:end] for begin, end in pairwise(accumulate(sizes, initial=0))]
