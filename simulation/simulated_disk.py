"""What a simulated peer has on its disk."""

from dataclasses import dataclass, field

from p2pfl_torrent.core.exchange.absences import SavedAbsences
from p2pfl_torrent.core.lifecycle.gathering import RECENT_ROUNDS
from p2pfl_torrent.core.model.update_id import UpdateId
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.record.entries import SignedEntry
from p2pfl_torrent.core.value_sums.places import Place
from simulation.simulated_storage import StoredWeights


class StoredSums:
    """Implements ``core.value_sums.value_sums.SumStorage``; see there for the methods."""

    def __init__(self) -> None:
        self._results: dict[Place, bytes] = {}
        self._owners: dict[Place, tuple[PeerId, ...]] = {}

    def places(self, start: Place) -> list[Place]:
        return sorted(place for place in self._results if place.stage_start == start)

    def result(self, place: Place) -> bytes | None:
        return self._results.get(place)

    def bound_to(self, place: Place) -> tuple[PeerId, ...]:
        return self._owners.get(place, ())

    async def keep(self, place: Place, result: bytes, oldest_round: int) -> None:
        self._results[place] = result

    async def bind(self, place: Place, owners: tuple[PeerId, ...]) -> None:
        self._owners[place] = owners


@dataclass
class SimulatedDisk:
    """A peer's state directory, except for its updates, which are in ``SimulatedNode``.

    Attributes:
        finished: for each finished round, how it was closed and the hash of its result.
        members: for each round that was averaged here, the number of live members.
        merged_in: for each merged update, the round in which it was merged.
        weights: its checkpoints, and what the stages of a round keep.
        dealt_round: the last round for which secrets of secure sums were drawn.
        sums: what it keeps of its sums of values.
        record: the signed entries of the run.
        absences: as they were when its last process ended.
    """

    finished: dict[int, tuple[str, bytes]] = field(default_factory=dict)
    members: dict[int, int] = field(default_factory=dict)
    merged_in: dict[UpdateId, int] = field(default_factory=dict)
    weights: StoredWeights = field(default_factory=StoredWeights)
    dealt_round: int = 0
    sums: StoredSums = field(default_factory=StoredSums)
    record: list[SignedEntry] = field(default_factory=list)
    absences: SavedAbsences | None = None

    def recent_members(self) -> list[int]:
        """Return the number of live members in each of the last rounds averaged here."""
        return [self.members[round] for round in sorted(self.members)[-RECENT_ROUNDS:]]
