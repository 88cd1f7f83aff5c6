"""Reads the updates' values of a chunk, and refuses invalid ones with their owner's name."""

import copy
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial

import numpy as np

from p2pfl_torrent.core.errors import RemoteProtocolError
from p2pfl_torrent.core.model.chunk_files import decode_chunk_file, files_of, split_chunk_file
from p2pfl_torrent.core.model.chunking import ChunkLayout, Layout
from p2pfl_torrent.core.model.layered_files import coded_slices
from p2pfl_torrent.core.model.slice_files import Prefixes
from p2pfl_torrent.core.model.tensors import Array, Arrays, ModelSpec, Role, TensorSpec
from p2pfl_torrent.core.model.tiles import TILE, all_finite, as_floats, map_tiles, widened
from p2pfl_torrent.core.model.update_id import UpdateId
from p2pfl_torrent.core.peers import PeerId

ChunkReader = Callable[[UpdateId, int], bytes | memoryview]
"""(update, chunk) -> the chunk's file, mapped into memory."""

ChunkSource = tuple[PeerId, UpdateId | None, float]
"""(owner, update to read, weight). If the update is None, the values at the round's start count."""

BaseLookup = Callable[[UpdateId], Arrays | None]
"""update -> the model that it was trained from, or None if that is unknown."""


@dataclass(frozen=True, slots=True)
class RefusedChunk:
    """A received chunk whose hash is right, but whose values cannot be averaged."""

    owner: PeerId
    chunk: int
    reason: str


@dataclass(frozen=True, slots=True)
class ChunkValues:
    """One owner's values of a chunk's slices.

    Attributes:
        delivered: False if these are the values at the start of the round.
        prefixes: the changes that its layers make to the start of the round. ``arrays`` do not
            contain them. None if ``arrays`` are the values themselves.
    """

    owner: PeerId
    weight: float
    arrays: list[Array]
    delivered: bool
    prefixes: Prefixes | None = None


class SourceReader:
    """Reads the updates' values of chunks, and refuses invalid ones.

    Args:
        read: returns a chunk's file.
        start: the weights at the start of the round.
        bases: returns the model that an update was trained from.
        round: of the files if they are averages, for their thresholds; None for updates.
        changes: the updates whose files hold changes, which are added to ``start``.

    Attributes:
        start: as given.
        refused: the invalid chunks by owner and index, so that one that is read twice counts once.
    """

    def __init__(
        self,
        layout: Layout,
        read: ChunkReader,
        start: Arrays,
        bases: BaseLookup,
        round: int | None = None,
        changes: Collection[UpdateId] = (),
    ) -> None:
        self.start = start
        self.refused: dict[tuple[PeerId, int], RefusedChunk] = {}
        self._layout = layout
        self._read = read
        self._bases = bases
        self._round = round
        self._changes = changes
        self._non_finite: dict[tuple[int, int], Array] = {}  # by chunk and position of the slice

    def for_thread(self) -> SourceReader:
        """Return a reader for another thread, which shares ``refused`` with this one."""
        other = copy.copy(self)
        other._non_finite = {}
        return other

    def is_mapped(self, chunk: ChunkLayout, sources: Iterable[ChunkSource]) -> bool:
        """Whether values are views of mapped files, so that those of all updates use no memory."""
        compression = self._layout.compression
        has_exact_files = compression.is_layered and not self.has_prefixes(chunk, sources)
        return (compression.is_plain or has_exact_files) and not self._changes

    def start_values(self, chunk: ChunkLayout) -> list[Array]:
        """Return the values of a chunk's slices at the start of the round."""
        return self._layout.slices(self.start, chunk.index)

    def has_prefixes(self, chunk: ChunkLayout, sources: Iterable[ChunkSource]) -> bool:
        """Whether the file of any source has only the first part of its change."""
        files = files_of(self._layout, chunk.index)
        updates = (update for _, update, _ in sources if update is not None)
        return any(files.is_prefix(partial(self._read, u, chunk.index)) for u in updates)

    def values(
        self, chunk: ChunkLayout, sources: Iterable[ChunkSource], *, keeps_prefixes: bool = False
    ) -> Iterator[ChunkValues]:
        """Yield the values of a chunk, read one after another. Invalid files are refused.

        Args:
            keeps_prefixes: whether layers that change ``start`` are yielded as such, not added.
        """
        for owner, update, weight in sources:
            if update is None:
                yield ChunkValues(owner, weight, self.start_values(chunk), False)
                continue
            try:
                base = self._bases(update)
                file = self._read(update, chunk.index)
                if keeps_prefixes and base is self.start:
                    arrays, prefixes = split_chunk_file(self._layout, chunk.index, file, base)
                else:
                    arrays = decode_chunk_file(self._layout, chunk.index, file, base, self._round)
                    prefixes = None
                _check_booleans(self._layout, chunk, arrays)
            except RemoteProtocolError as error:
                self._refuse(owner, chunk, error.reason)
                continue
            if update in self._changes:
                arrays = add_start(self._layout, chunk.index, arrays, self.start)
            yield ChunkValues(owner, weight, arrays, True, prefixes)

    def finite_values(
        self, chunk: ChunkLayout, sources: Iterable[ChunkSource]
    ) -> Iterator[ChunkValues]:
        """Yield the values that pass ``drop_non_finite``."""
        return self.drop_non_finite(chunk, self.values(chunk, sources))

    def drop_non_finite(
        self, chunk: ChunkLayout, versions: Iterable[ChunkValues]
    ) -> Iterator[ChunkValues]:
        """Yield the values that did not become NaN or infinite in training. Others are refused.

        Values that were NaN or infinite at the start of the round already, as in a mask, are
        yielded as 0. ``restore_non_finite`` puts them back after merging. All versions with
        prefixes have the start's values in their coded slices, so only the first is read there.
        """
        tensors = [self._layout.spec.tensors[part.tensor] for part in chunk.slices]
        start = self.start_values(chunk)
        has_checked_start = False
        for version in versions:
            arrays = list(version.arrays)
            checked: Collection[int] = ()
            if version.prefixes is not None and has_checked_start:
                checked = coded_slices(self._layout, chunk.index)
            for position, (tensor, array) in enumerate(zip(tensors, version.arrays, strict=True)):
                if not tensor.is_float or position in checked:
                    continue
                cleaned = arrays[position] = replace_non_finite(tensor.dtype, array)
                if cleaned is not array and has_diverged(tensor.dtype, array, start[position]):
                    reason = f"chunk {chunk.index} holds NaN or infinity in {tensor.name!r}"
                    self._refuse(version.owner, chunk, reason)
                    break
            else:
                has_checked_start |= version.prefixes is not None
                self._note_non_finite(chunk, version.arrays, arrays)
                yield replace(version, arrays=arrays)

    def _note_non_finite(
        self, chunk: ChunkLayout, arrays: Sequence[Array], cleaned: Sequence[Array]
    ) -> None:
        for position, (array, finite) in enumerate(zip(arrays, cleaned, strict=True)):
            if finite is not array:
                key = chunk.index, position
                self._non_finite[key] = (array != finite) | self._non_finite.get(key, False)

    def restore_non_finite(self, chunk: ChunkLayout, merged: Sequence[Array]) -> None:
        """Copy NaN and infinity from the start of the round, where an update still has them."""
        for position, (part, array) in enumerate(zip(chunk.slices, merged, strict=True)):
            where = self._non_finite.pop((chunk.index, position), None)
            if where is not None:
                start = self._layout.rows(self.start, part)
                values = start if array.dtype == start.dtype else widened(start)
                np.copyto(array, values, where=where.astype(bool))

    def _refuse(self, owner: PeerId, chunk: ChunkLayout, reason: str) -> None:
        self.refused[owner, chunk.index] = RefusedChunk(owner, chunk.index, reason)


