"""What a simulated peer has on its disk, and how a restarted process reads it."""

from __future__ import annotations

from dataclasses import dataclass, field

from p2pfl_torrent.core.exchange import exchange_events as ev
from p2pfl_torrent.core.lifecycle.gathering import RECENT_ROUNDS
from p2pfl_torrent.core.transfer.bitfield import Bitfield
from p2pfl_torrent.core.transfer.manifest import HASH_BYTES, Manifest, UpdateId, block_hashes
from p2pfl_torrent.simulation.simulated_node import SimulatedNode
from p2pfl_torrent.simulation.simulated_storage import StoredWeights


@dataclass
class SimulatedDisk:
    """A peer's state directory, except for its updates, which are in ``SimulatedNode``.

    Attributes:
        finished: for each finished round, how it was closed and the hash of its result.
        members: for each round that was averaged here, the number of live members.
        merged_in: for each merged update, the round in which it was merged.
        weights: its checkpoints, and what the stages of a round keep.
        dealt_round: the last round for which secrets of secure sums were drawn.
    """

    finished: dict[int, tuple[str, bytes]] = field(default_factory=dict)
    members: dict[int, int] = field(default_factory=dict)
    merged_in: dict[UpdateId, int] = field(default_factory=dict)
    weights: StoredWeights = field(default_factory=StoredWeights)
    dealt_round: int = 0

    def recent_members(self) -> list[int]:
        """Return the number of live members in each of the last rounds averaged here."""
        return [self.members[round] for round in sorted(self.members)[-RECENT_ROUNDS:]]


def restore_updates(
    process: SimulatedNode, old: SimulatedNode, disk: SimulatedDisk
) -> list[ev.Restored]:
    """Take over the updates of a peer's previous process, and return an event for each."""
    process.manifests, process.blocks, process.complete = old.manifests, old.blocks, old.complete
    size = process.machine.layout.num_files
    events = []
    for update, manifest in list(process.manifests.items()):
        held = Bitfield.from_indices(size, process.complete[update])
        blocks = {chunk: _verified_blocks(process, manifest, chunk) for chunk in range(size)}
        merged_in = disk.merged_in.get(update)
        events.append(ev.Restored(manifest, held, blocks, merged_in))
    return events


def _verified_blocks(process: SimulatedNode, manifest: Manifest, chunk: int) -> Bitfield:
    """Return the blocks of a stored chunk that match the hashes signed by the owner."""
    size, entry = process.machine.layout.block_size, manifest.entries[chunk]
    hashes = block_hashes(process.read(manifest.update, chunk), size)
    verified = [
        block
        for block in range(entry.num_blocks)
        if entry.block_hash(block) == hashes[HASH_BYTES * block : HASH_BYTES * (block + 1)]
    ]
    return Bitfield.from_indices(entry.num_blocks, verified)
