"""The status of each peer, and the roster that follows from it."""

from bisect import bisect_left, insort
from collections.abc import Iterable
from operator import itemgetter

from p2pfl_torrent.core.membership.failure_votes import FailureVotes
from p2pfl_torrent.core.membership.member_table import MemberTable
from p2pfl_torrent.core.membership.membership_effects import Member
from p2pfl_torrent.core.membership.overlay_topology import seeded_hash
from p2pfl_torrent.core.membership.statements import MemberRecord
from p2pfl_torrent.core.peers import PeerId

_Row = tuple[tuple[int, bytes], Member]
"""A member with its sort key, which is the round in which it joined and a hash of its id."""

_SORT_KEY = itemgetter(0)


def first_roster(peers: Iterable[PeerId], seed: int) -> list[PeerId]:
    """Return the order in which ``Roster`` lists peers that have all joined in the same round."""
    return sorted(peers, key=lambda peer: seeded_hash(seed, peer))


class Roster:
    """Keeps the members sorted, and finds the changes to report to the user.

    Attributes:
        is_changed: whether ``take_change`` has a change to report that ``members`` may not show.
    """

    def __init__(self, member_table: MemberTable, votes: FailureVotes, seed: int) -> None:
        self.is_changed = False
        self._table = member_table
        self._votes = votes
        self._seed = seed
        self._status: dict[PeerId, str] = {}
        self._with_status: dict[str, frozenset[PeerId]] = {}  # a cache
        self._reported: set[PeerId] = set()  # peers whose joining was reported to the user
        self._roster: tuple[Member, ...] = ()
        self._last_roster: tuple[Member, ...] = self._roster
        self._is_roster_outdated = False
        self._rows: list[_Row] = []  # the roster, sorted
        # The row of each member, with the record from which it was made.
        self._row_of: dict[PeerId, tuple[MemberRecord, _Row]] = {}

    def members(self) -> tuple[Member, ...]:
        """The live and suspected members in join order, with this peer if it is ready."""
        if self._is_roster_outdated:
            self._roster = tuple(member for _, member in self._rows)
            self._is_roster_outdated = False
        return self._roster

    def take_change(self) -> bool:
        """Whether the members have changed since the last call."""
        before, self._last_roster = self._last_roster, self.members()
        is_changed, self.is_changed = self.is_changed, False
        return is_changed or (before is not self._last_roster and before != self._last_roster)

    def status_of(self, peer: PeerId) -> str:
        """Return the status of a peer as of its last ``update``."""
        return self._status.get(peer, "unknown")

    def with_status(self, status: str) -> frozenset[PeerId]:
        """Return the peers that have a status."""
        if status not in self._with_status:
            found = (peer for peer, current in self._status.items() if current == status)
            self._with_status[status] = frozenset(found)
        return self._with_status[status]

    def update(self, peer: PeerId) -> list[str]:
        """Update the status of a peer, and return the changes to report to the user."""
        self._votes.reset_counts()
        self._update_row(peer)
        old = self.status_of(peer)
        new = self._votes.status_of(peer)
        self._status[peer] = new
        if old == new:
            return []
        self._with_status.pop(old, None)
        self._with_status.pop(new, None)
        self.is_changed |= new == "left"  # it may have been away, and awaited
        changes = []
        if new in {"live", "suspected"} and peer not in self._reported:
            self._reported.add(peer)
            changes.append("joined")
        elif new == "live":
            changes.append("returned")
        if new in {"suspected", "dead", "left"} and peer in self._reported:
            changes.append(new)
        return changes

    def _update_row(self, peer: PeerId) -> None:
        """Add a peer to the roster, move it, or remove it, according to its newest record."""
        record = self._table.get(peer)
        if record is not None and not self._votes.is_member(record):
            record = None
        old_record, old_row = self._row_of.get(peer, (None, None))
        if record is old_record:
            return
        self._is_roster_outdated = True
        if old_row is not None:
            del self._rows[bisect_left(self._rows, _SORT_KEY(old_row), key=_SORT_KEY)]
            del self._row_of[peer]
        if record is not None:
            sort_key = record.joined_round, seeded_hash(self._seed, peer)
            row = sort_key, Member(peer, record.multiaddrs, record.joined_round)
            insort(self._rows, row, key=_SORT_KEY)
            self._row_of[peer] = record, row
