"""Encodes and decodes chunk files with the compression that the layout specifies."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence

import numpy as np
from blake3 import blake3

from p2pfl_torrent.core.errors import CompressionError, LocalProtocolError, RemoteProtocolError
from p2pfl_torrent.core.model import zstd_frames
from p2pfl_torrent.core.model.chunking import (
    BASE_HASH_BYTES,
    Layout,
    TensorSlice,
    decode_plain_chunk,
    encode_plain_slices,
    slice_of,
)
from p2pfl_torrent.core.model.compression import decode_slice, encode_slice, unsent_change
from p2pfl_torrent.core.model.depths import EXACT
from p2pfl_torrent.core.model.layered_files import (
    Prefixes,
    add_change,
    decode_changes,
    encode_changes,
    is_exact_file,
)
from p2pfl_torrent.core.model.tensors import NUMPY_DTYPES, Array, Arrays, Role, array_bytes
from p2pfl_torrent.core.model.tiles import is_mean_of, widened

UnsentWriter = Callable[[TensorSlice, Array], object]
"""Takes the part of a trained slice's change that readers do not get, in float64 or float32."""


def encode_chunk_file(
    layout: Layout,
    index: int,
    arrays: Arrays,
    base: Arrays | None = None,
    unsent: Arrays | None = None,
    write_unsent: UnsentWriter | None = None,
) -> Iterator[bytes | memoryview]:
    """Return the parts of a chunk's file. Uncompressed values are not copied.

    Args:
        base: the model that ``arrays`` were trained from, if the compression needs it.
        unsent: what ``write_unsent`` got for the owner's previous update.
        write_unsent: called for each trained slice, if the compression needs a base.

    Raises:
        CompressionError: the codec cannot represent a value.
        LocalProtocolError: an array does not have the dtype and shape of the layout.
    """
    slices = []
    for part in layout.chunks[index].slices:
        tensor = layout.spec.tensors[part.tensor]
        array = arrays[tensor.name]
        if array.shape != tensor.shape or array.dtype != NUMPY_DTYPES[tensor.dtype]:
            raise LocalProtocolError(
                f"{tensor.name!r} is {array.dtype}{array.shape}, not {tensor.dtype}{tensor.shape}"
            )
        slices.append(slice_of(array, part))
    bases = base_slices(layout, index, base)
    return iter(_encode(layout, index, slices, bases, unsent, write_unsent))


def encode_average(
    layout: Layout, index: int, slices: Sequence[Array] | None, start: Arrays, depth: int = EXACT
) -> bytes:
    """Return the file of a chunk's average.

    Args:
        layout: of averages.
        slices: None for the average of no updates, which has the same bytes at all members.
        depth: of the file, if the codec has layers.

    Raises:
        CompressionError: the codec cannot represent a value.
    """
    if slices is None:
        forms = layout.chunk_format(index).slices
        slices = [np.zeros(form.shape, NUMPY_DTYPES[form.dtype]) for form in forms]
        bases: Sequence[Array | None] = slices
        depth = 1
    else:
        bases = base_slices(layout, index, start)
    if not layout.compression.is_layered:
        return b"".join(_encode(layout, index, slices, bases))
    if depth == EXACT:
        return encode_plain_slices(layout, index, slices)
    layers = encode_changes(layout, index, slices, bases, depth, is_average=True)
    return b"".join([*_encode(layout, index, slices, bases), *layers])


def encode_layer_files(
    layout: Layout, index: int, slices: Sequence[Array], base: Arrays, depth: int
) -> list[bytes]:
    """Return the first layers of an update's chunk. Joined, they are its file of that depth.

    Raises:
        CompressionError: a change is too large.
    """
    bases = base_slices(layout, index, base)
    first, *others = encode_changes(layout, index, slices, bases, depth)
    return [b"".join([*_encode(layout, index, slices, bases), first]), *others]


def _encode(
    layout: Layout,
    index: int,
    slices: Sequence[Array],
    bases: Sequence[Array | None],
    unsent: Arrays | None = None,
    write_unsent: UnsentWriter | None = None,
) -> list[bytes | memoryview]:
    file_format, compression = layout.chunk_format(index), layout.compression
    arrays: dict[tuple[int, str], Array] = {}
    for position, part in enumerate(layout.chunks[index].slices):
        form, rows, base = file_format.slices[position], slices[position], bases[position]
        if not form.fields:
            continue
        name = layout.spec.tensors[part.tensor].name
        left_out = slice_of(unsent[name], part) if unsent is not None and form.delta else None
        fields = encode_slice(form, rows, base, left_out)
        if fields is None:
            no_delta = " and chunk.delta to false" if form.delta else ""
            raise CompressionError(
                f"Tensor {name!r} holds values too large for {compression.name}: set "
                f"chunk.compression to bf16 or none{no_delta} at every peer, or exclude the tensor "
                "by chunk.exclude."
            )
        if write_unsent is not None and base is not None:
            write_unsent(part, unsent_change(form, rows, base, left_out, fields))
        for field, array in zip(form.fields, fields, strict=True):
            arrays[position, field.suffix] = array
    parts: list[bytes | memoryview] = [file_format.header]
    parts += [array_bytes(arrays[place, field.suffix]) for place, field, _ in file_format.fields]
    if compression.names_base:
        parts.append(_base_hash(bases))
    if compression.zstd_level:
        return [zstd_frames.pack(b"".join(parts), compression.zstd_level)]
    return parts


