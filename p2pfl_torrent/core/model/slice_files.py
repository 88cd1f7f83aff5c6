"""The chunk files of a codec that stores each slice as tensors: one safetensors file a chunk."""

from collections.abc import Callable, Sequence

import numpy as np
from blake3 import blake3

from p2pfl_torrent.core.errors import CompressionError, RemoteProtocolError
from p2pfl_torrent.core.model import zstd_frames
from p2pfl_torrent.core.model.chunking import BASE_HASH_BYTES, Layout, TensorSlice, slice_of
from p2pfl_torrent.core.model.codecs.layered_codec import Prefix
from p2pfl_torrent.core.model.compression import decode_slice, encode_slice, unsent_change
from p2pfl_torrent.core.model.tensors import NUMPY_DTYPES, Array, Arrays, array_bytes

UnsentWriter = Callable[[TensorSlice, Array], object]
"""Takes the part of a trained slice's change that readers do not get, in float64 or float32."""

Prefixes = dict[int, Prefix]
"""What a file's layers have of each changed slice, flattened, by the position of the slice."""

Bases = Sequence[Array | None]
"""The base of each slice of a chunk that is stored as a change, and None for the others."""


class SliceFiles:
    """Writes and reads the files of one chunk. `LayeredFiles` appends layers to them.

    Args:
        round: as in ``Layout.thresholds``.
    """

    def __init__(self, layout: Layout, index: int, round: int | None = None) -> None:
        self.layout = layout
        self.index = index
        self._round = round
        self._parts = layout.chunks[index].slices

    def encode_average(self, slices: Sequence[Array], bases: Bases, depth: int) -> bytes:
        """Return the file of an average. All members that compute it must get the same bytes."""
        content = self._encode_fields(slices, bases)
        if self.layout.compression.zstd_level:
            return zstd_frames.pack_canonically(content)
        return content

    def _encode_fields(self, slices: Sequence[Array], bases: Bases) -> bytes:
        """Return the safetensors file. Changes of a mean are coded unrounded: readers round."""
        forms = self.layout.chunk_format(self.index).slices
        stored = [
            mean if form.delta else self.layout.rounded(part, mean, self._round)
            for part, form, mean in zip(self._parts, forms, slices, strict=True)
        ]
        return b"".join(encode_fields(self.layout, self.index, stored, bases))

    def split(self, data: bytes | memoryview, bases: Bases) -> tuple[list[Array], Prefixes | None]:
        """As ``chunk_files.split_chunk_file``."""
        file_format = self.layout.chunk_format(self.index)
        view = memoryview(data).cast("B").toreadonly()
        if self.layout.compression.zstd_level:
            view = zstd_frames.unpack(view, file_format.size)
        if len(view) != file_format.size:
            raise RemoteProtocolError(f"{len(view)} bytes in place of {file_format.size}")
        if view[: len(file_format.header)] != file_format.header:
            raise RemoteProtocolError("another header than agreed")
        if self.layout.compression.names_base and view[-BASE_HASH_BYTES:] != _base_hash(bases):
            raise RemoteProtocolError("changes of other weights than this peer's")
        arrays: dict[tuple[int, str], Array] = {
            (place, field.suffix): np.ndarray(field.shape, NUMPY_DTYPES[field.dtype], view, offset)
            for place, field, offset in file_format.fields
        }
        slices = []
        for place, (form, base) in enumerate(zip(file_format.slices, bases, strict=True)):
            fields = [arrays[place, field.suffix] for field in form.fields]
            thresholds = self.layout.thresholds(self._parts[place], self._round)
            slices.append(decode_slice(form, fields, base, thresholds))
        return slices, None

    def is_prefix(self, read: Callable[[], bytes | memoryview]) -> bool:
        """Whether a file has only the first part of the chunk's change."""
        return False

    def is_exact(self, size: int) -> bool:
        """Whether a file of this size has the values themselves."""
        return self.layout.compression.is_exact

    def counted_bytes(self, size: int) -> int:
        """Return for how many of the chunk's own bytes files of this size count in a report."""
        return self.layout.chunks[self.index].payload_bytes

    def usual_bytes(self) -> float:
        """Return about how many bytes of the chunk a round waits for."""
        return self.layout.file_bounds(self.index)[1]


def encode_fields(
    layout: Layout,
    index: int,
    slices: Sequence[Array],
    bases: Bases,
    unsent: Arrays | None = None,
    write_unsent: UnsentWriter | None = None,
) -> list[bytes | memoryview]:
    """Return the parts of a chunk's safetensors file, before zstd; as ``encode_chunk_file``."""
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
    return parts


def base_slices(layout: Layout, index: int, base: Arrays | None) -> list[Array | None]:
    """Return the base of each slice that is stored as a change, and None for the others."""
    pairs = zip(layout.chunks[index].slices, layout.chunk_format(index).slices, strict=True)
    return [
        layout.rows(base, part) if form.delta and base is not None else None for part, form in pairs
    ]


def _base_hash(bases: Bases) -> bytes:
    hasher = blake3()
    for base in bases:
        hasher.update(b"" if base is None else array_bytes(base))
    return hasher.digest()
