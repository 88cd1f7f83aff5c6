"""Cuts a model into chunks of named tensor slices, each stored as a safetensors file.

The layout depends only on the model and on settings that all peers share, so every peer computes
the same one. Chunks are ranked and merged as a whole, and transferred in blocks.
"""

import hashlib
import json
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Annotated, Protocol

import msgspec
import numpy as np

from p2pfl_torrent.core.errors import ConfigError, LocalProtocolError, RemoteProtocolError
from p2pfl_torrent.core.model import zstd_frames
from p2pfl_torrent.core.model.codecs.codec import Field, SliceFormat, widen
from p2pfl_torrent.core.model.compression import PLAIN, Compression, slice_format
from p2pfl_torrent.core.model.line_scales import max_table_bytes
from p2pfl_torrent.core.model.tensors import (
    FILE_DTYPES,
    NUMPY_DTYPES,
    Array,
    Arrays,
    ModelSpec,
    TensorSpec,
    array_bytes,
)
from p2pfl_torrent.core.model.thresholds import (
    Thresholds,
    integer_offsets,
    make_thresholds,
    round_by_thresholds,
)

MAX_CHUNKS = 1 << 16  # a chunk's index is 16 bits on the wire
MIN_CHUNK_BYTES = 8 << 10  # smaller chunks do not pay: requesting and sending one takes 2 ms of CPU
MIN_SENT_BYTES = 4 << 10  # of a chunk's layers; with fewer, their hashes and messages outweigh them
MAX_CHUNK_BYTES = 16 << 20  # of a uniform cut, in new swarms; averaging holds chunks in memory
MAX_HEADER_PER_SLICE = 2 << 10  # JSON of one entry, with a name of up to 256 escaped characters
MAX_HEADER_FIXED = 1 << 10  # braces, metadata and padding
BASE_HASH_BYTES = 32  # at the end of a file, with ``Compression.names_base``
MASKED_VALUE_BYTES = 4  # of a value of any dtype, with secure sums


class MapChunks(Protocol):
    """Calls a function for each of some chunks, perhaps in several threads at once."""

    def __call__[Item, T](
        self, function: Callable[[Item], T], chunks: Sequence[Item]
    ) -> Iterator[T]:
        """Yield the results in the order of the chunks. Few are computed before they are taken."""
        ...


class TensorSlice(msgspec.Struct, frozen=True, array_like=True):
    """Rows ``start`` to ``stop`` of one tensor, along its first dimension.

    Attributes:
        tensor: index into ``ModelSpec.tensors``. A 0-d tensor has a single row.
    """

    tensor: Annotated[int, msgspec.Meta(ge=0)]
    start: Annotated[int, msgspec.Meta(ge=0)]
    stop: Annotated[int, msgspec.Meta(ge=0)]


@dataclass(frozen=True)
class ChunkLayout:
    """The slices of one chunk.

    Attributes:
        slices: in exchange order.
        payload_bytes: size of the slices' values, without the file's header.
    """

    index: int
    slices: tuple[TensorSlice, ...]
    payload_bytes: int

    @property
    def max_file_bytes(self) -> int:
        """Upper bound on the size of the chunk's uncompressed file."""
        return 8 + self.payload_bytes + MAX_HEADER_FIXED + MAX_HEADER_PER_SLICE * len(self.slices)


@dataclass(frozen=True)
class ChunkFormat:
    """The format of a chunk's file, which does not depend on the values.

    Attributes:
        header: the file's bytes before its values.
        slices: the format of each slice, in exchange order.
        fields: (index of a slice, field of that slice, its offset in the file), in file order.
        size: size of the file in bytes, before zstd.
    """

    header: bytes
    slices: tuple[SliceFormat, ...]
    fields: tuple[tuple[int, Field, int], ...]
    size: int


