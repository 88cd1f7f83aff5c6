"""Decides when suspicions are enough to declare a member dead.

Two witnesses are needed. One is enough if all other members are dead or suspected themselves. A
member stays dead until it publishes a record with a higher incarnation, even if its witnesses
leave.
"""

import hashlib
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial

from p2pfl_torrent.core.membership.member_table import MemberTable
from p2pfl_torrent.core.membership.statements import ACTIVE, JOINING, LEFT, MemberRecord
from p2pfl_torrent.core.peers import PeerId

IsAllowed = Callable[[PeerId], bool]
"""Whether a peer may take part now. A peer that may not counts as dead."""

NUM_WITNESSES = 2
NUM_CONFIRMERS = 2  # members that are asked to probe a suspected one, besides its neighbours


@dataclass(slots=True)
class SuspicionState:
    """A suspicion that is neither refuted nor confirmed yet.

    Attributes:
        opened_at: when this peer learned of it.
        confirmed_at: since when there have been enough witnesses.
        num_retries: how often further members were asked to probe the subject.
        is_ours: whether this peer is one of the witnesses.
    """

    opened_at: float
    confirmed_at: float | None = None
    num_retries: int = 0
    is_ours: bool = False


class FailureVotes:
    """The status of every peer, as far as this peer knows.

    It is unknown, joining, live, suspected, dead or left.
    """

    def __init__(self, local: PeerId, member_table: MemberTable, is_allowed: IsAllowed) -> None:
        self._local = local
        self._is_allowed = is_allowed
        self._member_table = member_table
        self._dead: dict[PeerId, int] = {}  # the incarnation that was declared dead
        self._counts: tuple[int, int, int] | None = None  # cached by _count_members
        self.suspicions: dict[PeerId, SuspicionState] = {}

    def status_of(self, peer: PeerId) -> str:
        """The status of a peer."""
        record = self._member_table.get(peer)
        if record is None:
            return "unknown"
        if record.status == LEFT:
            return "left"
        if self._dead.get(peer) == record.incarnation or not self._is_allowed(peer):
            return "dead"
        if record.status == JOINING:
            return "joining"
        suspected = peer != self._local and self._member_table.is_suspected(peer)
        return "suspected" if suspected else "live"

    def is_member(self, record: MemberRecord) -> bool:
        """Whether this is the record of a live member."""
        peer = PeerId(record.peer)
        is_alive = record.status == ACTIVE and self._dead.get(peer) != record.incarnation
        return is_alive and self._is_allowed(peer)

    def is_present(self, peer: PeerId) -> bool:
        """Whether a peer is joining, live or suspected."""
        return self.status_of(peer) in {"live", "suspected", "joining"}

    def is_confirmed(self, subject: PeerId) -> bool:
        """Whether there are enough witnesses to declare the subject dead."""
        witnesses = self._member_table.witnesses(subject)
        if not witnesses or len(witnesses) >= NUM_WITNESSES:
            return bool(witnesses)
        return not any(self._eligible(subject))

    def lacks_own_vote(self, subject: PeerId) -> bool:
        """Whether this peer has accepted a death that needs it as a second witness.

        While it was joining, one witness was enough. Members that start later require two.
        """
        witnesses = self._member_table.witnesses(subject)
        is_short = len(witnesses) < NUM_WITNESSES and self._local not in witnesses
        return subject in self._dead and is_short

    def _eligible(self, subject: PeerId) -> Iterator[PeerId]:
        """Yield the members that could confirm the suspicion of a subject."""
        witnesses = self._member_table.witnesses(subject)
        for record in self._member_table:
            peer = PeerId(record.peer)
            if peer == subject or peer in witnesses or not self.is_member(record):
                continue
            if peer == self._local or not self._member_table.is_suspected(peer):
                yield peer

    def confirmers(self, subject: PeerId, state: SuspicionState) -> list[PeerId]:
        """The members that should probe the subject now: two, and two more after each retry."""
        in_order = sorted(self._eligible(subject), key=partial(_confirmer_order, subject))
        return in_order[: NUM_CONFIRMERS * (state.num_retries + 1)]

    def is_confirmer(self, subject: PeerId, state: SuspicionState) -> bool:
        """Whether this peer is one of the ``confirmers``.

        Every member calls this for every suspicion, so it stops as soon as enough others come
        first.
        """
        own_order, num_before, is_eligible = _confirmer_order(subject, self._local), 0, False
        for peer in self._eligible(subject):
            if peer == self._local:
                is_eligible = True
            elif _confirmer_order(subject, peer) < own_order:
                num_before += 1
                if num_before == NUM_CONFIRMERS * (state.num_retries + 1):
                    return False
        return is_eligible

    def declare_dead(self, subject: PeerId) -> None:
        """Declare a member dead until it publishes a record with a higher incarnation."""
        record = self._member_table.get(subject)
        assert record is not None
        self._dead[subject] = record.incarnation
        self.suspicions.pop(subject, None)

    def record_replaced(self, peer: PeerId) -> SuspicionState | None:
        """Forget that a peer was declared dead, and return its open suspicion, if any.

        To be called for each newer record of a peer.
        """
        self._dead.pop(peer, None)
        return self.suspicions.pop(peer, None)

    def process_paused(self, seconds: float) -> None:
        """Restart the time to refute of all suspicions after a pause of this process."""
        for state in self.suspicions.values():
            state.opened_at += seconds
            state.confirmed_at = None

    def reset_counts(self) -> None:
        """Discard the cached counts after a new statement or decision."""
        self._counts = None

    def declared_majority_dead(self) -> bool:
        """Whether this peer has declared most members dead.

        If they are alive, they have declared this peer dead as well.
        """
        if not self._dead:
            return False
        members, dead, _ = self._count_members()
        return 2 * dead > members

    def lost_majority(self) -> bool:
        """Whether this peer suspects most members or has declared them dead.

        It was then probably this peer that was disconnected, not they.
        """
        if not self._dead and not self.suspicions:
            return False
        members, dead, suspected = self._count_members()
        return 2 * (dead + suspected) > members

    def _count_members(self) -> tuple[int, int, int]:
        """Count all members, those that are dead, and the others that this peer suspects."""
        if self._counts is None:
            members = [record for record in self._member_table if record.status == ACTIVE]
            alive = [PeerId(record.peer) for record in members if self.is_member(record)]
            suspected = sum(self._local in self._member_table.witnesses(peer) for peer in alive)
            self._counts = len(members), len(members) - len(alive), suspected
        return self._counts


def _confirmer_order(subject: PeerId, peer: PeerId) -> bytes:
    """Sort key of the members that may confirm a suspicion of the subject."""
    return hashlib.sha256((subject + peer).encode()).digest()
