"""What the stages of a round need from the peer that runs them: its disk, threads and key."""

from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Protocol

from p2pfl_torrent.core.exchange.exchange_events import CloseRound, MissedRound
from p2pfl_torrent.core.model.chunking import TensorSlice
from p2pfl_torrent.core.model.server_optimizers import SliceWriter
from p2pfl_torrent.core.model.tensors import Arrays, ModelSpec
from p2pfl_torrent.core.model.update_id import UpdateId
from p2pfl_torrent.core.peers import PeerId, Sign
from p2pfl_torrent.core.round.plan import Plan
from p2pfl_torrent.core.secure_sums.secure_rounds import SecureRounds
from p2pfl_torrent.core.transfer.average_manifest import AveragedChunk
from p2pfl_torrent.core.transfer.manifest import Manifest
from p2pfl_torrent.core.transfer.update_registry import UpdateRegistry
from p2pfl_torrent.core.user_events import PeerEvent

File = bytes | memoryview
FileParts = list[File]
Outcome = CloseRound | MissedRound

MeasureChanges = Callable[[], Mapping[TensorSlice, float]]
"""Returns the ``squared_changes`` of trained weights. It may take long."""


class KeptArrays(Protocol):
    """Arrays that a stage keeps from one round to the next, also across a restart."""

    def load_before(self, round: int) -> Arrays | None:
        """Return those of the last round before this one; None if there are none."""
        ...

    def last_before(self, round: int) -> int | None:
        """Return the round whose arrays ``load_before`` returns; None if there is none."""
        ...

    def draft(self, round: int) -> AbstractContextManager[SliceWriter]:
        """Store those of a round, when all slices were written and the block ends."""
        ...

    def clear(self) -> None:
        """Delete those of all rounds."""
        ...


class Storage(Protocol):
    """A peer's disk and worker threads. Any coroutine may be cancelled while it waits."""

    async def compute[T](self, function: Callable[[], T], *, shield: bool = False) -> T:
        """Run a function that takes long. With ``shield``, the call cannot be cancelled."""
        ...

    async def write[T](self, function: Callable[[], T]) -> T:
        """Run a function that writes to the disk, again and again while that is full."""
        ...

    def map_chunks[Item, T](
        self, function: Callable[[Item], T], chunks: Sequence[Item]
    ) -> Iterator[T]:
        """As ``chunking.MapChunks``. It blocks, so call it within ``compute`` or ``write``."""
        ...

    def random_bytes(self, count: int) -> bytes:
        """Return random bytes for noise."""
        ...

    def kept(self, name: str, spec: ModelSpec) -> KeptArrays:
        """Return the arrays that a stage keeps under this name."""
        ...

    def copy(self, spec: ModelSpec, arrays: Arrays) -> Arrays:
        """Return a copy that takes little memory. It blocks, so call it within ``compute``."""
        ...

    def checkpoint(self, round: int) -> Arrays:
        """Return the state that a round ended with; round 0 for the initial one."""
        ...

    def has_checkpoint(self, round: int) -> bool:
        """Whether ``checkpoint`` still has a round."""
        ...

    async def check_checkpoint(self, round: int, expected: bytes) -> None:
        """Download a checkpoint again unless it has this hash; P2PFLError if that fails."""
        ...

    async def write_checkpoint[T](
        self, round: int, fill: Callable[[SliceWriter], T]
    ) -> tuple[T, bytes]:
        """Store the state that ``fill`` writes. Returns its result, and the state's hash."""
        ...

    async def base(self, manifest: Manifest) -> Arrays | None:
        """Return the state that an update was trained from; None if it is not stored here."""
        ...

    def read(self, update: UpdateId, chunk: int) -> File:
        """Return a stored chunk. It may be called in a worker thread."""
        ...

    async def hold(
        self, chunks: Iterable[tuple[UpdateId, int]]
    ) -> Mapping[tuple[UpdateId, int], File] | None:
        """Return stored chunks, which stay readable; None if one was deleted already."""
        ...

    async def store_update(self, manifest: Manifest, encode: Callable[[int], FileParts]) -> None:
        """Store this peer's update, whole or not at all. ``encode`` makes each chunk's file."""
        ...

    async def store_averages(
        self, manifest: Manifest, averages: Mapping[int, AveragedChunk]
    ) -> None:
        """Store averages that this peer has signed."""
        ...

    async def store_seal(self, wire: bytes) -> None:
        """Store the seal that this peer has signed, so that it signs no other for that round."""
        ...

    def delete_files(self, updates: Collection[UpdateId]) -> None:
        """Delete the files of updates or averages, and keep their manifests."""
        ...