@dataclass(frozen=True)
class Layout:
    """A model cut into chunks. Every row of every tensor is in exactly one chunk.

    Attributes:
        compression: how the chunks' files are written. ``plain_header`` and the functions of this
            module are for uncompressed files; those of ``chunk_files`` are for all.
        is_masked: whether the chunks of updates are masked for secure sums. Averages are not.
        has_wide_means: whether averages of half-precision parameters reach all members as float32,
            because a server optimizer takes its step from them, or the state has rounding errors.
        threshold_seed: from which the ``thresholds`` of these parameters are derived. None if there
            are no such parameters, or if the run has no thresholds.
        has_line_scales: whether averages are coded with ``line_scales``. Both forms can be read.
        has_groups: whether the averages of groups are combined to totals.
        is_even: whether the chunks are those of ``cut_evenly``.
        coarse_cut: the version of the rule by which it has fewer chunks than it would have without
            layers; 0 if it has as many.
        num_layers: how many layers of each chunk an update can have as files of their own, beside
            the exact file; 0 if a chunk is always one file.
    """

    spec: ModelSpec
    chunks: tuple[ChunkLayout, ...]
    block_size: int
    compression: Compression = PLAIN
    is_masked: bool = False
    has_wide_means: bool = False
    is_even: bool = False
    num_layers: int = 0
    coarse_cut: int = 0
    threshold_seed: int | None = None
    has_groups: bool = False
    has_line_scales: bool = True

    @property
    def has_thresholds(self) -> bool:
        """Whether averages of half-precision parameters are rounded by thresholds."""
        return self.threshold_seed is not None

    @property
    def has_rounding_errors(self) -> bool:
        """Whether the state keeps what rounding to half precision loses."""
        return self.compression.is_layered and not self.has_thresholds

    @property
    def is_coarse(self) -> bool:
        """Whether it has fewer chunks than the first cut gives."""
        return self.coarse_cut > 0

    @property
    def num_files(self) -> int:
        """Number of files that an update can have. The transfer handles each like a chunk."""
        return (self.num_layers + 1) * len(self.chunks)

    @cached_property
    def averages(self) -> Layout:
        """The layout of the averages that all members get in the mode ``reduce``."""
        if self.has_wide_means or not self.has_thresholds:
            return self.means
        return replace(
            self.means, spec=self.spec, chunks=self.chunks, threshold_seed=self.threshold_seed
        )

    @cached_property
    def with_wide_means(self) -> Layout:
        """This layout with ``has_wide_means``."""
        return self if self.has_wide_means else replace(self, has_wide_means=True)

    @cached_property
    def means(self) -> Layout:
        """The layout of averages that are not rounded yet, such as those of a group."""
        spec = self.spec
        if self.has_wide_means or self.has_thresholds:
            spec = msgspec.structs.replace(spec, tensors=tuple(map(self._widened, spec.tensors)))
        chunks = tuple(
            replace(chunk, payload_bytes=sum(_slice_bytes(spec, part) for part in chunk.slices))
            for chunk in self.chunks
        )
        compression = self.compression.for_averages()
        return Layout(
            spec, chunks, self.block_size, compression, has_line_scales=self.has_line_scales
        )

    def _widened(self, tensor: TensorSpec) -> TensorSpec:
        is_half = self.spec.is_half_parameter(tensor)
        return msgspec.structs.replace(tensor, dtype="F32") if is_half else tensor

    def thresholds(self, part: TensorSlice, round: int | None) -> Thresholds | None:
        """Return the thresholds for a slice of a round's average; None if it has none.

        Args:
            round: None for a slice of an update, which is rounded to the nearest values.
        """
        tensor = self.spec.tensors[part.tensor]
        if self.threshold_seed is None or round is None or not self.spec.is_half_parameter(tensor):
            return None
        first = part.start * math.prod(tensor.shape[1:])
        return make_thresholds(self.threshold_seed, round, tensor.name, first)

    def integer_offsets(self, part: TensorSlice, round: int, *, is_total: bool = False) -> Array:
        """Return the ``integer_offsets`` of a slice."""
        tensor = self.spec.tensors[part.tensor]
        first = part.start * math.prod(tensor.shape[1:])
        size = math.prod(self.slice_shape(part))
        return integer_offsets(round, tensor.name, first, size, is_total=is_total)

    def rounded(self, part: TensorSlice, mean: Array, round: int | None) -> Array:
        """Return a slice of a round's average, rounded if it has thresholds and is in float32."""
        thresholds = self.thresholds(part, round) if mean.dtype == np.float32 else None
        if thresholds is None:
            return mean
        return round_by_thresholds(self.spec.tensors[part.tensor].dtype, mean, thresholds)

    def rows(self, arrays: Arrays, part: TensorSlice) -> Array:
        """Return a slice of a model in this layout's dtype, which may be wider than the model's."""
        tensor = self.spec.tensors[part.tensor]
        rows = slice_of(np.asarray(arrays[tensor.name]), part)
        if rows.dtype == NUMPY_DTYPES[tensor.dtype]:
            return rows
        return widen("BF16" if rows.dtype == NUMPY_DTYPES["BF16"] else "F16", rows)

    def slices(self, arrays: Arrays, index: int) -> list[Array]:
        """Return the ``rows`` of all slices of a chunk."""
        return [self.rows(arrays, part) for part in self.chunks[index].slices]

    @cached_property
    def digest(self) -> str:
        """Hex SHA-256 of the layout. It is part of the genesis, so all peers have the same."""
        slices = [[msgspec.to_builtins(s) for s in chunk.slices] for chunk in self.chunks]
        encoded = json.dumps([self.spec.fingerprint(), self.block_size, slices])
        return hashlib.sha256(encoded.encode()).hexdigest()

    @cached_property
    def num_slices(self) -> int:
        """Number of slices in all chunks."""
        return sum(len(chunk.slices) for chunk in self.chunks)

    @cached_property
    def largest_chunk_bytes(self) -> int:
        """Size of the values in the largest chunk."""
        return max((chunk.payload_bytes for chunk in self.chunks), default=0)

    @cached_property
    def max_blocks(self) -> int:
        """Number of blocks in an update with every chunk at its largest."""
        largest = (self.file_bounds(chunk.index)[1] for chunk in self.chunks)
        return (self.num_layers + 1) * sum(map(self.count_blocks, largest))

    def count_blocks(self, file_bytes: int) -> int:
        """Return the number of blocks in a chunk file of this size."""
        return -(-file_bytes // self.block_size)

    def plain_header(self, index: int) -> tuple[bytes, tuple[TensorSlice, ...]]:
        """Return an uncompressed file's bytes before its values, and its slices in file order.

        Files are not written by the safetensors library: its low-level writer differs between
        versions and lacks bfloat16 for numpy, but an owner that restarts must produce the same
        hashes. Slices are in the library's order (widest dtype first, then by name), which keeps
        all values aligned.
        """
        if index not in self._plain_headers:
            self._plain_headers[index] = self._make_plain_header(index)
        return self._plain_headers[index]

    def plain_size(self, index: int) -> int:
        """Return the size of a chunk's uncompressed file, in bytes."""
        return len(self.plain_header(index)[0]) + self.chunks[index].payload_bytes

    @cached_property
    def _plain_headers(self) -> dict[int, tuple[bytes, tuple[TensorSlice, ...]]]:
        return {}

    def _make_plain_header(self, index: int) -> tuple[bytes, tuple[TensorSlice, ...]]:
        tensors = self.spec.tensors
        slices_by_name = {self.slice_name(part): part for part in self.chunks[index].slices}
        header, order = safetensors_header(
            {
                name: (tensors[part.tensor].dtype, self.slice_shape(part))
                for name, part in slices_by_name.items()
            }
        )
        return header, tuple(slices_by_name[name] for name in order)

    def chunk_format(self, index: int) -> ChunkFormat:
        """Return the format of a chunk's file.

        Raises:
            ConfigError: a tensor has the same name as a field of another one.
        """
        if index not in self._chunk_formats:
            self._chunk_formats[index] = self._make_chunk_format(index)
        return self._chunk_formats[index]

    @cached_property
    def _chunk_formats(self) -> dict[int, ChunkFormat]:
        return {}

    def _make_chunk_format(self, index: int) -> ChunkFormat:
        formats: list[SliceFormat] = []
        fields_by_name: dict[str, tuple[int, Field]] = {}  # with the index of the slice
        for position, part in enumerate(self.chunks[index].slices):
            tensor = self.spec.tensors[part.tensor]
            is_trained = self.spec.is_trained(tensor)
            shape = self.slice_shape(part)
            formats.append(
                slice_format(self.compression, tensor.dtype, shape, is_trained=is_trained)
            )
            for field in formats[-1].fields:
                name = self.slice_name(part) + field.suffix
                if name in fields_by_name:
                    raise ConfigError(
                        f"Tensor {name!r} has the name of what chunk.compression adds to another: "
                        "rename it."
                    )
                fields_by_name[name] = position, field
        header, order = safetensors_header(
            {name: (field.dtype, field.shape) for name, (_, field) in fields_by_name.items()}
        )
        offset = len(header)
        fields: list[tuple[int, Field, int]] = []
        for name in order:
            position, field = fields_by_name[name]
            fields.append((position, field, offset))
            offset += field.nbytes
        size = offset + BASE_HASH_BYTES * self.compression.names_base
        return ChunkFormat(header, tuple(formats), tuple(fields), size)

    def file_bounds(self, index: int) -> tuple[int, int]:
        """Return the smallest and the largest possible size of a chunk's file, in bytes."""
        if self.compression.zstd_level:
            return 1, zstd_frames.largest_frame(self.chunk_format(index).size)
        if self.compression.is_layered:
            chunk, count = self.chunks[index], len(self.chunks[index].slices)
            values = self.count_values(index)
            layers = count + max_table_bytes(values, count)
            layers += sum(self.compression.layers.layer_sizes(values, count))
            return 1, max(chunk.max_file_bytes, self.chunk_format(index).size + layers)
        if not self.compression.is_plain:
            return self.chunk_format(index).size, self.chunk_format(index).size
        chunk = self.chunks[index]
        if self.is_masked:
            words = MASKED_VALUE_BYTES * self.count_words(index)
            most = max(chunk.max_file_bytes, words + MAX_HEADER_FIXED)
            return min(chunk.payload_bytes, words) + 1, most
        return chunk.payload_bytes + 1, chunk.max_file_bytes

    def count_words(self, index: int) -> int:
        """Return the words that a secure sum has for a chunk's values. A count takes two."""
        counts = (
            part
            for part in self.chunks[index].slices
            if self.spec.is_count(self.spec.tensors[part.tensor])
        )
        return self.count_values(index) + sum(math.prod(self.slice_shape(part)) for part in counts)

    def count_values(self, index: int) -> int:
        """Return the number of values in a chunk."""
        return sum(math.prod(self.slice_shape(part)) for part in self.chunks[index].slices)

    def slice_name(self, part: TensorSlice) -> str:
        """Return a slice's name in its safetensors file: ``fc.weight`` or ``fc.weight[0:64]``."""
        tensor = self.spec.tensors[part.tensor]
        rows = tensor.shape[0] if tensor.shape else 1
        if part.start == 0 and part.stop == rows:
            return tensor.name
        return f"{tensor.name}[{part.start}:{part.stop}]"

    def slice_shape(self, part: TensorSlice) -> tuple[int, ...]:
        """Return the shape of a slice."""
        tensor = self.spec.tensors[part.tensor]
        return (part.stop - part.start, *tensor.shape[1:]) if tensor.shape else ()


def cut_model(spec: ModelSpec, *, num_chunks: int, block_size: int) -> Layout:
    """Cut a model into about ``num_chunks`` chunks of about equal size.

    Tensors keep their order. A tensor larger than a chunk is cut along its rows. The result has
    fewer chunks if the model has too few rows.

    Raises:
        ConfigError: there are more than ``MAX_CHUNKS`` chunks, or a tensor has the same name as a
            slice of another one.
    """
    target = max(1, -(-spec.nbytes // num_chunks))
    chunks: list[list[TensorSlice]] = []
    filled = 0
    for part, nbytes in _pieces(spec, target):
        # Add the piece if the chunk's size is then closer to the target.
        if not chunks or filled + nbytes / 2 > target:
            chunks.append([])
            filled = 0
        chunks[-1].append(part)
        filled += nbytes
    return checked_layout(spec, chunks, block_size)


def cut_with_limit(spec: ModelSpec, *, num_chunks: int, block_size: int) -> Layout:
    """As ``cut_model``, but with more chunks if one would exceed ``MAX_CHUNK_BYTES``.

    A chunk can have 1.5 times the size aimed for, and more only because rows are never divided.
    """
    needed = -(-3 * spec.nbytes // (2 * MAX_CHUNK_BYTES))
    return cut_model(spec, num_chunks=max(num_chunks, needed), block_size=block_size)


def cut_evenly(
    spec: ModelSpec,
    *,
    num_chunks: int,
    block_size: int,
    multiple: int = 1,
    files_per_chunk: int = 1,
) -> Layout:
    """Cut a model into ``num_chunks`` chunks of equal size, as exactly as whole rows allow.

    Args:
        multiple: if chunks would exceed ``MAX_CHUNK_BYTES``, their number is a multiple of this.
        files_per_chunk: chunks may exceed that size if their files would exceed ``MAX_CHUNKS``.

    Raises:
        ConfigError: see ``cut_model``.
    """
    needed = -(-3 * spec.nbytes // (2 * MAX_CHUNK_BYTES))
    if needed > num_chunks:
        num_chunks = min(needed + -needed % multiple, MAX_CHUNKS // files_per_chunk)
    chunks: dict[int, list[TensorSlice]] = {}
    offset, total = 0, max(1, spec.nbytes)
    for index, tensor in enumerate(spec.tensors):
        rows = tensor.shape[0] if tensor.shape else 1
        if not tensor.nbytes:
            chunks.setdefault(next(reversed(chunks), 0), []).append(TensorSlice(index, 0, rows))
            continue
        start, row_bytes = 0, tensor.nbytes // rows
        while start < rows:  # a row belongs to the chunk of its middle byte
            first_middle = offset + row_bytes // 2
            chunk = (first_middle + start * row_bytes) * num_chunks // total
            end = -(-(chunk + 1) * total // num_chunks)
            stop = min(rows, -(-(end - first_middle) // row_bytes))
            chunks.setdefault(chunk, []).append(TensorSlice(index, start, stop))
            start = stop
        offset += tensor.nbytes
    return replace(checked_layout(spec, list(chunks.values()), block_size), is_even=True)


def checked_layout(
    spec: ModelSpec, chunks: Sequence[Sequence[TensorSlice]], block_size: int
) -> Layout:
    """Return the layout with these slices.

    Raises:
        ConfigError: see ``cut_model``.
    """
    if len(chunks) > MAX_CHUNKS:
        raise ConfigError(
            f"The model would be cut into {len(chunks)} chunks, more than the maximum of "
            f"{MAX_CHUNKS}: choose a smaller chunk.num_chunks."
        )
    layouts = tuple(
        ChunkLayout(index, tuple(slices), sum(_slice_bytes(spec, part) for part in slices))
        for index, slices in enumerate(chunks)
    )
    layout = Layout(spec, layouts, block_size)
    for chunk in layouts:
        names = [layout.slice_name(part) for part in chunk.slices]
        if len(set(names)) < len(names):
            name = next(name for name in names if names.count(name) > 1)
            raise ConfigError(f"Tensor {name!r} has the name of a slice of another: rename it.")
    return layout


def _slice_bytes(spec: ModelSpec, part: TensorSlice) -> int:
    tensor = spec.tensors[part.tensor]
    rows = tensor.shape[0] if tensor.shape else 1
    return tensor.nbytes // max(1, rows) * (part.stop - part.start)


def _pieces(spec: ModelSpec, target: int) -> Iterator[tuple[TensorSlice, int]]:
    """Yield slices of at most about ``target`` bytes in exchange order, each with its size."""
    for index, tensor in enumerate(spec.tensors):
        rows = tensor.shape[0] if tensor.shape else 1
        if tensor.nbytes <= target or rows <= 1:
            yield TensorSlice(index, 0, rows), tensor.nbytes
            continue
        num_slices = min(rows, -(-tensor.nbytes // target))
        row_bytes = tensor.nbytes // rows
        for number in range(num_slices):
            start, stop = rows * number // num_slices, rows * (number + 1) // num_slices
            yield TensorSlice(index, start, stop), row_bytes * (stop - start)


def safetensors_header(
    tensors: Mapping[str, tuple[str, tuple[int, ...]]],
    metadata: Mapping[str, str] | None = None,
) -> tuple[bytes, list[str]]:
    """Return a safetensors file's bytes before its values, and the names in file order.

    Args:
        tensors: name -> dtype and shape.
    """
    order = sorted(tensors, key=lambda name: (-FILE_DTYPES[tensors[name][0]].itemsize, name))
    entries: dict[str, object] = {"__metadata__": metadata} if metadata else {}
    offset = 0
    for name in order:
        dtype, shape = tensors[name]
        stop = offset + math.prod(shape) * FILE_DTYPES[dtype].itemsize
        entries[name] = {"dtype": dtype, "shape": shape, "data_offsets": [offset, stop]}
        offset = stop
    encoded = msgspec.json.encode(entries)
    encoded += b" " * (-len(encoded) % 8)
    return len(encoded).to_bytes(8, "little") + encoded, order


def slice_of(array: Array, part: TensorSlice) -> Array:
    """Return the rows of a slice as a view; a 0-d tensor as it is."""
    return array[part.start : part.stop] if array.ndim else array


def write_tensors(
    spec: ModelSpec, arrays: Arrays, write: Callable[[TensorSlice, Array], object]
) -> None:
    """Pass each tensor of a spec to a writer of slices."""
    for part in checkpoint_layout(spec).chunks[0].slices:
        write(part, np.asarray(arrays[spec.tensors[part.tensor].name]))


def encode_plain_chunk(layout: Layout, index: int, arrays: Arrays) -> bytes:
    """Return the uncompressed file of one chunk."""
    return b"".join(encode_plain_chunk_parts(layout, index, arrays))


def encode_plain_chunk_parts(
    layout: Layout, index: int, arrays: Arrays
) -> Iterator[bytes | memoryview]:
    """Yield the uncompressed file of one chunk: its header, then each slice without a copy.

    Raises:
        LocalProtocolError: an array does not have the dtype and shape of the layout.
    """
    header, ordered = layout.plain_header(index)
    yield header
    for part in ordered:
        tensor = layout.spec.tensors[part.tensor]
        array = arrays[tensor.name]
        if array.shape != tensor.shape or array.dtype != NUMPY_DTYPES[tensor.dtype]:
            raise LocalProtocolError(
                f"{tensor.name!r} is {array.dtype}{array.shape}, not {tensor.dtype}{tensor.shape}"
            )
        yield array_bytes(slice_of(array, part))


def encode_plain_slices(layout: Layout, index: int, slices: Sequence[Array]) -> bytes:
    """Return the uncompressed file of one chunk, given its slices in exchange order."""
    header, ordered = layout.plain_header(index)
    by_part = dict(zip(layout.chunks[index].slices, slices, strict=True))
    return b"".join([header, *(array_bytes(by_part[part]) for part in ordered)])


def checkpoint_layout(spec: ModelSpec) -> Layout:
    """Return the layout of a checkpoint file: the whole model as a single chunk."""
    slices = tuple(
        TensorSlice(index, 0, tensor.shape[0] if tensor.shape else 1)
        for index, tensor in enumerate(spec.tensors)
    )
    return Layout(spec, (ChunkLayout(0, slices, spec.nbytes),), block_size=max(1, spec.nbytes))


def decode_plain_chunk(layout: Layout, index: int, data: bytes | memoryview) -> list[Array]:
    """Return the slices in a chunk's uncompressed file, in exchange order, as read-only views.

    The header is only compared with the expected one, never parsed: it came from another peer.

    Raises:
        RemoteProtocolError: the file does not have exactly the names, dtypes and shapes of the
            layout.
    """
    view = memoryview(data).cast("B").toreadonly()
    header, ordered = layout.plain_header(index)
    chunk = layout.chunks[index]
    if len(view) != len(header) + chunk.payload_bytes:
        raise RemoteProtocolError(f"chunk {index} is a file of {len(view)} bytes")
    if view[: len(header)] != header:
        raise RemoteProtocolError(f"chunk {index} has another header than agreed")
    offset = len(header)
    arrays: dict[TensorSlice, Array] = {}
    for part in ordered:
        dtype = NUMPY_DTYPES[layout.spec.tensors[part.tensor].dtype]
        shape = layout.slice_shape(part)
        array: Array = np.ndarray(shape, dtype, buffer=view, offset=offset)
        arrays[part] = array
        offset += array.nbytes
    return [arrays[part] for part in chunk.slices]
