"""The codec ``progressive``: layers of which any first ones are a good update.

Each slice is divided by its *scale*, and all are joined to one vector. A layer with b bits reads
that vector as 2^b - 1 rows. In each column it names the row with the largest remaining change and
its sign, or nothing. All named values move by the layer's *magnitude*. The number of columns is
odd, so that a column does not follow a column of a weight matrix.

A value is named only if moving it by the magnitude brings it closer. So a value that has not
changed stays 0, and no value's error grows with a further layer.

Coding uses only element-wise operations and sums in a fixed order, so that a second member can
repeat it and get the same bytes. docs/specs/progressive.md has the format.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import accumulate, pairwise
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from p2pfl_torrent.core.errors import RemoteProtocolError
from p2pfl_torrent.core.model.codecs import progressive_1
from p2pfl_torrent.core.model.codecs.codec import CodecSettings
from p2pfl_torrent.core.model.codecs.layered_codec import LayeredCodec, Prefix, Vector

ROW_BITS = (7, 6, 5, 4, 3, 2, 2, 2, 2, 2, 2, 2)  # of each layer

VERSION_MARK = np.array(-2, "<f4").tobytes()  # version 1 begins with a number that is not negative
MAX_FACTOR = 16.0  # by which an owner's weight grows, if its layers have little of its change
MAX_STRETCH = 1.5  # of an average; at 2 it would end as far beyond the true one as it began before
MAX_HEAD_START = 2.0  # of a small slice; with more, the layers would not reach its largest values

_PADDING = 2 << ROW_BITS[0]  # values by which the rows of a layer can exceed the vector
_MOST_DENSE_ROWS = 7  # with more, writing only the named values is faster
_BIN_SHIFT = 18  # a bin of the histogram has the exponent and five bits of the mantissa
_SMALLEST, _LARGEST = float(np.finfo(np.float32).tiny), float(np.finfo(np.float32).max)
_SIGNS = 1 - 2 * np.unpackbits(np.arange(256, dtype=np.uint8)[:, None], axis=1).astype(np.float32)

Bytes = npt.NDArray[np.uint8]


class _Layer(NamedTuple):
    """A layer, and the values that it names.

    Attributes:
        planes: the signs and the rows of all columns, packed.
        steps: what it adds at each of the places.
    """

    magnitude: float
    planes: bytes
    places: npt.NDArray[np.intp]
    steps: Vector


class Progressive(LayeredCodec):
    """Layers that name the largest changes first."""

    name = "progressive"
    reads = ("chunk.progressive_share",)
    shares = (0.0, *accumulate((bits + 1) / (32 * ((1 << bits) - 1)) for bits in ROW_BITS))
    nominal_shares = progressive_1.SHARES

    def label(self, settings: CodecSettings) -> str:
        share = float(settings.progressive_share)
        return f"progressive:{share!r}" if share else self.name

    def layer_sizes(self, size: int, num_slices: int) -> list[int]:
        first, *others = (
            4 + 2 * num_slices + (bits + 1) * -(-_count_columns(size, bits) // 8)
            for bits in ROW_BITS
        )
        return [len(VERSION_MARK) + 4 * num_slices + first, *others]

    def encode(self, changes: Sequence[Vector], depth: int) -> list[bytes]:
        scales, sizes = _scales(changes), [change.size for change in changes]
        scaled = _joined(changes, scales)
        rest, slice_at = scaled.copy(), np.repeat(np.arange(len(sizes), dtype=np.uint32), sizes)
        squares = np.array([_dot(each, each) for each in _split(scaled, sizes)])
        overlaps, layers = np.zeros(len(sizes)), []
        for bits in ROW_BITS[:depth]:
            layer = _take_layer(rest, bits)
            products = scaled.take(layer.places) * layer.steps
            overlaps += np.bincount(slice_at.take(layer.places), products, len(sizes))
            factors = np.divide(squares, overlaps, out=np.ones_like(squares), where=overlaps > 0)
            layers.append(_layer_bytes(layer, np.clip(factors, 1, MAX_FACTOR)))
        return _with_scales(scales, layers)

    def encode_average(self, changes: Sequence[Vector], depth: int) -> list[bytes]:
        """Stretch each slice to the length of its change, so that learning is not slowed.

        The stretch is that of DRIVE (Vargaftik et al. 2021), but limited so that the result is
        closer to the change than 0 is.
        """
        scales, sizes = _scales(changes), [change.size for change in changes]
        scaled = _joined(changes, scales)
        rest = scaled.copy()
        ones = np.ones(len(sizes))
        layers = [_layer_bytes(_take_layer(rest, bits), ones) for bits in ROW_BITS[:depth]]
        stretches = map(_stretch, _split(scaled, sizes), _split(scaled - rest, sizes))
        stretched = [min(_LARGEST, float(s) * c) for s, c in zip(scales, stretches, strict=True)]
        return _with_scales(np.array(stretched, np.float32), layers)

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


def _scales(changes: Sequence[Vector]) -> Vector:
    """Return the number by which each slice is divided, so that all get their share of the layers.

    It is the typical size of the values that matter: the mean of their sizes, weighted by these
    sizes. Zeros do not lower it. Slices with few such values get a head start, since they cost few
    bytes.
    """
    typical, counts = [], []
    for change in changes:
        total = _sum(np.abs(change))
        typical.append(_dot(change, change) / total if total else 1.0)
        counts.append(total / typical[-1] if total else 1.0)
    most = max(counts, default=1.0)
    head_starts = (min(MAX_HEAD_START, math.sqrt(math.sqrt(most / count))) for count in counts)
    scales = (size / head_start for size, head_start in zip(typical, head_starts, strict=True))
    return np.array([min(max(_SMALLEST, scale), _LARGEST) for scale in scales], np.float32)


def _joined(changes: Sequence[Vector], scales: Vector) -> Vector:
    """Return the scaled changes as one vector, followed by zeros."""
    sizes = [change.size for change in changes]
    vector = np.zeros(sum(sizes) + _PADDING, np.float32)
    for change, scale, out in zip(changes, scales, _split(vector, sizes), strict=True):
        np.divide(change, scale, out=out)
    return vector


def _take_layer(rest: Vector, bits: int) -> _Layer:
    """Return the next layer of a padded vector, and subtract it from that."""
    rows, columns = (1 << bits) - 1, _count_columns(rest.size - _PADDING, bits)
    # The lowest bits of each size are replaced by its row, since argmax is much slower than max.
    keys = rest[: rows * columns].view(np.uint32).reshape(rows, columns) & np.uint32(0x7FFFFF80)
    keys |= np.arange(rows, dtype=np.uint32)[:, None]
    largest = keys.max(axis=0)
    magnitude = _best_magnitude(largest)
    is_named = (largest & np.uint32(0x7FFFFF80)).view(np.float32) > np.float32(magnitude / 2)
    codes = (largest.astype(np.uint8) & np.uint8(0x7F)) + np.uint8(1)
    codes *= is_named
    named = np.flatnonzero(is_named)
    places = (codes.take(named).astype(np.intp) - 1) * columns + named
    picked = rest.take(places)
    steps = np.copysign(np.float32(magnitude), picked)
    rest[places] = picked - steps
    signs = np.zeros(columns, bool)
    signs[named] = picked < 0
    planes = signs, *(codes & np.uint8(1 << bit) for bit in range(bits))
    return _Layer(magnitude, b"".join(np.packbits(p).tobytes() for p in planes), places, steps)


def _best_magnitude(largest: npt.NDArray[np.uint32]) -> float:
    """Return the magnitude that removes the most squared error, given each column's largest size.

    It is the mean of the k largest sizes, for the best k. A histogram makes sorting unnecessary.
    """
    counts = np.bincount(largest >> np.uint32(_BIN_SHIFT))
    bins = np.flatnonzero(counts[1:])[::-1] + 1  # the first bin has the zeros
    if not bins.size:
        return _SMALLEST
    centres = ((2 * bins + 1) << (_BIN_SHIFT - 1)).astype(np.uint32).view(np.float32)
    number = np.cumsum(counts[bins])
    total = np.cumsum(counts[bins] * centres.astype(np.float64))
    best = np.argmax(total * total / number)
    return max(_SMALLEST, float(np.float32(total[best] / number[best])))


def _stretch(change: Vector, coded: Vector) -> float:
    overlap = _dot(change, coded)
    if overlap <= 0:
        return 1.0
    return min(_dot(change, change) / overlap, MAX_STRETCH * overlap / _dot(coded, coded))


def _layer_bytes(layer: _Layer, factors: npt.NDArray[np.float64]) -> bytes:
    magnitude = np.array(layer.magnitude, "<f4")
    return magnitude.tobytes() + factors.astype("<f4").astype("<f2").tobytes() + layer.planes


def _with_scales(scales: Vector, layers: list[bytes]) -> list[bytes]:
    return [VERSION_MARK + scales.astype("<f4").tobytes() + layers[0], *layers[1:]]


def _dot(first: Vector, second: Vector) -> float:
    return _sum(np.multiply(first, second, dtype=np.float64))


def _sum(values: npt.NDArray[np.floating]) -> float:
    """Add up values in float64, in an order that is the same on every processor."""
    total = 0.0
    while values.size:
        half, is_odd = divmod(values.size, 2)
        total += float(values[-1]) if is_odd else 0.0
        values = np.add(values[:half], values[half : 2 * half], dtype=np.float64)
    return total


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
            magnitude = np.frombuffer(layer, "<f4", 1)[0]
            if not 0 <= magnitude < np.inf:
                raise RemoteProtocolError("a magnitude that is negative, infinite or NaN")
            _add_layer(total, bits, magnitude, np.frombuffer(layer[4 + 2 * count :], np.uint8))
        for values, scale in zip(slices, scales, strict=True):
            values *= scale
    return list(map(Prefix, slices, factors.tolist()))


def _add_layer(total: Vector, bits: int, magnitude: np.float32, packed: Bytes) -> None:
    rows, columns = (1 << bits) - 1, _count_columns(total.size - _PADDING, bits)
    signs, *planes = packed.reshape(bits + 1, -1)
    steps = (_SIGNS * magnitude).take(signs, axis=0).reshape(-1)[:columns]
    codes = np.zeros(columns, np.uint8)
    for plane in reversed(planes):
        codes += codes + np.unpackbits(plane, count=columns)
    if rows <= _MOST_DENSE_ROWS:
        for code, row in enumerate(total[: rows * columns].reshape(rows, columns), start=1):
            row += steps * (codes == code)
    else:
        named = np.flatnonzero(codes != 0)
        total[(codes.take(named).astype(np.intp) - 1) * columns + named] += steps.take(named)


def _count_columns(size: int, bits: int) -> int:
    return -(-size // ((1 << bits) - 1)) | 1


def _split(vector: Vector, sizes: Sequence[int]) -> list[Vector]:
    """Return views of the slices in a vector, without its padding."""
    return [vector[begin:end] for begin, end in pairwise(accumulate(sizes, initial=0))]
