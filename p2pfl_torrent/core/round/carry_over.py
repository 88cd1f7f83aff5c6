"""The stage "carry over": keeps what a peer has learned and the round has not delivered.

A chunk that its round's seal does not count is never merged late. Its change is stored, and added
to the owner's next update, so the owner's model stays the swarm's. What a codec leaves out is added
to that update too (`Unsent`). The two never hold the same change: the first is only what the
update's files contain.
"""

from collections.abc import Callable, Iterator, Set
from functools import partial

import numpy as np
import numpy.typing as npt

from p2pfl_torrent.core.errors import P2PFLError
from p2pfl_torrent.core.model.chunk_files import decode_chunk_file, restore_frozen
from p2pfl_torrent.core.model.chunking import ChunkLayout, TensorSlice, slice_of
from p2pfl_torrent.core.model.tensors import NUMPY_DTYPES, Array, Arrays, ModelSpec, TensorSpec
from p2pfl_torrent.core.model.tiles import change_spec, float64_change, widened, write_rounded
from p2pfl_torrent.core.round.context import Context, join_layers
from p2pfl_torrent.core.transfer.manifest import Manifest

MOST_SUMMED = 3  # trainings in a chunk; more of them would overshoot, since all learn the same
TRAININGS = ":trainings"

Floats = npt.NDArray[np.float64]


