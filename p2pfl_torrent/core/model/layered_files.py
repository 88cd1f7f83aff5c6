"""The chunk files of a codec with layers.

A file has either the exact values, as without compression, or these parts:

1. the *head*: a safetensors file with the chunk's buffers and integers, and for an average the hash
   of the values that it changes;
2. one bit for each slice of parameters, set if it has changed;
3. in an average, a table of ``line_scales`` if it has any;
4. one or more layers of the changes of these slices.

So a file can be cut after any layer, and each further layer can be sent as a file of its own.
"""

import math
from collections.abc import Callable, Sequence
from typing import cast

import numpy as np

from p2pfl_torrent.core.errors import CompressionError
from p2pfl_torrent.core.model.chunking import Layout, decode_plain_chunk, encode_plain_slices
from p2pfl_torrent.core.model.codecs.codec import SliceFormat, Wide, largest_finite, widen
from p2pfl_torrent.core.model.codecs.layered_codec import Vector
from p2pfl_torrent.core.model.depths import EXACT, USUAL_DEPTH
from p2pfl_torrent.core.model.kernels import kernel
from p2pfl_torrent.core.model.line_scales import (
    apply_scales,
    decode_scales,
    encode_scales,
    enlarge_small_lines,
)
from p2pfl_torrent.core.model.slice_files import Bases, Prefixes, SliceFiles
from p2pfl_torrent.core.model.tensors import Array
from p2pfl_torrent.core.model.thresholds import (
    Thresholds,
    round_to,
)
from p2pfl_torrent.core.model.tiles import all_finite, is_mean_of


class LayeredFiles(SliceFiles):
    """Writes and reads the files of one chunk, with layers or exact."""

    def encode_layers(
        self,
        slices: Sequence[Array],
        bases: Bases,
        depth: int,
        *,
        least: int = 1,
        is_average: bool = False,
    ) -> list[bytes]:
        """Return a chunk's first layers. Joined, they are its file of that depth.

        Args:
            least: as in ``LayeredCodec.encode``.

        Raises:
            CompressionError: a change does not fit into float32.
        """
        bits = []
        changes = []
        shapes = []
        for position, form in coded_slices(self.layout, self.index).items():
            base = bases[position]
            assert base is not None
            bits.append(not is_mean_of(base, slices[position]))
            if bits[-1]:
                changes.append(self._change_to_code(form, slices[position], base))
                shapes.append(form.shape)
        codec = self.layout.compression.layers
        if is_average:
            scales = enlarge_small_lines(changes, shapes) if self.layout.has_line_scales else {}
            first, *others = codec.encode_average(changes, depth)
            first = encode_scales(scales, shapes) + first
        else:
            first, *others = codec.encode(changes, depth, least)
        head = self._encode_fields(slices, bases)
        return [b"".join([head, np.packbits(np.array(bits, bool)).tobytes(), first]), *others]

    def _change_to_code(self, form: SliceFormat, values: Array, base: Array) -> Vector:
        """Return a slice's change in float32; CompressionError if it does not fit."""
        change = None if form.dtype == "F64" else finite_change(form, values, base)
        if change is not None:
            return cast("Vector", change)
        with np.errstate(over="ignore"):
            narrowed = find_change(form, values, base).astype(np.float32, copy=False)
        if not all_finite("F32", narrowed):
            raise CompressionError(
                "A parameter has changed by more than float32 can hold, which chunk.compression: "
                f"{self.layout.compression.layers.name} cannot code: lower the learning rate."
            )
        return narrowed

    def encode_average(self, slices: Sequence[Array], bases: Bases, depth: int) -> bytes:
        if depth == EXACT:
            pairs = zip(self._parts, slices, strict=True)
            rounded = [self.layout.rounded(part, mean, self._round) for part, mean in pairs]
            return encode_plain_slices(self.layout, self.index, rounded)
        return b"".join(self.encode_layers(slices, bases, depth, is_average=True))

    def split(self, data: bytes | memoryview, bases: Bases) -> tuple[list[Array], Prefixes | None]:
        if not self.is_prefix(lambda: data):
            return decode_plain_chunk(self.layout, self.index, data), None
        view, head_bytes = memoryview(data), self.layout.chunk_format(self.index).size
        slices, _ = super().split(view[:head_bytes], bases)
        coded = coded_slices(self.layout, self.index)
        first = head_bytes - (-len(coded) // 8)
        bits = np.unpackbits(np.frombuffer(view[head_bytes:first].tobytes() + b"\0", np.uint8))
        changed = [position for position, bit in zip(coded, bits, strict=False) if bit]
        shapes = [coded[position].shape for position in changed]
        scales, layers = decode_scales(view[first:], shapes)
        prefixes = self.layout.compression.layers.decode(layers, list(map(math.prod, shapes)))
        apply_scales([prefix.values for prefix in prefixes], shapes, scales, -1)
        return slices, dict(zip(changed, prefixes, strict=True))

    def is_prefix(self, read: Callable[[], bytes | memoryview]) -> bool:
        data, (header, _) = read(), self.layout.plain_header(self.index)
        return not self.is_exact(len(data)) or data[: len(header)] != header

    def is_exact(self, size: int) -> bool:
        return size == self.layout.plain_size(self.index)

    def counted_bytes(self, size: int) -> int:
        return size

    def usual_bytes(self) -> float:
        compression = self.layout.compression
        depth = compression.asked_depth or USUAL_DEPTH
        share = 1.0 if depth == EXACT else compression.layers.shares[depth]
        return share * self.layout.chunks[self.index].payload_bytes


def coded_slices(layout: Layout, index: int) -> dict[int, SliceFormat]:
    """Return the slices of a chunk whose changes go into layers, by their position."""
    forms = enumerate(layout.chunk_format(index).slices)
    return {position: form for position, form in forms if not form.fields}


def find_change(form: SliceFormat, values: Array, base: Array) -> Wide:
    """Return a slice's change, flattened. It is 0 where the base is not finite, as in a mask."""
    change = finite_change(form, values, base)
    if change is None:
        change = _subtract(form, values, base)
        change[~np.isfinite(widen(form.dtype, base)).reshape(-1)] = 0
    return change


@kernel
def finite_change(form: SliceFormat, values: Array, base: Array) -> Wide | None:
    """Return a slice's change, flattened; None unless it is finite, and so are both inputs."""
    change = _subtract(form, values, base)
    return change if np.isfinite(change).all() else None


def _subtract(form: SliceFormat, values: Array, base: Array) -> Wide:
    with np.errstate(over="ignore", invalid="ignore"):
        return widen(form.dtype, values).reshape(-1) - widen(form.dtype, base).reshape(-1)


@kernel
def add_change(
    form: SliceFormat, values: Array, change: Wide, thresholds: Thresholds | None = None
) -> Array:
    """Return values plus a flat change in the slice's dtype. What is finite stays finite."""
    before = widen(form.dtype, values).reshape(-1)
    largest = largest_finite(form.dtype)
    with np.errstate(over="ignore", invalid="ignore"):
        after = np.subtract(0, change, dtype=np.result_type(before, change))
        np.subtract(before, after, out=after)  # adding 0 would turn -0.0 into 0.0
    if not -largest <= after.min() <= after.max() <= largest:
        after = np.where(np.isfinite(before), np.clip(after, -largest, largest), after)
    return round_to(form.dtype, after, thresholds).reshape(form.shape)