def has_diverged(dtype: str, array: Array, start: Array) -> bool:
    """Whether an array contains NaN or infinity where ``start`` does not have the same value."""
    flat, start_values = array.reshape(-1), start.reshape(-1)
    for begin in range(0, flat.size, TILE):
        values = as_floats(dtype, flat[begin : begin + TILE])
        non_finite = ~np.isfinite(values)
        if non_finite.any():
            before = as_floats(dtype, start_values[begin : begin + TILE])
            if not np.array_equal(values[non_finite], before[non_finite], equal_nan=True):
                return True
    return False


def replace_non_finite(dtype: str, array: Array) -> Array:
    """Return the array with 0 for NaN and infinity, or the array itself if it has none."""
    if all_finite(dtype, array):
        return array
    return np.where(np.isfinite(as_floats(dtype, array)), array, array.dtype.type(0))


def _check_booleans(layout: Layout, chunk: ChunkLayout, arrays: Sequence[Array]) -> None:
    for part, array in zip(chunk.slices, arrays, strict=True):
        tensor = layout.spec.tensors[part.tensor]
        if tensor.dtype == "BOOL" and array.size and array.view(np.uint8).max() > 1:
            raise RemoteProtocolError(
                f"chunk {chunk.index} holds other values than 0 and 1 in boolean {tensor.name!r}"
            )


def add_start(layout: Layout, index: int, slices: Sequence[Array], start: Arrays) -> list[Array]:
    """Return the values with which a decoded chunk counts if its header has ``is_change``.

    Such an update has its owner's change in place of its weights, in the swarm's usual files.
    """
    values = list(slices)
    for position, part in enumerate(layout.chunks[index].slices):
        tensor = layout.spec.tensors[part.tensor]
        if _is_sent_as_change(layout.spec, tensor):
            rows = layout.rows(start, part)
            values[position] = map_tiles(tensor.dtype, np.add, rows, slices[position])
    return values


def _is_sent_as_change(spec: ModelSpec, tensor: TensorSpec) -> bool:
    return spec.role(tensor) is Role.TRAINED and tensor.name not in spec.controls
