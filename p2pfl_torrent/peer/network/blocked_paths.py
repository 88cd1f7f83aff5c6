"""Notices that the path to a running member is blocked, names that path, and uses a relay for it.

Both ends do this by themselves, so that each has a reservation when the other asks for a circuit.
"""

from contextlib import suppress
from dataclasses import dataclass

import trio

from p2pfl_torrent.core.membership.local_health import OVERLOADED
from p2pfl_torrent.core.membership.statements import LEFT, MemberRecord
from p2pfl_torrent.core.peers import PeerId, is_hidden
from p2pfl_torrent.core.user_events import WarningIssued
from p2pfl_torrent.drivers.exchange_driver import ExchangeDriver
from p2pfl_torrent.drivers.membership_driver import MembershipDriver
from p2pfl_torrent.overlay.connection.dialing import DIAL_TIMEOUT, DialError
from p2pfl_torrent.overlay.idle_connections import SilentConnections
from p2pfl_torrent.peer.node.local_peer import LocalPeer
from p2pfl_torrent.wording import some_of

CHECK_INTERVAL = 1.0  # seconds. Checks are counted, so that a pause of this process adds no time.
RELAY_AFTER = 3  # checks; a member that has only restarted is connected by then
WARN_AFTER = 20  # checks; a member that has died since its last record is no neighbour by then
REPORT_RELAY_AFTER = 5  # checks; a direct dial that was merely slower has succeeded by then
RELAY_RETRY = 1.0  # seconds between two attempts to get a circuit
DIRECT_RETRY = 60.0  # seconds between two attempts to replace that circuit


@dataclass(slots=True)
class _Outage:
    """A neighbour has no direct connection to this peer that works.

    Attributes:
        incarnation: of its record when the outage began. A later record shows that it is running:
            this peer suspects it, and it refutes that through other members.
        blocked_checks: in which it was known to be running, and was not reached at all.
        relayed_checks: in which it was reached through a relay.
        detour: the scope of the task that dials it; None until there is one.
    """

    incarnation: int
    blocked_checks: int = 0
    relayed_checks: int = 0
    detour: trio.CancelScope | None = None


class BlockedPaths:
    """Watches the paths to the neighbours that accept connections. Hidden ones have relays."""

    def __init__(
        self,
        local: LocalPeer,
        exchange: ExchangeDriver,
        membership: MembershipDriver,
        connections: SilentConnections,
    ) -> None:
        self._local = local
        self._host = local.host
        self._traversal = local.traversal
        self._exchange = exchange
        self._membership = membership.machine
        self._connections = connections
        self._outages: dict[PeerId, _Outage] = {}

    async def run(self) -> None:
        """Check all paths again and again, until cancelled."""
        try:
            async with trio.open_nursery() as nursery:
                while True:
                    await self._host.checks.next_check(CHECK_INTERVAL)
                    if self._membership.health_multiplier >= OVERLOADED:
                        continue  # any silence may be this peer's own fault
                    for member in sorted({*self._exchange.neighbours, *self._outages}):
                        self._check(member, nursery)
                    outages = self._outages.values()
                    self._traversal.set_needs_detour(any(each.detour for each in outages))
        finally:
            self._traversal.set_needs_detour(False)

    def _check(self, member: PeerId, nursery: trio.Nursery) -> None:
        record = self._membership.member_table.get(member)
        if record is None or not self._expects_path(record) or self._has_direct_path(member):
            ended = self._outages.pop(member, None)
            if ended is not None and ended.detour is not None:
                ended.detour.cancel()
            return
        self._host.checks.alert()
        outage = self._outages.setdefault(member, _Outage(record.incarnation))
        # The outage is kept, since a member that few reach is declared dead and returns in turn.
        if member not in self._exchange.neighbours:
            return
        if relay := self._host.relay_of(member):
            outage.relayed_checks += 1
            if outage.relayed_checks == REPORT_RELAY_AFTER and not is_hidden(self._traversal.addrs):
                self._warn_of_relay(member, relay)
        elif record.incarnation > outage.incarnation:
            outage.blocked_checks += 1
            if outage.blocked_checks == WARN_AFTER:
                self._warn_of_block(member)
        if outage.detour is None and (relay or outage.blocked_checks >= RELAY_AFTER):
            outage.detour = trio.CancelScope()
            nursery.start_soon(self._keep_detour, member, outage.detour)

    def _expects_path(self, record: MemberRecord) -> bool:
        """Whether this peer should be able to dial a member, and wants to."""
        is_banned = self._exchange.banned_for(PeerId(record.peer)) > 0
        return record.status != LEFT and not is_hidden(record.multiaddrs) and not is_banned

    def _has_direct_path(self, member: PeerId) -> bool:
        allowed_checks = int(self._membership.allowed_silence(member) / CHECK_INTERVAL)
        # The checks may have rested while the silence began.
        if self._membership.silence(member, trio.current_time()) >= allowed_checks + 1:
            return False
        return self._connections.has_direct_path(member, allowed_checks)

    async def _keep_detour(self, member: PeerId, scope: trio.CancelScope) -> None:
        """Keep a circuit to a neighbour open, and try the direct path now and then."""
        with scope:
            # An open member reaches a hidden peer by a circuit, although that peer can dial it.
            is_untried = is_hidden(self._traversal.addrs) and bool(self._host.relay_of(member))
            direct_at = trio.current_time() + (0.0 if is_untried else DIRECT_RETRY)
            while True:
                with suppress(DialError), trio.move_on_after(DIAL_TIMEOUT):
                    if not self._host.relay_of(member):
                        if member in self._exchange.neighbours:
                            await self._traversal.open_detour(member)
                    elif trio.current_time() >= direct_at:
                        direct_at = trio.current_time() + DIRECT_RETRY
                        await self._host.connector.dial(member, self._membership.addrs(member))
                await trio.sleep(RELAY_RETRY)

    def _warn_of_block(self, member: PeerId) -> None:
        effect = "Updates must travel through other members, and a call of sum may stall."
        if self._exchange.machine.mode.has_committees:
            effect = "Rounds can take minutes, and lack updates."
        message = (
            f"This peer cannot reach {member} at {self._addresses(member)}, although that site "
            f"is running. {effect} Have the firewalls between the two sites allow that "
            "connection. Or set network.relay: true at a site that both reach, and restart "
            "only that site."
        )
        self._warn(f"blocked path to {member}", message)

    def _warn_of_relay(self, member: PeerId, relay: str) -> None:
        message = (
            f"This peer cannot reach {member} at {self._addresses(member)}, so {relay} relays "
            "between the two, and must keep running. It cannot read what it carries. To do "
            "without it, have the firewalls between the two sites allow that connection."
        )
        self._warn(f"relayed path to {member}", message)

    def _addresses(self, member: PeerId) -> str:
        addrs = [address.partition("/p2p/")[0] for address in self._membership.addrs(member)]
        return some_of(addrs) if addrs else "any address"

    def _warn(self, topic: str, message: str) -> None:
        self._local.feed.emit(WarningIssued(topic, message), is_urgent=True)
