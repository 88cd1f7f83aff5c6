"""A peer on a simulated network: its exchange machine, and the updates that it has stored.

``SimulatedProcess`` extends it with a membership machine.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

from p2pfl_torrent.core.exchange import exchange_events as ev
from p2pfl_torrent.core.exchange.exchange_machine import ExchangeMachine
from p2pfl_torrent.core.exchange.update_retention import expired
from p2pfl_torrent.core.genesis import RoundTerms
from p2pfl_torrent.core.model.tensors import Arrays
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.round.round_merger import RoundMerger
from p2pfl_torrent.core.transfer.manifest import HASH_BYTES, Manifest, UpdateId
from p2pfl_torrent.core.user_events import PeerEvent

KEEP_ROUNDS = 2  # rounds whose updates are kept for others, the default of storage.keep_rounds


@dataclass
class SimulatedNode:
    """A peer without a membership machine: the network tells it who the members are.

    Attributes:
        manifests, blocks, complete: its stored updates, which a restarted peer gets back. Chunk
            files are in ``blocks``, and ``complete`` lists the chunks that are complete.
        events: what the machine reported to the user.
        closed, closed_at: for each round that was closed here, the result and the time.
        missed: rounds that the others had finished before this peer published its update.
        killed: whether its process is gone.
        corrupts: whether it changes a byte of every piece that it sends.
        cheat: how it falsifies the averages that it computes, one of ``simulated_jobs.CHEATS``;
            empty if it does not.
        start, start_hash: the weights that its round starts from; None if it has not begun one.
        merger: does its jobs; None until it has one.
        payload_bytes: received in pieces, with duplicates.
        ahead: seconds by which its clock is ahead of the network's.
        tick_at: when the machine is called next; negative if no call is planned.
    """

    name: PeerId
    machine: ExchangeMachine
    manifests: dict[UpdateId, Manifest] = field(default_factory=dict)
    blocks: dict[tuple[UpdateId, int], bytes | bytearray] = field(default_factory=dict)
    complete: dict[UpdateId, set[int]] = field(default_factory=dict)
    events: list[PeerEvent] = field(default_factory=list)
    closed: dict[int, ev.CloseRound] = field(default_factory=dict)
    closed_at: dict[int, float] = field(default_factory=dict)
    missed: list[int] = field(default_factory=list)
    killed: bool = False
    corrupts: bool = False
    cheat: str = ""
    start: Arrays | None = None
    start_hash: bytes = bytes(HASH_BYTES)
    merger: RoundMerger | None = None
    payload_bytes: int = 0
    ahead: float = 0.0
    tick_at: float = -1.0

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
            manifest = self.manifests.pop(update)
            del self.complete[update]
            for chunk in range(len(manifest.entries)):
                self.blocks.pop((update, chunk), None)
        return deleted
