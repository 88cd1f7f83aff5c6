"""The chunk files of a codec with layers.

A file has either the exact values, as without compression, or these parts:

1. the *head*: a safetensors file with the chunk's buffers and integers, and for an average the hash
   of the values that it changes;
2. one bit for each slice of parameters, set if it has changed;
3. one or more layers of the changes of these slices.

So a file can be cut after any layer, and each further layer can be sent as a file of its own.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from p2pfl_torrent.core.errors import CompressionError
from p2pfl_torrent.core.model.chunking import Layout
from p2pfl_torrent.core.model.codecs.codec import SliceFormat, Wide, largest_finite, narrow, widen
from p2pfl_torrent.core.model.codecs.layered_codec import Prefix
from p2pfl_torrent.core.model.tensors import Array
from p2pfl_torrent.core.model.tiles import is_mean_of

Prefixes = dict[int, Prefix]
"""What a file's layers have of each changed slice, flattened, by the position of the slice."""


def is_exact_file(layout: Layout, index: int, data: bytes | memoryview) -> bool:
    """Whether a chunk's file has the values themselves, not layers."""
    header, _ = layout.plain_header(index)
    return len(data) == layout.plain_size(index) and data[: len(header)] == header


def coded_slices(layout: Layout, index: int) -> dict[int, SliceFormat]:
    """Return the slices of a chunk whose changes go into layers, by their position."""
    forms = enumerate(layout.chunk_format(index).slices)
    return {position: form for position, form in forms if not form.fields}


def find_change(form: SliceFormat, values: Array, base: Array) -> Wide:
    """Return a slice's change, flattened. It is 0 where the base is not finite, as in a mask."""
    before = widen(form.dtype, base).reshape(-1)
    with np.errstate(over="ignore", invalid="ignore"):
        change = widen(form.dtype, values).reshape(-1) - before
    is_finite = np.isfinite(before)
    return change if is_finite.all() else np.where(is_finite, change, 0).astype(change.dtype)


def encode_changes(
    layout: Layout,
    index: int,
    slices: Sequence[Array],
    bases: Sequence[Array | None],
    depth: int,
    *,
    is_average: bool = False,
) -> list[bytes]:
    """Return the layers of a chunk. The first begins with the bits of the changed slices.

    Raises:
        CompressionError: a change does not fit into float32.
    """
    bits, changes = [], []
    for position, form in coded_slices(layout, index).items():
        base = bases[position]
        assert base is not None
        bits.append(not is_mean_of(base, slices[position]))
        if bits[-1]:
            with np.errstate(over="ignore"):
                change = find_change(form, slices[position], base)
                changes.append(change.astype(np.float32, copy=False))
    if not all(np.isfinite(change).all() for change in changes):
        raise CompressionError(
            "A parameter has changed by more than float32 can hold, which chunk.compression: "
            f"{layout.compression.codec} cannot code: lower the learning rate."
        )
    codec = layout.compression.layers
    first, *others = (codec.encode_average if is_average else codec.encode)(changes, depth)
    return [np.packbits(np.array(bits, bool)).tobytes() + first, *others]


def decode_changes(layout: Layout, index: int, data: memoryview) -> Prefixes:
    """Return the changes in what follows a file's head.

    Raises:
        RemoteProtocolError: the data is no valid layers.
    """
    coded = coded_slices(layout, index)
    num_bytes = -(-len(coded) // 8)
    bits = np.unpackbits(np.frombuffer(data[:num_bytes].tobytes() + b"\0", np.uint8))
    changed = [position for position, bit in zip(coded, bits, strict=False) if bit]
    sizes = [int(np.prod(coded[position].shape)) for position in changed]
    return dict(
        zip(changed, layout.compression.layers.decode(data[num_bytes:], sizes), strict=True)
    )


def add_change(form: SliceFormat, values: Array, change: Wide) -> Array:
    """Return values plus a flat change in the slice's dtype. What is finite stays finite."""
    before, largest = widen(form.dtype, values).reshape(-1), largest_finite(form.dtype)
    with np.errstate(over="ignore", invalid="ignore"):
        after = before - (0 - change)  # adding 0 would turn -0.0 into 0.0
    if not -largest <= after.min() <= after.max() <= largest:
        after = np.where(np.isfinite(before), np.clip(after, -largest, largest), after)
    return np.asarray(narrow(form.dtype, after)).reshape(form.shape)
