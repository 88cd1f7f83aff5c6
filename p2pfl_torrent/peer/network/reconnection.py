"""Connects again to the members that do not answer, within seconds of their link's return."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

import trio

from p2pfl_torrent.core.membership.local_health import OVERLOADED
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.drivers.membership_driver import MembershipDriver
from p2pfl_torrent.overlay.connection.dialing import DIAL_TIMEOUT, DialError
from p2pfl_torrent.overlay.host import Host
from p2pfl_torrent.overlay.silent_connections import SilentConnections

CHECK_INTERVAL = 1.0  # seconds; each check begins one attempt at most
RETRY_INTERVAL = 2.0  # seconds from the start of one attempt for a member to that of the next
MAX_ATTEMPTS = 4  # at a time; a member that returns also dials, and one connection is enough


class Reconnection:
    """Dials suspected and dead members in turn, and lets those that answer refute the suspicion.

    Args:
        banned_for: returns the seconds until a peer's ban ends.
    """

    def __init__(
        self, host: Host, membership: MembershipDriver, banned_for: Callable[[PeerId], float]
    ) -> None:
        self._host, self._membership, self._banned_for = host, membership, banned_for
        self._connections = SilentConnections(host)
        self._due_at: dict[PeerId, float] = {}
        self._underway: set[PeerId] = set()

    async def run(self) -> None:
        """Watch the members and their connections until cancelled."""
        machine = self._membership.machine
        async with trio.open_nursery() as nursery:
            while True:
                await trio.sleep(CHECK_INTERVAL)
                if machine.health_multiplier >= OVERLOADED:
                    continue  # the silence is probably this peer's fault, and handshakes add load
                self._connections.check()
                if len(self._underway) < MAX_ATTEMPTS and (member := self._next_member()):
                    self._due_at[member] = trio.current_time() + RETRY_INTERVAL
                    self._underway.add(member)
                    nursery.start_soon(self._reconnect, member)

    def _next_member(self) -> PeerId | None:
        machine, now = self._membership.machine, trio.current_time()
        suspected = {m.peer for m in machine.roster() if machine.member_table.is_suspected(m.peer)}
        lost = (suspected | machine.dead()) - machine.revoked() - {machine.local}
        # Most suspicions are refuted before the first attempt.
        self._due_at = {peer: self._due_at.get(peer, now + RETRY_INTERVAL) for peer in lost}
        due = [peer for peer in sorted(lost - self._underway) if self._due_at[peer] <= now]
        allowed = (peer for peer in due if not self._banned_for(peer))
        return min(allowed, key=self._due_at.__getitem__, default=None)

    async def _reconnect(self, member: PeerId) -> None:
        addrs = self._membership.machine.addrs(member)
        with suppress(DialError), trio.move_on_after(DIAL_TIMEOUT):
            if self._connections.is_silent(member):
                await self._host.connector.dial(member, addrs)
            else:
                await self._host.connect(member, addrs, DIAL_TIMEOUT)
            await self._membership.introduce(member, addrs)
        self._underway.remove(member)
