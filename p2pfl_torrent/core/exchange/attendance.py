"""Finds the members that were absent from a round, for the round's report."""

from collections.abc import Collection, Mapping, Set
from dataclasses import dataclass

from p2pfl_torrent.core.peers import PeerId


@dataclass(frozen=True, slots=True)
class Absentees:
    """Members that had no part in a round.

    Attributes:
        absent: members that were declared dead, returned too late for this round, or were excluded
            because they signed two updates.
        left: members that have left, if fewer than ``client_num`` remain.
        never_joined: number of members by which the swarm never reached ``client_num``.
        expected: number of members that the round should have had: all that have not left, but at
            least ``client_num``.
        repeated: newcomers whose updates were left out, because they claim a key that has counted.
        excused: members that had no data for this round; see `DataGaps`.
    """

    absent: tuple[PeerId, ...] = ()
    left: tuple[PeerId, ...] = ()
    never_joined: int = 0
    expected: int = 0
    repeated: tuple[PeerId, ...] = ()
    excused: tuple[PeerId, ...] = ()


class Attendance:
    """Remembers all members that the swarm has had.

    Args:
        client_num: number of members for which the swarm was configured.
    """

    def __init__(self, client_num: int) -> None:
        self._client_num = client_num
        self._members: set[PeerId] = set()
        self._resting: set[PeerId] = set()  # live, but without a part in this round
        self._left: frozenset[PeerId] = frozenset()
        self._revoked: frozenset[PeerId] = frozenset()

    def update(
        self,
        live: Mapping[PeerId, int],
        round: int,
        dead: Set[PeerId],
        left: frozenset[PeerId],
        revoked: frozenset[PeerId],
    ) -> None:
        """Record the current members during a round. The arguments are those of ``RosterUpdated``.

        A live member that takes part only from a later round on is expected in this one only
        while the swarm has fewer than ``client_num`` others.
        """
        self._members.update(peer for peer, joined_round in live.items() if joined_round <= round)
        self._resting = {peer for peer, joined_round in live.items() if joined_round > round}
        self._members.update(dead, left)
        self._members -= revoked
        self._left, self._revoked = left - revoked, revoked

    def close_round(
        self, present: Collection[PeerId], other_keys: Set[PeerId] = frozenset()
    ) -> Absentees:
        """Find the absentees of a round.

        Args:
            present: the members that its report lists already.
            other_keys: those that the sites of these members had before a restart, or have since.
        """
        self._members.update(present)
        remaining = self._members - self._left | set(present)
        configured = self._client_num - len(self._revoked)
        if len((remaining | self._left) - other_keys) >= configured:  # else a claim must be false
            remaining -= other_keys
        if len(remaining | self._left) < configured:
            remaining |= self._resting - self._revoked
        left = self._left - remaining if len(remaining) < configured else ()
        return Absentees(
            absent=tuple(sorted(remaining - set(present))),
            left=tuple(sorted(left)),
            never_joined=max(0, configured - len(remaining | self._left)),
            expected=max(configured, len(remaining)),
        )


class DataGaps:
    """Distinguishes the members that have no data for a round from those that were away.

    Both announce that they are awaited only from a later round on. A member that has kept up with
    the rounds has no other reason for that than a lack of data. Only reports depend on this, so
    peers need not agree, and a doubtful case counts as away.
    """

    def __init__(self) -> None:
        self._live: Mapping[PeerId, int] = {}
        self._keeping_up: set[PeerId] = set()
        self._interrupted: set[PeerId] = set()  # since the last round
        self._has_closed_round = False

    def update(self, live: Mapping[PeerId, int], round: int) -> None:
        """Record the live members, each with the round from which it takes part."""
        self._interrupted.update(self._live.keys() - live.keys())
        self._live = live
        self.note_round(max(1, round))

    def note_round(self, round: int) -> None:
        """Record the current round. Those that take part in this peer's first one keep up."""
        if not self._has_closed_round:
            self._keeping_up.update(peer for peer, first in self._live.items() if first <= round)

    def close_round(
        self,
        round: int,
        lacking: Set[PeerId],
        publishers: Set[PeerId],
        *,
        unawaited: Set[PeerId],
        awaits_absent: bool,
    ) -> set[PeerId]:
        """Return the members that had no data for a round.

        Args:
            lacking: the members whose updates the round lacks.
            publishers: the members that have published an update for it.
            unawaited: the members that the round's seal shows not to have been awaited. The seal
                may arrive before their announcements.
            awaits_absent: whether a member that is interrupted can still count in its round.
        """
        steady = self._keeping_up if awaits_absent else self._keeping_up - self._interrupted
        resting = {peer for peer, first in self._live.items() if first > round or peer in unawaited}
        excused = (steady & resting & lacking) - publishers
        self._keeping_up = excused | {
            peer
            for peer, first in self._live.items()
            if first == round + 1 or (peer not in lacking and (first <= round or peer in steady))
        }
        self._interrupted = set()
        self._has_closed_round = True
        return excused
