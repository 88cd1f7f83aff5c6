"""Schedules dials to members that do not answer."""

from collections.abc import Callable

from p2pfl_torrent.core.membership.local_health import OVERLOADED
from p2pfl_torrent.core.membership.membership_machine import Membership
from p2pfl_torrent.core.peers import PeerId

CHECK_INTERVAL = 1.0  # seconds between two calls of ``begin_attempt``
RETRY_INTERVAL = 2.0  # seconds from the start of one attempt for a member to that of the next
MAX_ATTEMPTS = 4  # at a time; a member that returns also dials, and one connection is enough

EARLY_INTERVAL = 15.0
"""Seconds between two early attempts for a member. A full link falls silent again and again, and
its dials must stay well below a firewall's usual limit of five in 30 s."""


class ReconnectSchedule:
    """Takes the suspected and dead members in turn, and silent neighbours at once."""

    def __init__(self, machine: Membership, is_banned: Callable[[PeerId], bool]) -> None:
        self._machine, self._is_banned = machine, is_banned
        self._due_at: dict[PeerId, float] = {}
        self._underway: set[PeerId] = set()
        self._early_due_at: dict[PeerId, float] = {}

    @property
    def is_paused(self) -> bool:
        """Whether this peer is overloaded. The silence is then its fault, and dials add load."""
        return self._machine.health_multiplier >= OVERLOADED

    def begin_attempt(self, now: float) -> PeerId | None:
        """Return the member to dial now, if there is one. Call ``end_attempt`` afterwards."""
        if self.is_paused or len(self._underway) >= MAX_ATTEMPTS:
            return None
        machine = self._machine
        suspected = {m.peer for m in machine.roster() if machine.member_table.is_suspected(m.peer)}
        lost = (suspected | machine.dead()) - machine.revoked() - {machine.local}
        # Most suspicions are refuted before the first attempt.
        self._due_at = {peer: self._due_at.get(peer, now + RETRY_INTERVAL) for peer in lost}
        due = [peer for peer in sorted(lost - self._underway) if self._due_at[peer] <= now]
        allowed = (peer for peer in due if not self._is_banned(peer))
        member = min(allowed, key=self._due_at.__getitem__, default=None)
        if member is not None:
            self._due_at[member] = now + RETRY_INTERVAL
            self._underway.add(member)
        return member

    def begin_early_attempt(self, neighbour: PeerId, now: float) -> bool:
        """Begin an attempt for a silent neighbour, if one is allowed; then call ``end_attempt``.

        A firewall may have forgotten its connection. The verdict follows a suspicion so soon that a
        new connection would come too late then.
        """
        if self.is_paused or len(self._underway) >= MAX_ATTEMPTS or neighbour in self._underway:
            return False
        if now < self._early_due_at.get(neighbour, now) or self._is_banned(neighbour):
            return False
        self._early_due_at[neighbour] = now + EARLY_INTERVAL
        self._underway.add(neighbour)
        return True

    def end_attempt(self, member: PeerId) -> None:
        """Record that an attempt has succeeded or failed."""
        self._underway.remove(member)
