"""Connects again to the members that do not answer, within seconds of their link's return."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

import trio

from p2pfl_torrent.core.membership.reconnect_schedule import CHECK_INTERVAL, ReconnectSchedule
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.drivers.membership_driver import MembershipDriver
from p2pfl_torrent.overlay.connection.dialing import DIAL_TIMEOUT, DialError
from p2pfl_torrent.overlay.host import Host
from p2pfl_torrent.overlay.silent_connections import SilentConnections


class Reconnection:
    """Dials suspected and dead members in turn, and lets those that answer refute the suspicion.

    Args:
        banned_for: returns the seconds until a peer's ban ends.

    Attributes:
        connections: knows which connections are silent, while ``run`` runs.
    """

    def __init__(
        self, host: Host, membership: MembershipDriver, banned_for: Callable[[PeerId], float]
    ) -> None:
        self._host, self._membership = host, membership
        self.connections = SilentConnections(host)
        self._schedule = ReconnectSchedule(membership.machine, lambda peer: banned_for(peer) > 0)

    async def run(self) -> None:
        """Watch the members and their connections until cancelled."""
        async with trio.open_nursery() as nursery:
            while True:
                await trio.sleep(CHECK_INTERVAL)
                if not self._schedule.is_paused:
                    self.connections.check()
                if member := self._schedule.begin_attempt(trio.current_time()):
                    nursery.start_soon(self._reconnect, member)

    async def _reconnect(self, member: PeerId) -> None:
        addrs = self._membership.machine.addrs(member)
        with suppress(DialError), trio.move_on_after(DIAL_TIMEOUT):
            if self.connections.is_silent(member):
                await self._host.connector.dial(member, addrs)
            else:
                await self._host.connect(member, addrs, DIAL_TIMEOUT)
            await self._membership.introduce(member, addrs)
        self._schedule.end_attempt(member)
