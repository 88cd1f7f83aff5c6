"""A peer on a simulated network: its exchange machine, and the updates that it has stored.

``SimulatedProcess`` extends it with a membership machine.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

from p2pfl_torrent.core.exchange import exchange_events as ev
from p2pfl_torrent.core.exchange.exchange_machine import ExchangeMachine
from p2pfl_torrent.core.exchange.update_retention import expired
from p2pfl_torrent.core.lifecycle.lifecycle import Lifecycle
from p2pfl_torrent.core.model.tensors import Arrays
from p2pfl_torrent.core.model.update_id import UpdateId
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.round.round_runner import RoundRunner
from p2pfl_torrent.core.terms.genesis import RoundTerms
from p2pfl_torrent.core.transfer.bitfield import Bitfield
from p2pfl_torrent.core.transfer.manifest import HASH_BYTES, Manifest, block_hashes
from p2pfl_torrent.core.user_events import PeerEvent
from simulation.coroutines import Wake
from simulation.simulated_disk import SimulatedDisk

KEEP_ROUNDS = 2  # rounds whose updates are kept for others, the default of storage.keep_rounds


@dataclass
class SimulatedNode:
    """A peer without a membership machine: the network tells it who the members are.

    Attributes:
        manifests, blocks, complete: its stored updates, which a restarted peer gets back. Chunk
            files are in ``blocks``, and ``complete`` lists the chunks that are complete.
        disk: the rest of its state directory.
        life: set by its ``TrainingPeer``, if it has one.
        outcome: how the exchange of its round has ended; None if it has not.
        on_outcome: wakes the program that waits for that.
        events: what the machine reported to the user.
        closed, closed_at: for each round that was closed here, the result and the time.
        missed: rounds that the others had finished before this peer published its update.
        killed: whether its process is gone.
        corrupts: whether it changes a byte of every piece that it sends.
        cheat: how it falsifies the averages that it computes, one of ``simulated_jobs.CHEATS``;
            empty if it does not.
        start, start_hash: the weights that its round starts from; None if it has not begun one.
        rounds: does its jobs; None if it only exchanges.
        payload_bytes: received in pieces, with duplicates.
        receives_until: when the last piece that was sent to it arrives, by the network's clock.
        state_bytes_sent: of weights that others have downloaded.
        ahead: seconds by which its clock is ahead of the network's.
        tick_at: when the machine is called next; negative if no call is planned.
    """

    name: PeerId
    machine: ExchangeMachine
    manifests: dict[UpdateId, Manifest] = field(default_factory=dict)
    blocks: dict[tuple[UpdateId, int], bytes | bytearray] = field(default_factory=dict)
    complete: dict[UpdateId, set[int]] = field(default_factory=dict)
    disk: SimulatedDisk = field(default_factory=SimulatedDisk)
    life: Lifecycle = field(init=False, repr=False, compare=False)
    outcome: ev.CloseRound | ev.MissedRound | None = None
    on_outcome: Wake | None = None
    events: list[PeerEvent] = field(default_factory=list)
    closed: dict[int, ev.CloseRound] = field(default_factory=dict)
    closed_at: dict[int, float] = field(default_factory=dict)
    missed: list[int] = field(default_factory=list)
    killed: bool = False
    corrupts: bool = False
    cheat: str = ""
    start: Arrays | None = None
    start_hash: bytes = bytes(HASH_BYTES)
    rounds: RoundRunner | None = None
    payload_bytes: int = 0
    receives_until: float = 0.0
    state_bytes_sent: int = 0
    ahead: float = 0.0
    tick_at: float = -1.0

    def exchange_over(self, outcome: ev.CloseRound | ev.MissedRound) -> None:
        """Record how the exchange has ended, and wake the program that waits for that."""
        self.outcome = outcome
        wake, self.on_outcome = self.on_outcome, None
        if wake is not None:
            wake(None)

    def keep(self, manifest: Manifest, files: Sequence[bytes]) -> None:
        """Store an update or averages of this peer, with the files of all chunks that it has."""
        self.manifests[manifest.update] = manifest
        chunks = manifest.sources or range(len(files))
        self.complete[manifest.update] = set(chunks)
        for chunk, data in zip(chunks, files, strict=True):
            self.blocks[manifest.update, chunk] = data

    def file(self, update: UpdateId, chunk: int) -> bytes | bytearray:
        """Return a chunk's file, which is created with zeros if nothing has arrived yet."""
        file = self.blocks.get((update, chunk))
        if file is None:
            file = bytearray(self.manifests[update].entries[chunk].size)
            self.blocks[update, chunk] = file
        return file

    def read(self, update: UpdateId, chunk: int) -> bytes:
        """Return the contents of a chunk's file."""
        return bytes(self.file(update, chunk))

    def prune(self, round: int, terms: RoundTerms) -> tuple[UpdateId, ...]:
        """Delete the updates that are of no use from ``round`` on, and return their ids."""
        keep_rounds = max(KEEP_ROUNDS, terms.max_staleness)
        held = [(self.manifests[update], chunks) for update, chunks in self.complete.items()]
        deleted = tuple(expired(held, round, keep_rounds, terms.fill_max_age))
        for update in deleted:
            self.delete_files(update)
            del self.manifests[update], self.complete[update]
        return deleted

    def delete_files(self, update: UpdateId) -> None:
        """Delete an update's files, and keep its manifest."""
        self.complete[update] = set()
        for chunk in range(len(self.manifests[update].entries)):
            self.blocks.pop((update, chunk), None)

    def restore_from(self, old: SimulatedNode) -> Iterator[ev.ExchangeEvent]:
        """Take over the disk of the peer's previous process, and yield the machine's events."""
        self.disk = disk = old.disk
        if disk.finished:
            yield ev.Restarted(max(disk.finished) + 1)
        if self.machine.mode.has_common_model:
            yield ev.SealsRestored(disk.weights.last_seal, disk.weights.own_seal)
        self.manifests, self.blocks, self.complete = old.manifests, old.blocks, old.complete
        size = self.machine.layout.num_files
        for update, manifest in list(self.manifests.items()):
            held = Bitfield.from_indices(size, self.complete[update])
            blocks = {chunk: self._verified_blocks(manifest, chunk) for chunk in range(size)}
            yield ev.Restored(manifest, held, blocks, disk.merged_in.get(update))

    def _verified_blocks(self, manifest: Manifest, chunk: int) -> Bitfield:
        """Return the blocks of a stored chunk that match the hashes signed by the owner."""
        size, entry = self.machine.layout.block_size, manifest.entries[chunk]
        hashes = block_hashes(self.read(manifest.update, chunk), size)
        verified = [
            block
            for block in range(entry.num_blocks)
            if entry.block_hash(block) == hashes[HASH_BYTES * block : HASH_BYTES * (block + 1)]
        ]
        return Bitfield.from_indices(entry.num_blocks, verified)
