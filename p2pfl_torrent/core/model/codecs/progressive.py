"""The codec ``progressive``: layers of which any prefix is a good update.

A layer with b bits reads a vector of changes as 2^b rows. For each column it names the row with the
largest remaining change, and its sign. One magnitude holds for all. The number of columns is odd,
so that a column does not follow a column of a weight matrix.

Coding uses only element-wise operations and sums in a fixed order, so that a second member can
repeat it and get the same bytes. ``layered_files`` puts the layers into files.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate, pairwise

import numpy as np
import numpy.typing as npt

from p2pfl_torrent.core.errors import RemoteProtocolError
from p2pfl_torrent.core.model.codecs.codec import Codec, CodecSettings, Field, SliceFormat, Wide
from p2pfl_torrent.core.model.tensors import Array

ROW_BITS = (7, 6, 5, 4, 3, 2, 1, 0, 0, 0, 0, 0)  # of each layer

SHARES = (0.0, *accumulate((bits + 1) / (32 << bits) for bits in ROW_BITS))
"""For each depth, the bytes of that many layers as a share of the values in float32."""

EXACT = 255
"""The depth of a file with the values themselves. Any other depth is a number of layers."""

USUAL_DEPTH = 7  # 9 % of the bytes, with which a model learns as fast as with all
MIN_AVERAGE_DEPTH = 5  # 3.7 %; nobody keeps what an average leaves out

MAGNITUDE_BYTES = 4
PADDING = 2 << ROW_BITS[0]  # values by which the rows of a layer can exceed the vector
_SIGNS = 1 - 2 * np.unpackbits(np.arange(256, dtype=np.uint8)[:, None], axis=1).astype(np.float32)

Vector = npt.NDArray[np.float32]
Bytes = npt.NDArray[np.uint8]


class Progressive(Codec):
    """Codes all parameters of a chunk as one vector, so a slice has no fields of its own."""

    name = "progressive"
    needs_base = True
    keeps_rounding = True
    is_layered = True
    largest_error = 1.0
    reads = ("chunk.progressive_share",)

    def label(self, settings: CodecSettings) -> str:
        share = float(settings.progressive_share)
        return f"progressive:{share!r}" if share else self.name

    def fields(
        self, settings: CodecSettings, dtype: str, shape: tuple[int, ...]
    ) -> tuple[Field, ...]:
        return ()

    def encode(self, form: SliceFormat, values: Wide, base: Array | None) -> list[Array] | None:
        return []

    def decode(self, form: SliceFormat, arrays: Sequence[Array]) -> Wide:
        return np.zeros(form.shape, np.float32)


def depth_for(share: float) -> int:
    """Return the depth whose bytes are closest to a share, by their ratio."""
    if share >= 1:
        return EXACT
    return 1 + sum(share * share > low * high for low, high in pairwise(SHARES[1:]))


def average_depth(depths: Iterable[int]) -> int:
    """Return the depth of an average: that of its shallowest update, as links are similar."""
    return max(MIN_AVERAGE_DEPTH, min(depths, default=EXACT))


def layer_sizes(size: int, depth: int = len(ROW_BITS)) -> list[int]:
    """Return the bytes of each of the first layers of a vector with ``size`` values."""
    return [
        MAGNITUDE_BYTES + (bits + 1) * -(-_count_columns(size, bits) // 8)
        for bits in ROW_BITS[:depth]
    ]


def encode_layers(change: Vector, depth: int) -> list[bytes]:
    """Return the first layers of a vector of finite changes."""
    return list(_encode(_padded(change), change.size, depth))


def encode_stretched(change: Vector, depth: int) -> list[bytes]:
    """Return layers whose sum y is multiplied so that x . y = x . x, for the change x.

    A prefix is shorter than the change, which would slow learning where nobody keeps the rest. The
    factor is that of DRIVE (Vargaftik et al. 2021).
    """
    rest = _padded(change)
    layers = list(_encode(rest, change.size, depth))
    wide = change.astype(np.float64)
    squares, overlap = _sum(wide * wide), _sum(wide * (wide - rest[: change.size]))
    factor = squares / overlap if overlap > 0 else 1.0
    return [_with_magnitude(factor * _magnitude(layer), layer) for layer in layers]


def decode_layers(data: memoryview, size: int) -> Vector:
    """Return the sum of some first layers, which follow each other in ``data``.

    Raises:
        RemoteProtocolError: the data does not end with a layer, or a magnitude is invalid.
    """
    ends = [0, *accumulate(layer_sizes(size))]
    if not len(data) or len(data) not in ends:
        raise RemoteProtocolError(f"{len(data)} bytes, which are no whole layers")
    total = np.zeros(size + PADDING, np.float32)
    with np.errstate(over="ignore"):  # a chunk that is not finite is refused later
        for layer, bits in enumerate(ROW_BITS[: ends.index(len(data))]):
            _add_layer(total, size, bits, data[ends[layer] : ends[layer + 1]])
    return total[:size]


def _count_columns(size: int, bits: int) -> int:
    return -(-size >> bits) | 1


def _padded(change: Vector) -> Vector:
    return np.concatenate([change, np.zeros(PADDING, np.float32)])


def _encode(rest: Vector, size: int, depth: int) -> Iterator[bytes]:
    """Yield the layers of a padded vector, and subtract each from it."""
    for bits in ROW_BITS[:depth]:
        columns = _count_columns(size, bits)
        rows = _largest_rows(rest, columns, bits) if bits else np.zeros(0, np.uint8)
        places = _places(rows) if bits else slice(columns)
        picked = rest[places]
        magnitude = np.float32(_sum(np.abs(picked)) / columns)
        signs = np.packbits(picked < 0)
        planes = (np.packbits(rows & np.uint8(1 << bit)) for bit in range(bits))
        picked -= _signed(magnitude, signs, columns)
        rest[places] = picked
        rest[size:] = 0
        yield b"".join(each.tobytes() for each in (magnitude.astype("<f4"), signs, *planes))


def _largest_rows(values: Vector, columns: int, bits: int) -> Bytes:
    """Return the row of the largest magnitude in each column.

    The lowest bits of each magnitude are replaced by its row, since argmax is much slower than max.
    """
    keys = values[: columns << bits].view(np.uint32).reshape(-1, columns) & np.uint32(0x7FFFFF80)
    keys |= np.arange(1 << bits, dtype=np.uint32)[:, None]
    return np.asarray(keys.max(axis=0).astype(np.uint8) & np.uint8(0x7F))


def _places(rows: Bytes) -> npt.NDArray[np.intp]:
    places = np.arange(len(rows))
    places += rows * np.intp(len(rows))
    return places


def _signed(magnitude: np.float32, signs: Bytes, count: int) -> Vector:
    """Return the magnitude with each of the packed signs."""
    return np.asarray((_SIGNS * magnitude).take(signs, axis=0).reshape(-1)[:count])


def _add_layer(total: Vector, size: int, bits: int, layer: memoryview) -> None:
    magnitude, columns = _magnitude(layer), _count_columns(size, bits)
    if not 0 <= magnitude < np.inf:
        raise RemoteProtocolError("a magnitude that is negative, infinite or NaN")
    signs, *planes = np.frombuffer(layer, np.uint8, offset=MAGNITUDE_BYTES).reshape(bits + 1, -1)
    values = _signed(np.float32(magnitude), signs, columns)
    if not bits:
        total[:columns] += values
        return
    rows = np.zeros(columns, np.uint8)
    for plane in reversed(planes):
        rows += rows + np.unpackbits(plane, count=columns)
    np.add.at(total, _places(rows), values)


def _magnitude(layer: bytes | memoryview) -> float:
    return float(np.frombuffer(layer, "<f4", 1)[0])


def _with_magnitude(magnitude: float, layer: bytes) -> bytes:
    largest = float(np.finfo(np.float32).max)
    return np.array(min(magnitude, largest), "<f4").tobytes() + layer[MAGNITUDE_BYTES:]


def _sum(values: npt.NDArray[np.floating]) -> float:
    """Add up values in float64, in an order that is the same on every processor."""
    total = 0.0
    while values.size:
        half, is_odd = divmod(values.size, 2)
        total += float(values[-1]) if is_odd else 0.0
        values = np.add(values[:half], values[half : 2 * half], dtype=np.float64)
    return total
