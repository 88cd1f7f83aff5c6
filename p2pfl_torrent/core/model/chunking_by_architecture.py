"""Cuts a model into chunks along its architecture, so that related tensors share a chunk.

The input is an ``Architecture``, a description that does not depend on a framework.
``learning`` makes it from a torch module.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Literal

from p2pfl_torrent.core.model.chunking import Layout, TensorSlice, checked_layout, cut_model
from p2pfl_torrent.core.model.tensors import ModelSpec

Family = Literal["cnn", "transformer", "hybrid", "small", "large"]
Kind = Literal["position", "embedding", "attention", "norm", "conv", "linear", "head", "other"]

MB = 1_000_000
CHUNK_SIZE_RANGES: Mapping[Family, tuple[int, int]] = {
    "cnn": (1 * MB, 5 * MB),
    "transformer": (5 * MB, 20 * MB),
    "hybrid": (2 * MB, 10 * MB),
    "small": (MB // 2, 2 * MB),
    "large": (10 * MB, 50 * MB),
}
"""Smallest and largest payload of a chunk, in bytes."""

SMALL_BELOW = 10_000_000  # parameters
LARGE_ABOVE = 100_000_000  # parameters

ALWAYS_ALLOWED_CHUNKS = 20
"""A model may be cut into this many chunks even if they are smaller than its family's range. With
fewer chunks, ranking them would make little difference when a deadline cuts a round short."""


@dataclass(frozen=True, slots=True)
class TensorRef:
    """One tensor of a group.

    Attributes:
        name: as in the spec, or one of its aliases.
        stacks: how often the rows run through all attention heads: 1 for a query matrix, 3 for a
            matrix of queries, keys and values; 0 if the rows do not belong to heads.
    """

    name: str
    stacks: int = 0


@dataclass(frozen=True, slots=True)
class TensorGroup:
    """Tensors that belong together; groups can be nested.

    Attributes:
        heads: number of attention heads in the rows of members with ``stacks``. With grouped-query
            attention, the number of key-value heads.
    """

    kind: Kind
    members: tuple[TensorRef | TensorGroup, ...]
    heads: int = 1


@dataclass(frozen=True, slots=True)
class Architecture:
    """The groups of a model's tensors.

    Attributes:
        groups: in exchange order. A tensor that is named repeatedly belongs to the first group.
    """

    family: Family
    groups: tuple[TensorGroup, ...]


_Piece = tuple[list[TensorSlice], int]
"""Slices that must share a chunk, and their size in bytes."""


def cut_by_architecture(
    spec: ModelSpec, architecture: Architecture, *, num_chunks: int, block_size: int
) -> Layout:
    """Cut a model into about ``num_chunks`` chunks that keep its groups together.

    Groups keep their order. Tensors without a group come last, one by one. The payload of a chunk
    stays in the range of the model's family, with these exceptions: small models get up to
    ``ALWAYS_ALLOWED_CHUNKS`` chunks, the last chunk may be smaller, and a chunk may be larger if a
    single row or norm layer is.

    A group of at most 1.5 times the target size is not cut. A larger one is cut into its members,
    attention into runs of heads (each with its queries, keys and values), and a matrix into rows.

    Raises:
        ConfigError: see ``cut_model``.
    """
    min_size, max_size = CHUNK_SIZE_RANGES[architecture.family]  # bytes of a chunk
    if architecture.family == "small":
        num_chunks = max(num_chunks, -(-spec.nbytes // max_size))
        return cut_model(spec, num_chunks=num_chunks, block_size=block_size)
    always_allowed = spec.nbytes // min(num_chunks, ALWAYS_ALLOWED_CHUNKS)
    equal_share = spec.nbytes // num_chunks
    target = max(1, min(min_size, always_allowed), min(equal_share, max_size))
    min_size = min(min_size, always_allowed // 2)
    # So a chunk below `min_size` can always take one more piece without exceeding `max_size`.
    max_piece = max(1, min(target * 3 // 2, max_size - min_size))
    cutter = _Cutter(spec, max_piece, min(target, max_piece))
    chunks = _fill_chunks(cutter.pieces(architecture.groups), min_size, target, max_size)
    return checked_layout(spec, chunks, block_size)


def _fill_chunks(
    pieces: Iterator[_Piece], min_size: int, target: int, max_size: int
) -> list[list[TensorSlice]]:
    """Put pieces into chunks of about ``target`` bytes, and return the slices of each chunk."""
    chunks: list[_Piece] = []
    slices: list[TensorSlice] = []  # of the last chunk
    size = 0
    for piece, piece_size in pieces:
        # Add the piece if the chunk's size is then closer to the target.
        is_full = size + piece_size / 2 > target or size + piece_size > max_size
        if slices and size >= min_size and is_full:
            chunks.append((slices, size))
            slices, size = [], 0
        slices = [*slices, *piece]
        size += piece_size
    if chunks and size < min_size and chunks[-1][1] + size <= max_size:
        previous, _ = chunks.pop()
        slices = previous + slices
    if slices:
        chunks.append((slices, size))
    return [_join_slices(slices) for slices, _ in chunks]


def _join_slices(slices: list[TensorSlice]) -> list[TensorSlice]:
    """Merge neighbouring rows of one tensor into one slice."""
    joined: list[TensorSlice] = []
    for part in slices:
        last = joined[-1] if joined else None
        if last is not None and last.tensor == part.tensor and last.stop == part.start:
            joined[-1] = TensorSlice(part.tensor, last.start, part.stop)
        else:
            joined.append(part)
    return joined


class _Cutter:
    """Cuts groups into pieces of at most ``limit`` bytes, and aims at ``target`` when it cuts."""

    def __init__(self, spec: ModelSpec, limit: int, target: int) -> None:
        self._spec = spec
        self._limit = limit
        self._target = target
        self._index = {tensor.name: index for index, tensor in enumerate(spec.tensors)}
        self._index.update({alias: self._index[name] for alias, name in spec.aliases})
        self._unclaimed = set(range(len(spec.tensors)))

    def pieces(self, groups: tuple[TensorGroup, ...]) -> Iterator[_Piece]:
        """Yield the pieces of all groups, and then those of the tensors without a group."""
        for group in groups:
            yield from self._cut_group(self._claim_members(group))
        for index in sorted(self._unclaimed):
            yield from self._cut_rows(index)

    def _claim_members(self, group: TensorGroup) -> TensorGroup:
        """Return the group without tensors that are not exchanged or are in an earlier group."""
        members: list[TensorRef | TensorGroup] = []
        for member in group.members:
            if isinstance(member, TensorGroup):
                inner = self._claim_members(member)
                members += [inner] if inner.members else []
            elif self._index.get(member.name) in self._unclaimed:
                self._unclaimed.discard(self._index[member.name])
                members.append(member)
        return TensorGroup(group.kind, tuple(members), group.heads)

    def _cut_group(self, group: TensorGroup) -> Iterator[_Piece]:
        indices = [self._index[part.name] for part in _tensors_of(group)]
        nbytes = sum(self._spec.tensors[index].nbytes for index in indices)
        if nbytes <= self._limit or group.kind == "norm":
            if indices:
                yield [self._whole(index) for index in indices], nbytes
            return
        head_parts = [part for part in _tensors_of(group) if self._has_heads(part, group.heads)]
        if group.heads > 1 and head_parts:
            yield from self._cut_into_heads(head_parts, group.heads)
        cut_names = {part.name for part in head_parts}
        for member in group.members:
            if isinstance(member, TensorGroup):
                yield from self._cut_group(_without_members(member, cut_names))
            elif member.name not in cut_names:
                yield from self._cut_rows(self._index[member.name])

    def _has_heads(self, part: TensorRef, heads: int) -> bool:
        tensor = self._spec.tensors[self._index[part.name]]
        runs = part.stacks * heads
        rows = tensor.shape[0] if tensor.shape else 0
        return heads > 1 and runs > 0 and rows > 0 and rows % runs == 0

    def _cut_into_heads(self, parts: list[TensorRef], heads: int) -> Iterator[_Piece]:
        """Cut attention tensors into runs of heads, each with its rows of all these tensors."""
        tensors = [self._spec.tensors[self._index[part.name]] for part in parts]
        head_bytes = sum(tensor.nbytes for tensor in tensors) // heads
        if head_bytes > self._limit:
            for part in parts:
                yield from self._cut_rows(self._index[part.name])
            return
        for start, stop in _runs(heads, self._target // max(1, head_bytes)):
            slices = []
            for part, tensor in zip(parts, tensors, strict=True):
                stack = tensor.shape[0] // part.stacks
                rows = stack // heads
                for first_row in range(0, tensor.shape[0], stack):
                    slices.append(
                        TensorSlice(
                            self._index[part.name],
                            first_row + rows * start,
                            first_row + rows * stop,
                        )
                    )
            yield slices, head_bytes * (stop - start)

    def _cut_rows(self, index: int) -> Iterator[_Piece]:
        tensor = self._spec.tensors[index]
        rows = tensor.shape[0] if tensor.shape else 1
        if tensor.nbytes <= self._limit or rows <= 1:
            yield [self._whole(index)], tensor.nbytes
            return
        row_bytes = tensor.nbytes // rows
        for start, stop in _runs(rows, self._target // row_bytes):
            yield [TensorSlice(index, start, stop)], row_bytes * (stop - start)

    def _whole(self, index: int) -> TensorSlice:
        tensor = self._spec.tensors[index]
        return TensorSlice(index, 0, tensor.shape[0] if tensor.shape else 1)


def _runs(count: int, max_length: int) -> Iterator[tuple[int, int]]:
    """Split ``count`` items into runs of nearly equal length, none longer than ``max_length``."""
    runs = -(-count // max(1, max_length))
    for run in range(runs):
        yield count * run // runs, count * (run + 1) // runs


def _tensors_of(group: TensorGroup) -> Iterator[TensorRef]:
    """Yield the tensors of a group and of the groups in it."""
    for member in group.members:
        if isinstance(member, TensorGroup):
            yield from _tensors_of(member)
        else:
            yield member


def _without_members(group: TensorGroup, names: set[str]) -> TensorGroup:
    members = tuple(
        _without_members(member, names) if isinstance(member, TensorGroup) else member
        for member in group.members
        if isinstance(member, TensorGroup) or member.name not in names
    )
    return TensorGroup(group.kind, members, group.heads)
