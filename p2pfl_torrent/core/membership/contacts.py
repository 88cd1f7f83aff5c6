"""Chooses the members that a peer probes and synchronises with, and the timeouts for that."""

from collections.abc import Iterable

from p2pfl_torrent.core.membership.failure_detector import (
    FailureDetector,
)
from p2pfl_torrent.core.membership.failure_votes import FailureVotes
from p2pfl_torrent.core.membership.member_table import MemberTable
from p2pfl_torrent.core.membership.membership_effects import (
    MembershipEffect,
    ProbeMember,
    SyncWith,
)
from p2pfl_torrent.core.membership.roster import Roster
from p2pfl_torrent.core.membership.statements import (
    LEFT,
)
from p2pfl_torrent.core.membership.sync_scheduler import SyncScheduler
from p2pfl_torrent.core.peers import PeerId

NUM_DIRECT = 2
"""Members that get important statements directly too, since gossip may run through a dead one."""


class Contacts:
    """Makes the effects for requests to other members.

    Args:
        effects: the list to which they are added.
    """

    def __init__(
        self,
        local: PeerId,
        table: MemberTable,
        roster: Roster,
        votes: FailureVotes,
        detector: FailureDetector,
        scheduler: SyncScheduler,
        effects: list[MembershipEffect],
    ) -> None:
        self.scheduler = scheduler
        self._local = local
        self._table = table
        self._roster = roster
        self._votes = votes
        self._detector = detector
        self._effects = effects

    def probe(self, peer: PeerId) -> None:
        """Probe a peer, unless a probe of it is running, and send it the suspicions against it."""
        if peer in self._table and self._detector.begin_probe(peer):
            suspicions = self._table.suspicion_bytes(peer)
            timeout = self._detector.probe_timeout(peer)
            self._effects.append(ProbeMember(peer, self._table.addrs(peer), timeout, suspicions))

    def send_to_random(self, statements: bytes, exclude: Iterable[PeerId] = ()) -> None:
        """Send statements directly to a few random members; to neighbours if there are enough."""
        excluded = {self._local, *exclude}
        others = [member.peer for member in self._roster.members() if member.peer not in excluded]
        near = self._detector.nearby(others)
        for peer in self.scheduler.sample(near if len(near) > NUM_DIRECT else others, NUM_DIRECT):
            self.sync(peer, statements)

    def sync(self, peer: PeerId, statements: bytes = b"") -> None:
        """Synchronise member tables with a peer, sending it these statements first."""
        timeout = self._detector.peer_timeout(self._detector.policy.sync_timeout, peer)
        self._effects.append(SyncWith(peer, self._table.addrs(peer), timeout, statements))

    def sync_with_random(self, *, started: bool, is_calm: bool) -> None:
        """Synchronise member tables with the peers that the scheduler chooses."""
        anybody = sorted(
            PeerId(record.peer)
            for record in self._table
            if record.status != LEFT and record.peer != self._local
        )
        alive = [peer for peer in anybody if self._votes.is_present(peer)]
        near = self._detector.nearby(alive)
        if is_calm and near:  # nobody is lost, and each other member costs a connection
            anybody = near
        scheduler = self.scheduler
        for chosen in (
            scheduler.choose(near=near, alive=alive, anybody=anybody, started=started),
            scheduler.choose_former_member(started=started),
        ):
            if isinstance(chosen, tuple):
                timeout = self._detector.scaled_timeout(self._detector.policy.sync_timeout)
                self._effects.append(SyncWith(*chosen, timeout))
            elif chosen is not None:
                self.sync(chosen)

    def send_to_entry_points(self, statements: bytes) -> None:
        """Send statements directly to a few bootstrap nodes and former members."""
        timeout = self._detector.scaled_timeout(self._detector.policy.sync_timeout)
        for entry_point in self.scheduler.sample_entry_points(NUM_DIRECT):
            self._effects.append(SyncWith(*entry_point, timeout, statements))