def base_slices(layout: Layout, index: int, base: Arrays | None) -> list[Array | None]:
    """Return the base of each slice that is stored as a change, and None for the others."""
    pairs = zip(layout.chunks[index].slices, layout.chunk_format(index).slices, strict=True)
    return [
        layout.rows(base, part) if form.delta and base is not None else None for part, form in pairs
    ]


def _base_hash(bases: Sequence[Array | None]) -> bytes:
    hasher = blake3()
    for base in bases:
        hasher.update(b"" if base is None else array_bytes(base))
    return hasher.digest()


def decode_chunk_file(
    layout: Layout, index: int, data: bytes | memoryview, base: Arrays | None = None
) -> list[Array]:
    """Return the values in a chunk's file in the layout's dtypes, in the order of its slices.

    The header is only compared with the expected one, never parsed: it came from another peer.
    The arrays of an uncompressed file are read-only views.

    Args:
        base: the model that the update was trained from, if the compression needs it.

    Raises:
        RemoteProtocolError: the file does not have the format of the layout.
    """
    slices, prefixes = split_chunk_file(layout, index, data, base)
    for position, prefix in (prefixes or {}).items():
        form = layout.chunk_format(index).slices[position]
        slices[position] = add_change(form, slices[position], prefix.values)
    return slices


def split_chunk_file(
    layout: Layout, index: int, data: bytes | memoryview, base: Arrays | None
) -> tuple[list[Array], Prefixes | None]:
    """Return a chunk's values without what its layers add, and that; None if it has no layers.

    Args and raises: as ``decode_chunk_file``.
    """
    is_layered = layout.compression.is_layered
    if is_layered and is_exact_file(layout, index, data):
        return decode_plain_chunk(layout, index, data), None
    try:
        view = _content(layout, index, data)
        bases = base_slices(layout, index, base)
        if layout.compression.names_base and view[-BASE_HASH_BYTES:] != _base_hash(bases):
            raise RemoteProtocolError("changes of other weights than this peer's")
        layers = memoryview(data)[len(view) :]
        prefixes = decode_changes(layout, index, layers) if is_layered else None
        return _decode(layout, index, view, bases), prefixes
    except RemoteProtocolError as error:
        raise RemoteProtocolError(f"chunk {index} has {error.reason}") from error


def _content(layout: Layout, index: int, data: bytes | memoryview) -> memoryview:
    """Unpack a file, or take the head of one with layers, and check its size and header."""
    file_format, view = layout.chunk_format(index), memoryview(data).cast("B").toreadonly()
    if layout.compression.zstd_level:
        view = memoryview(zstd_frames.unpack(view, file_format.size))
    if layout.compression.is_layered:
        view = view[: file_format.size]
    if len(view) != file_format.size:
        raise RemoteProtocolError(f"{len(view)} bytes in place of {file_format.size}")
    if view[: len(file_format.header)] != file_format.header:
        raise RemoteProtocolError("another header than agreed")
    return view


def _decode(
    layout: Layout, index: int, view: memoryview, bases: Sequence[Array | None]
) -> list[Array]:
    file_format = layout.chunk_format(index)
    arrays: dict[tuple[int, str], Array] = {
        (position, field.suffix): np.ndarray(field.shape, NUMPY_DTYPES[field.dtype], view, offset)
        for position, field, offset in file_format.fields
    }
    return [
        decode_slice(form, [arrays[position, field.suffix] for field in form.fields], base)
        for position, (form, base) in enumerate(zip(file_format.slices, bases, strict=True))
    ]


def restore_frozen(layout: Layout, index: int, slices: Sequence[Array], start: Arrays) -> None:
    """Put back the exact start values of frozen slices that only the codec has changed.

    Args:
        slices: decoded values, or their mean; changed in place.
    """
    if not layout.spec.frozen or not layout.compression.rounds_unchanged:
        return
    forms = layout.chunk_format(index).slices
    for part, form, values in zip(layout.chunks[index].slices, forms, slices, strict=True):
        if (
            form.codec == "none"
            or layout.spec.role(layout.spec.tensors[part.tensor]) != Role.FROZEN
        ):
            continue
        before = layout.rows(start, part)
        fields = encode_slice(form, before)
        if fields is not None and is_mean_of(decode_slice(form, fields), values):
            values[...] = before if values.dtype == before.dtype else widened(before)
