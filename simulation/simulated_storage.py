"""The disk and threads of a simulated peer, as the stages of a round use them."""

from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from random import Random
from typing import Protocol

import numpy as np

from p2pfl_torrent.core.model.chunking import TensorSlice, slice_of
from p2pfl_torrent.core.model.server_optimizers import SliceWriter
from p2pfl_torrent.core.model.tensors import NUMPY_DTYPES, Array, Arrays, ModelSpec, model_hash
from p2pfl_torrent.core.model.update_id import UpdateId
from p2pfl_torrent.core.round.context import FileParts, MeasureChanges
from p2pfl_torrent.core.round.plan import Plan
from p2pfl_torrent.core.transfer.average_manifest import AveragedChunk
from p2pfl_torrent.core.transfer.manifest import Manifest


class Updates(Protocol):
    """The stored updates of a peer; see ``SimulatedNode``."""

    def read(self, update: UpdateId, chunk: int) -> bytes: ...

    def keep(self, manifest: Manifest, files: Sequence[bytes]) -> None: ...

    def delete_files(self, update: UpdateId) -> None: ...

    @property
    def manifests(self) -> Mapping[UpdateId, Manifest]: ...


@dataclass
class KeptInMemory:
    """Arrays by round; implements ``KeptArrays``."""

    spec: ModelSpec
    by_round: dict[int, Arrays] = field(default_factory=dict)

    def load_before(self, round: int) -> Arrays | None:
        last = self.last_before(round)
        return None if last is None else self.by_round[last]

    def last_before(self, round: int) -> int | None:
        return max((each for each in self.by_round if each < round), default=None)

    @contextmanager
    def draft(self, round: int) -> Iterator[SliceWriter]:
        arrays, write = _empty(self.spec)
        yield write
        before = max((each for each in self.by_round if each < round), default=round)
        self.by_round = {k: v for k, v in self.by_round.items() if k >= before} | {round: arrays}

    def clear(self) -> None:
        self.by_round = {}


@dataclass
class StoredWeights:
    """The weights on a simulated disk, which a restarted peer gets back.

    Attributes:
        checkpoints: round -> the hash of the state that it ended with, and that state.
        kept: what stages keep, by name.
        own_seal, last_seal: the encoded seals that it has last signed, and last merged.
    """

    checkpoints: dict[int, tuple[bytes, Arrays]] = field(default_factory=dict)
    kept: dict[str, KeptInMemory] = field(default_factory=dict)
    own_seal: bytes = b""
    last_seal: bytes = b""

    def find(self, state_hash: bytes) -> Arrays | None:
        """Return the state with a hash; None if no checkpoint has it."""
        return next((s for found, s in self.checkpoints.values() if found == state_hash), None)

    def save(self, round: int, state_hash: bytes, state: Arrays, num_kept: int) -> None:
        """Store a checkpoint, and delete all but the latest ones."""
        self.checkpoints[round] = state_hash, state
        for old in sorted(self.checkpoints)[:-num_kept]:
            del self.checkpoints[old]


class SimulatedStorage:
    """Implements ``core.round.context.Storage``, where the methods are described.

    Args:
        pause: awaited before a checkpoint is written, for the time that averaging takes.
    """

    def __init__(
        self,
        plan: Plan,
        updates: Updates,
        weights: StoredWeights,
        rng: Random,
        pause: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        self.weights = weights
        self._plan = plan
        self._updates = updates
        self._rng = rng
        self._pause = pause

    async def compute[T](self, function: Callable[[], T], *, shield: bool = False) -> T:
        return function()

    async def write[T](self, function: Callable[[], T]) -> T:
        return function()

    def map_chunks[Item, T](
        self, function: Callable[[Item], T], chunks: Sequence[Item]
    ) -> Iterator[T]:
        return map(function, chunks)

    def random_bytes(self, count: int) -> bytes:
        return self._rng.randbytes(count)

    def kept(self, name: str, spec: ModelSpec) -> KeptInMemory:
        return self.weights.kept.setdefault(name, KeptInMemory(spec))

    def copy(self, spec: ModelSpec, arrays: Arrays) -> Arrays:
        return {tensor.name: arrays[tensor.name].copy() for tensor in spec.tensors}

    def checkpoint(self, round: int) -> Arrays:
        return self.weights.checkpoints[round][1]

    def has_checkpoint(self, round: int) -> bool:
        return round in self.weights.checkpoints

    async def check_checkpoint(self, round: int, expected: bytes) -> None:
        """Do nothing: a simulated disk damages no file."""

    def save(self, round: int, state: Arrays) -> bytes:
        """Store the state that a round ended with, and return its hash."""
        state_hash = model_hash(self._plan.state, state)
        self.weights.save(round, state_hash, state, self._plan.kept_checkpoints)
        return state_hash

    async def write_checkpoint[T](
        self, round: int, fill: Callable[[SliceWriter], T]
    ) -> tuple[T, bytes]:
        if self._pause is not None:
            await self._pause()
        state, write = _empty(self._plan.state)
        return fill(write), self.save(round, state)

    async def base(self, manifest: Manifest) -> Arrays | None:
        return self.weights.find(manifest.header.base_hash)

    def read(self, update: UpdateId, chunk: int) -> bytes:
        return self._updates.read(update, chunk)

    async def hold(
        self, chunks: Iterable[tuple[UpdateId, int]]
    ) -> Mapping[tuple[UpdateId, int], bytes] | None:
        wanted = list(chunks)
        if not all(update in self._updates.manifests for update, _ in wanted):
            return None
        return {(update, chunk): self.read(update, chunk) for update, chunk in wanted}

    async def store_update(self, manifest: Manifest, encode: Callable[[int], FileParts]) -> None:
        self._updates.keep(manifest, [b"".join(encode(k)) for k in range(len(manifest.entries))])

    async def store_averages(
        self, manifest: Manifest, averages: Mapping[int, AveragedChunk]
    ) -> None:
        self._updates.keep(manifest, [bytes(averages[chunk].file) for chunk in manifest.sources])

    async def store_seal(self, wire: bytes) -> None:
        self.weights.own_seal = wire

    def delete_files(self, updates: Collection[UpdateId]) -> None:
        for update in filter(self._updates.manifests.__contains__, updates):
            self._updates.delete_files(update)


def _empty(spec: ModelSpec) -> tuple[dict[str, Array], SliceWriter]:
    """Return new arrays, and a function that writes slices into them."""
    arrays: dict[str, Array] = {
        t.name: np.empty(t.shape, NUMPY_DTYPES[t.dtype]) for t in spec.tensors
    }

    def write(part: TensorSlice, rows: Array) -> None:
        slice_of(arrays[spec.tensors[part.tensor].name], part)[...] = rows

    return arrays, write


@dataclass
class FunctionRanker:
    """A ``Ranker`` that calls a function with the trained weights and a ``MeasureChanges``."""

    rank: Callable[[Arrays, MeasureChanges], list[int]]
    method: str = "simulated"

    def ranks(
        self, round: int, arrays: Arrays, changes: MeasureChanges, start: Callable[[], Arrays]
    ) -> list[int]:
        return self.rank(arrays, changes)

    def skip(self, round: int) -> None:
        pass

    def observe(self, round: int, loss: float | None) -> str | None:
        return None
