"""The seals that a peer keeps, within a limit for each member."""

from collections.abc import Iterator

from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.seals.seal import SignedSeal

NEAR_ROUNDS = 3  # before and after a peer's round; members keep the files of fewer rounds


class KnownSeals:
    """Has each member's seals of the rounds near this peer's, and a few of its latest ones.

    Attributes:
        latest_round: of any seal so far.
    """

    def __init__(self) -> None:
        self.latest_round = 0
        self._round = 0
        self._by_decider: dict[PeerId, dict[int, SignedSeal]] = {}
        self._wires: set[bytes] = set()

    def __iter__(self) -> Iterator[SignedSeal]:
        return (signed for by_round in self._by_decider.values() for signed in by_round.values())

    def __contains__(self, wire: bytes) -> bool:
        return wire in self._wires

    def of_round(self, round: int) -> list[SignedSeal]:
        """Return the seals of a round."""
        return [each[round] for each in self._by_decider.values() if round in each]

    def find(self, seal_id: bytes) -> SignedSeal | None:
        """Return the seal with an id; None if it is not known."""
        return next((each for each in self if each.id == seal_id), None)

    def confirmed_round(self) -> int:
        """Return the latest round that two deciders have reached; 0 if there is none.

        One member alone could sign a seal of any round.
        """
        return sorted([0, 0, *map(max, self._by_decider.values())])[-2]

    def add(self, signed: SignedSeal) -> bool:
        """Add a seal, and return whether it is kept. A member's second one of a round is not."""
        by_round = self._by_decider.setdefault(signed.decider, {})
        if signed.round in by_round:
            return False
        by_round[signed.round] = signed
        self.latest_round = max(self.latest_round, signed.round)
        self._wires.add(signed.wire)
        self._prune(by_round)
        return signed.round in by_round

    def begin_round(self, round: int) -> None:
        """Forget the seals that are of no use in a round."""
        self._round = round
        for by_round in self._by_decider.values():
            self._prune(by_round)

    def _prune(self, by_round: dict[int, SignedSeal]) -> None:
        latest = max(by_round)
        for round in list(by_round):
            if abs(round - self._round) > NEAR_ROUNDS and round < latest - NEAR_ROUNDS:
                self._wires.remove(by_round.pop(round).wire)
