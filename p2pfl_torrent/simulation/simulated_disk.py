"""What a simulated peer has on its disk."""

from __future__ import annotations

from dataclasses import dataclass, field

from p2pfl_torrent.core.lifecycle.gathering import RECENT_ROUNDS
from p2pfl_torrent.core.transfer.manifest import UpdateId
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
