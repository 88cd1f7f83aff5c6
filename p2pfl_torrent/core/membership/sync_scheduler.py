"""Decides when a peer synchronises its member table with another peer, and with which one.

Usually it picks a neighbour, whose connection is open. Regularly it picks a bootstrap node, so that
new peers find the swarm there, or any peer that has not left, even one declared dead: after a
network partition in which each side declared the other dead, nothing else brings them together.
"""

import random
from collections.abc import Sequence

from p2pfl_torrent.core.membership.failure_detector import FailureDetectorPolicy
from p2pfl_torrent.core.peers import PeerId

JOINING_SYNCS_PER_SECOND = 15  # of all members together, since a bootstrap node gets half of them
MAX_JOINING_INTERVAL = 12.0  # seconds under load; a peer that has missed a record does not begin
SYNCS_PER_CYCLE = 5
ENTRY_POINT_SYNC, ANY_PEER_SYNC = 3, 0  # the positions of these two in a cycle

PeerAddress = tuple[PeerId, tuple[str, ...]]
"""A peer with the multiaddrs at which it can be dialled."""


class SyncScheduler:
    """Schedules the periodic synchronisations of one peer.

    Args:
        entry_points: bootstrap nodes.
        former_members: members known from before a restart. They are contacted in addition, so
            that their number does not delay the contact with a bootstrap node.
    """

    def __init__(
        self,
        policy: FailureDetectorPolicy,
        entry_points: Sequence[PeerAddress],
        rng: random.Random,
        now: float,
        former_members: Sequence[PeerAddress] = (),
    ) -> None:
        self._policy = policy
        self._entry_points = list(entry_points)
        self._former_members = list(former_members)
        if not entry_points:
            self._entry_points, self._former_members = self._former_members, []
        self._rng = rng
        self._next_at = now
        self._num_syncs = 0

    def sync_now(self, now: float) -> None:
        """Make the next synchronisation due now."""
        self._next_at = now

    def due(
        self, now: float, *, started: bool, members: int = 0, health_multiplier: float = 1.0
    ) -> bool:
        """Whether a synchronisation is due. If so, also schedule the next one.

        Args:
            started: whether the first round has begun; synchronisations are rarer from then on.
            members: that this peer knows.
            health_multiplier: of this peer; it lengthens the interval.
        """
        if now < self._next_at:
            return False
        interval = health_multiplier * self._policy.sync_started
        if not started:
            usual = max(self._policy.sync_joining, members / JOINING_SYNCS_PER_SECOND)
            interval = max(usual, min(health_multiplier * usual, MAX_JOINING_INTERVAL))
        # Random intervals, so that the members do not all synchronise at the same time.
        self._next_at = now + interval * self._rng.uniform(0.75, 1.25)
        self._num_syncs += 1
        return True

    def choose(
        self,
        *,
        near: Sequence[PeerId],
        alive: Sequence[PeerId],
        anybody: Sequence[PeerId],
        started: bool,
    ) -> PeerAddress | PeerId | None:
        """Choose the next peer: an entry point with its addresses, or a peer with a known record.

        Args:
            near: neighbours that are alive.
            alive: all peers that are alive.
            anybody: all peers that have not left, even those declared dead.
            started: whether the first round has begun. Before it, at least every second
                synchronisation is with an entry point, since new peers arrive there.
        """
        if self._entry_points and self._is_entry_point_due(started=started):
            return self._rng.choice(self._entry_points)
        if self._num_syncs % SYNCS_PER_CYCLE == ANY_PEER_SYNC and anybody:
            return self._rng.choice(anybody)
        preferred = near or alive or anybody
        if preferred:
            return self._rng.choice(preferred)
        return self._rng.choice(self._entry_points) if self._entry_points else None

    def choose_former_member(self, *, started: bool) -> PeerAddress | None:
        """Choose a former member to contact as well, if it is an entry point's turn."""
        if self._former_members and self._is_entry_point_due(started=started):
            return self._rng.choice(self._former_members)
        return None

    def _is_entry_point_due(self, *, started: bool) -> bool:
        is_due = self._num_syncs % SYNCS_PER_CYCLE == ENTRY_POINT_SYNC
        return is_due or (not started and self._num_syncs % 2 == 1)

    def sample(self, peers: Sequence[PeerId], count: int) -> list[PeerId]:
        """Choose up to ``count`` of the peers at random."""
        return self._rng.sample(peers, min(count, len(peers)))

    def sample_entry_points(self, count: int) -> list[PeerAddress]:
        """Choose up to ``count`` of the entry points at random, and as many former members."""
        return [
            chosen
            for peers in (self._entry_points, self._former_members)
            for chosen in self._rng.sample(peers, min(count, len(peers)))
        ]
