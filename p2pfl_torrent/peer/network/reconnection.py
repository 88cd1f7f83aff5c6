"""Connects again to the members that do not answer, within seconds of their link's return."""

from collections.abc import Callable
from contextlib import suppress
from functools import partial

import trio

from p2pfl_torrent.core.membership.reconnect_schedule import CHECK_INTERVAL, ReconnectSchedule
from p2pfl_torrent.core.peers import CIRCUIT, PeerId, is_hidden
from p2pfl_torrent.drivers.membership_driver import MembershipDriver
from p2pfl_torrent.overlay.connection.dialing import DIAL_TIMEOUT, DialError
from p2pfl_torrent.overlay.host import Host
from p2pfl_torrent.overlay.idle_connections import SilentConnections
from p2pfl_torrent.overlay.peer_ids import libp2p_id
from p2pfl_torrent.overlay.reach.nat_traversal import NatTraversal

POLL_INTERVAL = 0.1  # seconds between two checks whether a silent neighbour is back

PROVEN_BYTES = 1 << 20
"""Rounds with a countdown keep very slow links full, and these cannot afford further handshakes. So
in such a swarm, a neighbour is dialled before a suspicion only if its edge has carried this many
bytes."""


class Reconnection:
    """Dials silent, suspected and dead members, and lets those that answer refute a suspicion.

    Args:
        banned_for: returns the seconds until a peer's ban ends.
        has_countdown: whether the swarm's rounds have one, see PROVEN_BYTES.
        bytes_exchanged: returns the bytes of weights on the edge to a neighbour, in total.

    Attributes:
        connections: knows which connections are silent, while ``run`` runs.
    """

    def __init__(
        self,
        host: Host,
        traversal: NatTraversal,
        membership: MembershipDriver,
        banned_for: Callable[[PeerId], float],
        *,
        has_countdown: bool,
        bytes_exchanged: Callable[[PeerId], int],
    ) -> None:
        self._host = host
        self._traversal = traversal
        self._membership = membership
        self._has_countdown = has_countdown
        self._bytes_exchanged = bytes_exchanged
        self.connections = SilentConnections(host)
        self._schedule = ReconnectSchedule(membership.machine, lambda peer: banned_for(peer) > 0)

    async def run(self) -> None:
        """Watch the members and their connections until cancelled."""
        checks = self._host.checks
        async with trio.open_nursery() as nursery:
            self._membership.on_unrest = partial(self._handle_unrest, nursery)
            checks.may_rest = True
            try:
                while True:
                    checks.slowdown = self._membership.machine.health_multiplier
                    await checks.next_check(CHECK_INTERVAL)
                    if not self._schedule.is_paused:
                        self.connections.check()
                    if member := self._schedule.begin_attempt(trio.current_time()):
                        nursery.start_soon(self._reconnect, member)
            finally:
                self._membership.on_unrest = lambda: None
                checks.may_rest = False
                checks.slowdown = 1.0

    def _handle_unrest(self, nursery: trio.Nursery) -> None:
        """Wake all checks, and dial the neighbours that have fallen silent."""
        self._host.checks.alert()
        now = trio.current_time()
        for peer in self._membership.machine.silent_neighbours(now):
            if self._may_dial_early(peer) and self._schedule.begin_early_attempt(peer, now):
                nursery.start_soon(self._replace_connection, peer)

    def _may_dial_early(self, neighbour: PeerId) -> bool:
        if self._host.path_to(neighbour) is None:  # it is being dialled already
            return False
        return not self._has_countdown or self._bytes_exchanged(neighbour) >= PROVEN_BYTES

    async def _replace_connection(self, neighbour: PeerId) -> None:
        """Open a new connection to a silent neighbour, unless it answers or is declared dead first.

        On a link that is merely full, the old connection answers before the handshake adds much to
        the queue.
        """
        addrs = self._membership.machine.addrs(neighbour)
        is_replaced = False
        with trio.move_on_after(DIAL_TIMEOUT):
            async with trio.open_nursery() as dials:
                if self._host.relay_of(neighbour):
                    self._membership.expect_circuit(neighbour)  # ``Circuits`` watches the relay
                else:
                    dials.start_soon(self._dial_directly, neighbour)
                    if is_hidden(addrs) and self._traversal.relays:  # they have punched a hole
                        self._membership.expect_circuit(neighbour)
                        dials.start_soon(self._open_circuit, neighbour)
                is_replaced = await self._wait_for_new_connection(neighbour)
                dials.cancel_scope.cancel()
        if is_replaced:
            self._membership.mark_seen(neighbour)
            await self._membership.introduce(neighbour, addrs)
        self._schedule.end_attempt(neighbour)

    async def _wait_for_new_connection(self, neighbour: PeerId) -> bool:
        """Return True once either side has opened one, or False once none is needed."""
        connections = partial(self._host.network.open_connections, libp2p_id(neighbour))
        old = set(connections())
        has_circuit = bool(self._host.relay_of(neighbour))
        while old.issuperset(connections()):
            if has_circuit and not connections():  # its relay was given up, and is dialled only now
                has_circuit = False
                self._membership.expect_circuit(neighbour)
            if neighbour not in self._membership.machine.silent_neighbours(trio.current_time()):
                return False
            await trio.sleep(POLL_INTERVAL)
        return True

    async def _dial_directly(self, neighbour: PeerId) -> None:
        # A dial through a relay would take the silent connection for a success.
        addrs = [one for one in self._membership.machine.addrs(neighbour) if CIRCUIT not in one]
        with suppress(DialError):
            await self._host.connector.dial(neighbour, addrs)

    async def _open_circuit(self, neighbour: PeerId) -> None:
        with suppress(DialError):
            await self._traversal.open_detour(neighbour)

    async def _reconnect(self, member: PeerId) -> None:
        addrs = self._membership.machine.addrs(member)
        with suppress(DialError), trio.move_on_after(DIAL_TIMEOUT):
            if self.connections.is_silent(member):
                await self._host.connector.dial(member, addrs)
            else:
                await self._host.connect(member, addrs, DIAL_TIMEOUT)
            await self._membership.introduce(member, addrs)
        self._schedule.end_attempt(member)
