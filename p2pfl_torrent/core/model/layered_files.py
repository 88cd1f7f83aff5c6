"""The chunk files of the codec ``progressive``.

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
from p2pfl_torrent.core.model.codecs.progressive import (
    Vector,
    decode_layers,
    encode_layers,
    encode_stretched,
)
from p2pfl_torrent.core.model.tensors import Array
from p2pfl_torrent.core.model.tiles import is_mean_of

Changes = dict[int, Wide | None]
"""The changes of a chunk's parameters by the position of their slice; None for no change."""


def is_exact_file(layout: Layout, index: int, data: bytes | memoryview) -> bool:
    """Whether a chunk's file has the values themselves, not layers."""
    header, _ = layout.plain_header(index)
    size = len(header) + layout.chunks[index].payload_bytes
    return len(data) == size and data[: len(header)] == header


def find_changes(
    layout: Layout, index: int, slices: Sequence[Array], bases: Sequence[Array | None]
) -> Changes:
    """Return the changes of a chunk's parameters. Infinities of the base, as in a mask, stay."""
    changes: Changes = {}
    for position, form in _coded_slices(layout, index):
        values, base = slices[position], bases[position]
        assert base is not None
        changes[position] = None
        if not is_mean_of(base, values):
            before = widen(form.dtype, base)
            with np.errstate(over="ignore", invalid="ignore"):
                change = np.asarray(widen(form.dtype, values) - before)
            is_finite = np.isfinite(before)
            changes[position] = change if is_finite.all() else np.where(is_finite, change, 0)
    return changes


def encode_changes(changes: Changes, depth: int, *, is_stretched: bool = False) -> list[bytes]:
    """Return the layers of a chunk. The first begins with the bits of the changed slices.

    Raises:
        CompressionError: a change does not fit into float32.
    """
    changed = [change.reshape(-1) for change in changes.values() if change is not None]
    with np.errstate(over="ignore"):
        vector: Vector = np.concatenate(changed or [np.zeros(0)], dtype=np.float32)
    if not np.isfinite(vector).all():
        raise CompressionError(
            "A parameter has changed by more than float32 can hold, which chunk.compression: "
            "progressive cannot code: lower the learning rate."
        )
    first, *others = (encode_stretched if is_stretched else encode_layers)(vector, depth)
    bits = np.packbits(np.array([change is not None for change in changes.values()], bool))
    return [bits.tobytes() + first, *others]


def add_layers(layout: Layout, index: int, data: memoryview, slices: list[Array]) -> None:
    """Add what follows a file's head to the parameters in ``slices``, which have their base values.

    Raises:
        RemoteProtocolError: the data is no valid layers.
    """
    coded = _coded_slices(layout, index)
    num_bytes = -(-len(coded) // 8)
    bits = np.unpackbits(np.frombuffer(data[:num_bytes], np.uint8), count=len(coded))
    changed = [each for each, bit in zip(coded, bits, strict=True) if bit]
    vector = decode_layers(data[num_bytes:], sum(slices[position].size for position, _ in changed))
    for position, form in changed:
        size = slices[position].size
        change, vector = vector[:size].reshape(form.shape), vector[size:]
        slices[position] = add_change(form, slices[position], change)


def add_change(form: SliceFormat, values: Array, change: Wide) -> Array:
    """Return values plus a change in the slice's dtype. A finite float16 stays finite."""
    before = widen(form.dtype, values)
    with np.errstate(over="ignore", invalid="ignore"):
        after = before + change
    if form.dtype == "F16":
        largest = largest_finite(form.dtype)
        after = np.where(np.isfinite(before), np.clip(after, -largest, largest), after)
    return np.asarray(narrow(form.dtype, after))


def _coded_slices(layout: Layout, index: int) -> list[tuple[int, SliceFormat]]:
    forms = enumerate(layout.chunk_format(index).slices)
    return [(position, form) for position, form in forms if not form.fields]