class CheckpointDraft(Protocol):
    """A checkpoint that is written in steps, and does not exist until it is finished.

    A step is not repeated while the disk is full. It raises P2PFLError, and discards the draft.
    """

    async def add[T](self, fill: Callable[[SliceWriter], T]) -> T:
        """Write the slices of ``fill``, and return its result. The disk stores them meanwhile."""
        ...

    async def finish[T](self, fill: Callable[[SliceWriter], T]) -> tuple[T, bytes]:
        """As ``Storage.write_checkpoint``, for the remaining slices."""
        ...

    def discard(self) -> None:
        """Delete what was written, unless the checkpoint is finished."""
        ...


class Drafting(Protocol):
    """What a peer needs to write a round's checkpoint during its exchange."""

    def draft_checkpoint(self, round: int) -> CheckpointDraft:
        """Return an empty draft. No other checkpoint may be written while it has slices."""
        ...

    async def wait_in_exchange(self, condition: Callable[[], bool]) -> Outcome | None:
        """Wait until a condition on the exchange holds. If that is over first, return its end."""
        ...


class Ranker(Protocol):
    """Ranks the chunks of this peer's updates by importance.

    Attributes:
        method: its name, for reports.
    """

    method: str

    def ranks(
        self, round: int, arrays: Arrays, changes: MeasureChanges, start: Callable[[], Arrays]
    ) -> list[int]:
        """Return the rank of each chunk of the trained weights; 0 is the least important.

        Args:
            changes: since the values that the others last received from this peer.
        """
        ...

    def skip(self, round: int) -> None:
        """Forget the training of a round whose update was not ranked."""
        ...

    def observe(self, round: int, loss: float | None) -> str | None:
        """Process a round's training loss. If this changes the method, return the reason."""
        ...


async def _count_nothing(round: int) -> None:
    pass


@dataclass(frozen=True, slots=True, kw_only=True)
class Context:
    """One peer in one swarm, as the stages see it.

    Attributes:
        registry: the updates and averages that it knows.
        sums: masks updates and opens their sums; None without secure sums.
        count_update: enters the update of a round into the privacy account, before it gets noise.
            It raises UpdateError if the budget is used up.
        drafting: None if checkpoints are written only after the exchange.
    """

    plan: Plan
    local: PeerId
    sign: Sign
    registry: UpdateRegistry
    storage: Storage
    ranker: Ranker
    emit: Callable[[PeerEvent], None]
    sums: SecureRounds | None = None
    count_update: Callable[[int], Awaitable[None]] = _count_nothing
    drafting: Drafting | None = None


async def hold_chunks(
    context: Context, depths: Mapping[tuple[UpdateId, int], int]
) -> dict[tuple[UpdateId, int], File] | None:
    """Return stored chunks, each to a depth as one file; None if one was deleted already."""
    if not all(context.registry.has_files(update) for update, _ in depths):
        return None
    files = {
        (update, chunk): context.registry[update].manifest.files(chunk, depth)
        for (update, chunk), depth in depths.items()
    }
    held = await context.storage.hold((key[0], file) for key in files for file in files[key])
    if held is None:
        return None
    return {key: join_layers([held[key[0], file] for file in files[key]]) for key in files}


def join_layers(files: Sequence[File]) -> File:
    """Return the files of a chunk's first layers as one. A single file is not copied."""
    return files[0] if len(files) == 1 else b"".join(files)
