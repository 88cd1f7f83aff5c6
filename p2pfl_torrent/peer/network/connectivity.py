"""Announces a member's new addresses, moves its edges off relays, and closes unused connections."""

from collections.abc import Callable, Collection

import trio

from p2pfl_torrent.core.membership.statements import LEFT
from p2pfl_torrent.core.peers import PeerId, is_hidden, lacks_relay
from p2pfl_torrent.core.user_events import (
    EdgeChanged,
    PeerEvent,
    ReachabilityChanged,
    WarningIssued,
)
from p2pfl_torrent.drivers.exchange_driver import ExchangeDriver
from p2pfl_torrent.drivers.membership_driver import MembershipDriver
from p2pfl_torrent.overlay.connection.dialing import OTHER_KEY
from p2pfl_torrent.overlay.connection_trimmer import ConnectionTrimmer
from p2pfl_torrent.overlay.reach.relay_server import HOP, RelayServer
from p2pfl_torrent.peer.network.path_check import CHECK_INTERVAL, PathCheck
from p2pfl_torrent.peer.node.adapters import HostDialer
from p2pfl_torrent.peer.node.local_peer import LocalPeer
from p2pfl_torrent.peer.node.swarm_discovery import parse_nodes

TRIM_INTERVAL = 5.0  # seconds between two looks for unused connections
UNREACHABLE_AFTER = 5.0  # seconds without a connection to a hidden member before that is reported

NO_RELAY = (
    "neither side can dial the other: name a bootstrap node that relays (network.bootstrap), or "
    "open a port at one of them"
)


