"""Encodes and decodes chunk files with the compression that the layout specifies."""

from collections.abc import Iterator, Sequence

import numpy as np

from p2pfl_torrent.core.errors import LocalProtocolError, RemoteProtocolError
from p2pfl_torrent.core.model import zstd_frames
from p2pfl_torrent.core.model.chunking import Layout, slice_of
from p2pfl_torrent.core.model.compression import decode_slice, encode_slice
from p2pfl_torrent.core.model.depths import EXACT
from p2pfl_torrent.core.model.layered_files import LayeredFiles, add_change
from p2pfl_torrent.core.model.slice_files import (
    Bases,
    Prefixes,
    SliceFiles,
    UnsentWriter,
    base_slices,
    encode_fields,
)
from p2pfl_torrent.core.model.tensors import NUMPY_DTYPES, Array, Arrays, Role
from p2pfl_torrent.core.model.tiles import is_mean_of, widened


def files_of(layout: Layout, index: int, round: int | None = None) -> SliceFiles:
    """Return the object that writes and reads a chunk's files."""
    return (LayeredFiles if layout.compression.is_layered else SliceFiles)(layout, index, round)


def encode_chunk_file(
    layout: Layout,
    index: int,
    arrays: Arrays,
    base: Arrays | None = None,
    unsent: Arrays | None = None,
    write_unsent: UnsentWriter | None = None,
) -> Iterator[bytes | memoryview]:
    """Return the parts of a chunk's file in an update. Uncompressed values are not copied.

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
    parts = encode_fields(layout, index, slices, bases, unsent, write_unsent)
    if level := layout.compression.zstd_level:
        parts = [zstd_frames.pack(b"".join(parts), level)]
    return iter(parts)


def encode_average(
    layout: Layout,
    index: int,
    slices: Sequence[Array] | None,
    start: Arrays,
    depth: int = EXACT,
    round: int | None = None,
) -> bytes:
    """Return the file of a chunk's average.

    Args:
        layout: of averages.
        slices: None for the average of no updates, which has the same bytes at all members.
        depth: of the file, if the codec has layers.
        round: of the average, if the layout has thresholds.

    Raises:
        CompressionError: the codec cannot represent a value.
    """
    if slices is None:
        forms = layout.chunk_format(index).slices
        slices = [np.zeros(form.shape, NUMPY_DTYPES[form.dtype]) for form in forms]
        bases: Bases = slices
        depth = 1
    else:
        bases = base_slices(layout, index, start)
    return files_of(layout, index, round).encode_average(slices, bases, depth)


def decode_chunk_file(
    layout: Layout,
    index: int,
    data: bytes | memoryview,
    base: Arrays | None = None,
    round: int | None = None,
) -> list[Array]:
    """Return the values in a chunk's file in the layout's dtypes, in the order of its slices.

    The header is only compared with the expected one, never parsed: it came from another peer.
    The arrays of an uncompressed file are read-only views.

    Args:
        base: the model that the update was trained from, if the compression needs it.
        round: as in ``Layout.thresholds``.

    Raises:
        RemoteProtocolError: the file does not have the format of the layout.
    """
    slices, prefixes = split_chunk_file(layout, index, data, base, round)
    for position, prefix in (prefixes or {}).items():
        form = layout.chunk_format(index).slices[position]
        thresholds = layout.thresholds(layout.chunks[index].slices[position], round)
        slices[position] = add_change(form, slices[position], prefix.values, thresholds)
    return slices


def split_chunk_file(
    layout: Layout,
    index: int,
    data: bytes | memoryview,
    base: Arrays | None,
    round: int | None = None,
) -> tuple[list[Array], Prefixes | None]:
    """Return a chunk's values without what its layers add, and that; None if it has no layers.

    Args and raises: as ``decode_chunk_file``.
    """
    try:
        return files_of(layout, index, round).split(data, base_slices(layout, index, base))
    except RemoteProtocolError as error:
        raise RemoteProtocolError(f"chunk {index} has {error.reason}") from error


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