class CarriedChange:
    """This peer's change that has missed its round, until an update has it.

    It is stored with the number of the round after which it was left, so it survives a restart.
    The methods that add to it get the round that follows, and return False if a file fails them.
    They cannot be cancelled, because the round is over.
    """

    def __init__(self, context: Context) -> None:
        self._context = context
        self._layout = context.plan.layout
        self._storage = context.storage
        changes = change_spec(context.plan.model).tensors  # control variates stay the swarm's
        self._positions = {tensor.name: index for index, tensor in enumerate(changes)}
        self._spec = ModelSpec((*changes, TensorSpec(TRAININGS, "I64", (self._num_chunks,))))
        self._kept = context.storage.kept("carried", self._spec)
        self._round: int | None = None  # after which the change was left; None without one
        # For each chunk, how many earlier trainings this peer's last update has carried.
        self._carried_trainings: Array = np.zeros(self._num_chunks, np.int64)

    @property
    def _num_chunks(self) -> int:
        return len(self._layout.chunks)

    @property
    def is_pending(self) -> bool:
        """Whether there is a change for the next update."""
        return self._round is not None

    def resume(self, round: int) -> int | None:
        """Take up the change from before a restart in this round, unless an update has it.

        Returns:
            The round after which it was left; None if there is none.
        """
        self._round = self._kept.last_before(round)
        if self._round is not None and self.has_update_after(self._round):
            self.clear()
        return self._round

    def has_update_after(self, round: int) -> bool:
        """Whether this peer has signed an update for a later round."""
        manifests = (known.manifest for known in self._context.registry)
        own = (each for each in manifests if each.owner == self._context.local)
        return any(each.round > round and not each.has_averages for each in own)

    def age(self, round: int) -> int:
        """Return the number of rounds that have passed without an update before this one."""
        return 0 if self._round is None else round - 1 - self._round

    def clear(self) -> None:
        """Delete the change. Call this as soon as an update or a checkpoint with it is stored."""
        if self._round is not None:
            self._kept.clear()
            self._round = None

    async def add_missed(
        self, next_round: int, update: Manifest, missed: Set[int], start: Arrays
    ) -> bool:
        """Add the change in some chunks of this peer's update, which was trained from ``start``."""
        if not self._is_stored(update):
            return False
        is_missed = np.array([index in missed for index in range(self._num_chunks)])

        def changes(chunk: ChunkLayout) -> dict[TensorSlice, Array]:
            return self._sent_changes(update, chunk, start, start) if chunk.index in missed else {}

        return await self._add(next_round, changes, (self._carried_trainings + 1) * is_missed)

    async def add_update(
        self, next_round: int, update: Manifest, start: Arrays, other: Arrays
    ) -> bool:
        """Add all by which this peer's update differs from other weights than its ``start``."""
        changes = partial(self._sent_changes, update, start=start, base=other)
        return self._is_stored(update) and await self._add(next_round, changes)

    async def add_difference(self, next_round: int, weights: Arrays, other: Arrays) -> bool:
        """Add all by which some weights differ from others."""

        def changes(chunk: ChunkLayout) -> dict[TensorSlice, Array]:
            return {
                part: float64_change(slice_of(weights[name], part), slice_of(other[name], part))
                for name, part in self._trained_slices(chunk)
            }

        return await self._add(next_round, changes)

    async def add_change(self, next_round: int, change: Arrays) -> bool:
        """Add a change of all trained tensors."""

        def changes(chunk: ChunkLayout) -> dict[TensorSlice, Array]:
            return {p: slice_of(change[name], p) for name, p in self._trained_slices(chunk)}

        return await self._add(next_round, changes)

    def without_training(self, weights: Arrays, start: Arrays) -> Arrays:
        """Return a program's weights with the start's values in all tensors that have a change."""
        return {**weights, **{name: start[name] for name in self._positions}}

    async def add_to(self, trained: Arrays, start: Callable[[], Arrays]) -> Arrays:
        """Return trained weights plus the change; ``start`` returns those of the round's start."""
        self._carried_trainings = np.zeros(self._num_chunks, np.int64)
        if not self.is_pending:
            return trained
        return await self._storage.compute(partial(self._add_to, trained, start))

    def _add_to(self, trained: Arrays, start: Callable[[], Arrays]) -> Arrays:
        if (carried := self._load()) is None:
            return trained
        trainings = self._carried_trainings = np.array(carried[TRAININGS])
        before = start() if np.greater_equal(trainings, MOST_SUMMED).any() else {}
        weights = dict(trained)
        for index in np.flatnonzero(trainings):
            for name, part in self._trained_slices(self._layout.chunks[index]):
                if weights[name] is trained[name]:
                    weights[name] = np.array(trained[name])
                rows = slice_of(weights[name], part)
                change = widened(slice_of(carried[name], part))
                if trainings[index] >= MOST_SUMMED:
                    change = _not_repeated(
                        change, float64_change(rows, slice_of(before[name], part))
                    )
                _add_finite(rows, change)
        return weights

    def _is_stored(self, update: Manifest) -> bool:
        return self._context.registry[update.update].held.complete

    def _load(self) -> Arrays | None:
        return None if self._round is None else self._kept.load_before(self._round + 1)

    def _trained_slices(self, chunk: ChunkLayout) -> Iterator[tuple[str, TensorSlice]]:
        for part in chunk.slices:
            if (name := self._layout.spec.tensors[part.tensor].name) in self._positions:
                yield name, part

    def _sent_changes(
        self, update: Manifest, chunk: ChunkLayout, start: Arrays, base: Arrays
    ) -> dict[TensorSlice, Array]:
        """Return by how much the values in a chunk's files differ from ``base``."""
        layout = self._layout
        files = update.files(chunk.index, update.offered_depths(chunk.index)[-1])
        file = join_layers([self._storage.read(update.update, each) for each in files])
        sent = [np.array(each) for each in decode_chunk_file(layout, chunk.index, file, start)]
        restore_frozen(layout, chunk.index, sent, start)
        values = dict(zip(chunk.slices, sent, strict=True))
        return {
            part: float64_change(values[part], layout.rows(base, part))
            for _, part in self._trained_slices(chunk)
        }

    async def _add(
        self,
        next_round: int,
        changes: Callable[[ChunkLayout], dict[TensorSlice, Array]],
        trainings: Array | int = 1,
    ) -> bool:
        """Add the changes of each chunk's slices to the stored ones."""

        def store() -> None:
            before = self._load()
            with self._kept.draft(next_round - 1) as write, np.errstate(over="ignore"):
                for chunk in self._layout.chunks:
                    found = changes(chunk)
                    for name, part in self._trained_slices(chunk):
                        position = self._positions[name]
                        tensor = self._spec.tensors[position]
                        shape = (part.stop - part.start, *tensor.shape[1:]) if tensor.shape else ()
                        earlier = slice_of(before[name], part) if before else 0
                        total = np.add(found.get(part, 0), earlier)
                        rows = np.full(shape, total, NUMPY_DTYPES[tensor.dtype])
                        write(TensorSlice(position, part.start, part.stop), rows)
                counts = before[TRAININGS] if before else np.zeros(self._num_chunks, np.int64)
                place = TensorSlice(len(self._positions), 0, self._num_chunks)
                write(place, np.maximum(counts, trainings))
            self._round = next_round - 1

        try:
            await self._storage.compute(store, shield=True)
        except P2PFLError:  # waiting for a full disk could not be cancelled either
            return False
        return True


def _not_repeated(carried: Floats, fresh: Floats) -> Floats:
    """Return the part of a carried change that the latest training has not made again."""
    repeated = np.clip(fresh, np.minimum(carried, 0), np.maximum(carried, 0))
    return np.asarray(carried - repeated)


def _add_finite(rows: Array, change: Floats) -> None:
    """Add a change in place, except where the sum is not finite, which no peer would average."""
    total = np.empty_like(rows)
    with np.errstate(over="ignore", invalid="ignore"):
        write_rounded(total, np.asarray(widened(rows) + change))
    np.copyto(rows, total, where=np.isfinite(widened(total)))