class Connectivity:
    """Keeps this peer's record and edges in step with how it can be reached, in one swarm.

    Args:
        dialer: opens the exchange's streams.

    Attributes:
        unreachable: the members that this peer cannot dial and that cannot dial it, for lack of a
            relay.
        paths: stops a new run in which two members have no path.
    """

    def __init__(
        self,
        local: LocalPeer,
        exchange: ExchangeDriver,
        membership: MembershipDriver,
        dialer: HostDialer,
        report: Callable[[PeerEvent], None],
    ) -> None:
        network = local.config.network
        self.unreachable: set[PeerId] = set()
        self._local = local
        self._traversal = local.traversal
        self._exchange = exchange
        self._membership = membership
        self._dialer = dialer
        self._report = report
        self._bootstrap_nodes = parse_nodes(network.bootstrap)
        self._nodes = self._bootstrap_nodes | parse_nodes(network.relay_nodes)
        self._reported = ReachabilityChanged("untested")
        self._missing_since: dict[PeerId, float] = {}
        self._used_relays: set[str] = set()  # those that have relayed for this peer
        self._server: RelayServer | None = None
        self.paths = PathCheck(local.host, local.traversal, exchange, membership)

    async def run(self) -> None:
        """Follow the changes, and relay for the members if this peer may, until cancelled.

        Raises:
            JoinError: as ``PathCheck.check``.
        """
        self._traversal.on_change = self._announce
        self._traversal.introduce_with(self._introduce)
        self._server = self._local.relay_for(self._are_members)
        try:
            self._announce()
            while True:
                await self._local.host.checks.next_check(CHECK_INTERVAL)
                self._move_to_direct_connections()
                self._offer_members_as_relays()
                self._report_unreachable(trio.current_time())
                self.paths.check()
        finally:
            self._traversal.on_change = None
            self._traversal.introduce_with(None)
            self._traversal.offer_members({})
            self._local.host.remove_handler(HOP)

    async def close_unused(self) -> None:
        """Close unused connections to members that are no neighbours, until cancelled."""
        trimmer = ConnectionTrimmer(self._local.host)
        while True:
            await self._local.host.checks.next_check(TRIM_INTERVAL)
            needed = {*self._exchange.neighbours, *self._nodes, *self._traversal.relays}
            if self._server is not None:
                needed |= self._server.served_peers()
            await trimmer.trim(self._exchange.machine.live.keys() - needed)

    def _offer_members_as_relays(self) -> None:
        if self._local.config.network.relay_nodes or not self._traversal.may_use_members:
            return
        machine = self._membership.machine
        present = machine.joining() | {member.peer for member in machine.roster()}
        members = {str(peer): machine.addrs(peer) for peer in present - {self._local.id}}
        self._traversal.offer_members(
            {peer: addrs for peer, addrs in members.items() if addrs and not is_hidden(addrs)}
        )

    def via(self, peer: PeerId) -> str:
        """The address of the relay that carries this peer's stream to a neighbour, if any."""
        relay = self._dialer.relays.get(peer)
        return "" if relay is None else self._address_of(relay)

    def _address_of(self, relay: str) -> str:
        return self._nodes.get(PeerId(relay), (f"/p2p/{relay}",))[0]

    def _announce(self) -> None:
        traversal = self._traversal
        self._membership.moved(traversal.addrs)
        self._used_relays.update(traversal.relays)
        relays = tuple(map(self._address_of, traversal.relays))
        lost = self._describe_lost_relays()
        event = ReachabilityChanged(traversal.status, traversal.verdict.address, relays, lost)
        has_news = event.status in ("open", "hidden") or relays or lost
        # A member that relays leaves with the final model, when nobody needs it any more.
        is_over = not self._used_relays.isdisjoint(self._membership.machine.finished())
        if traversal.has_result and has_news and event != self._reported and not is_over:
            self._reported = event
            self._report(event)
        if traversal.has_result:
            self._warn_of_relays()

    def _describe_lost_relays(self) -> str:
        failures = self._traversal.relay_failures
        return "; ".join(
            why if self._address_of(relay) in why else f"{self._address_of(relay)}: {why}"
            for relay, why in failures.items()
            if relay in self._used_relays
        )

    def _warn_of_relays(self) -> None:
        for relay, why in self._traversal.relay_failures.items():
            if OTHER_KEY in why and relay in self._nodes:
                text = (
                    f"The node {self._address_of(relay)} cannot relay for this peer, since it has "
                    f"another key now: {why.rpartition(': ')[2]}. Members that cannot be dialled "
                    "cannot reach this peer meanwhile. Give the node its old identity.key again, "
                    "or put its new address into every site's configuration and restart the sites."
                )
                self._report(WarningIssued(f"key of relay {relay}", text))
            elif self._local.config.network.relay_nodes:
                text = (
                    f"network.relay_nodes: {self._address_of(relay)} does not relay for this peer: "
                    f"{why}. Members that cannot be dialled cannot reach it until a relay works: "
                    "check that relay, or remove the key to use the bootstrap node."
                )
                self._report(WarningIssued(f"relay {relay}", text))

    async def _introduce(self, relay: str) -> None:
        """Send the members' records to a node or a member: it relays only for those it knows."""
        peer = PeerId(relay)
        if addrs := self._bootstrap_nodes.get(peer) or self._membership.machine.addrs(peer):
            await self._membership.introduce(peer, addrs)

    def _are_members(self, *peers: str) -> bool:
        table = self._membership.machine.member_table
        records = [table.get(PeerId(peer)) for peer in peers]
        return all(
            record and record.status != LEFT and self._local.admission.is_allowed(record.peer)
            for record in records
        )

    def _move_to_direct_connections(self) -> None:
        """End the streams in circuits that have been replaced. Their tasks open new ones."""
        for peer in self._dialer.relays:
            path, edge = self._local.host.path_to(peer), self._exchange.edges.get(peer)
            if path is not None and not path.relay and edge and edge.download is not None:
                edge.download.scope.cancel()

    def _report_unreachable(self, now: float) -> None:
        """Report, once for each outage, the hidden members that this peer needs and lacks."""
        machine = self._membership.machine
        needed = set(self._exchange.neighbours)
        if not any(edge.open for edge in self._exchange.edges.values()):
            needed |= machine.joining() | {member.peer for member in machine.roster()}
        missing = [
            peer
            for peer in sorted(needed - {self._local.id})
            if is_hidden(machine.addrs(peer)) and self._local.host.path_to(peer) is None
        ]
        self._missing_since = {peer: self._missing_since.get(peer, now) for peer in missing}
        for peer, since in self._missing_since.items():
            if now >= since + UNREACHABLE_AFTER:
                self._missing_since[peer] = float("inf")
                self._report(EdgeChanged(peer, "unreachable", self._explain(peer)))
        self.unreachable = {
            peer
            for peer in self.unreachable - machine.left()
            if (lacks_relay(machine.addrs(peer)) or self._traversal.relay_limit)
            and self._local.host.path_to(peer) is None
        }

    def _explain(self, peer: PeerId) -> str:
        if limit := self._traversal.relay_limit:
            self.unreachable.add(peer)
            text = (
                f"The relay {limit}, and this peer has no connection to {peer}. Start the relay "
                "without limits, or let a bootstrap node relay instead of network.relay_nodes."
            )
            self._report(WarningIssued("relay limit", text))
            return f"the relay {limit}"
        if lost := self._describe_lost_relays():
            return f"this peer has lost its relay: {lost}"
        if not lacks_relay(self._membership.machine.addrs(peer)):
            return self._dialer.failures.get(peer) or "neither it nor its relays answer"
        if not lacks_relay(self._traversal.addrs):
            return "it accepts no connections, has no relay, and has not dialled this peer"
        self.unreachable.add(peer)
        return NO_RELAY


def describe_unreachable(members: Collection[PeerId]) -> str:
    """Explain in a sentence why this peer is alone, although these members are there."""
    who = f"{min(members)} is" if len(members) == 1 else f"{len(members)} other members are"
    return f"{who} there, but {NO_RELAY}."
