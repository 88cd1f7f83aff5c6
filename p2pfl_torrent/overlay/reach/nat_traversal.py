"""Keeps a peer reachable behind NAT and firewalls, and knows the addresses that it should announce.

::

    ReachabilityCheck    finds out whether the peer can be dialled
    RelayReservations    if not, reserves a place at relays
    Circuits             opens and accepts connections through relays
    HolePuncher          replaces those by direct ones where it can
"""

from collections import ChainMap
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial

import trio

from p2pfl_torrent.core.peers import CIRCUIT, PeerId
from p2pfl_torrent.overlay.addresses import (
    Interface,
    endpoint_of,
    local_interfaces,
    with_peer_id,
    without_loopback,
)
from p2pfl_torrent.overlay.bounded_swarm import path_of
from p2pfl_torrent.overlay.connection.dialing import MAX_ADDRESSES, DialError, happy_eyeballs
from p2pfl_torrent.overlay.host import Host
from p2pfl_torrent.overlay.reach.circuits import Circuits
from p2pfl_torrent.overlay.reach.hole_punching import HolePuncher
from p2pfl_torrent.overlay.reach.reachability_check import ReachabilityCheck, Verdict
from p2pfl_torrent.overlay.reach.relay_reservations import RelayReservations

MAX_MEMBER_RELAYS = 8  # members that are asked to relay, beside the configured nodes
START_TIMEOUT = 5.0  # seconds that joining waits for the first result
POLL_INTERVAL = 2.0  # seconds between two looks at this machine's addresses
RECHECK_INTERVAL = 600.0  # seconds between two tests
UNKNOWN_RECHECK_INTERVAL = 60.0  # the same, after a test that no node could answer


class NatTraversal:
    """Tests, reserves and punches in the background. Created by :func:`open_nat_traversal`.

    Attributes:
        on_change: if set, called when ``addrs``, ``verdict`` or ``relays`` may have changed.
        verdict: the result of the last test.
    """

    def __init__(
        self,
        host: Host,
        nodes: Mapping[str, Sequence[str]],
        relays: Mapping[str, Sequence[str]],
        announce: Sequence[str],
        nursery: trio.Nursery,
    ) -> None:
        self.on_change: Callable[[], None] | None = None
        self.verdict = Verdict("untested")
        self._members: dict[str, Sequence[str]] = {}  # those that are asked to relay
        self.circuits = Circuits(host, ChainMap({**nodes, **relays}, self._members), nursery)
        self._host = host
        self._announce = tuple(announce)
        self._forwarded: tuple[str, ...] = ()
        self._nursery = nursery
        self._check = ReachabilityCheck(host, nodes)
        self._reservations = RelayReservations(host, relays or nodes, self._changed)
        self._needs_detour = False
        self._reserving: trio.CancelScope | None = None
        self._puncher = HolePuncher(host, nursery) if host.addrs() else None
        self._has_verdict = False
        self._first_result: trio.Event | None = None

    @property
    def status(self) -> str:
        """As ``Verdict.status``."""
        return self.verdict.status

    @property
    def relays(self) -> tuple[str, ...]:
        """The relays through which this peer can be reached."""
        return self._reservations.relays if self.verdict.needs_relay else ()

    @property
    def relay_limit(self) -> str:
        """As ``RelayReservations.limit``."""
        return self._reservations.limit

    @property
    def relay_failures(self) -> Mapping[str, str]:
        """If this peer needs a relay and has none, why each one has failed."""
        return self._reservations.failures if self.verdict.needs_relay and not self.relays else {}

    @property
    def are_relays_refused(self) -> bool:
        """As ``RelayReservations.are_all_refused``."""
        return self._reservations.are_all_refused

    @property
    def has_result(self) -> bool:
        """Whether the test has a result or a guess, and relays were tried if they are needed."""
        return self._has_verdict and (
            not self.verdict.needs_relay or self._reservations.has_settled
        )

    @property
    def addrs(self) -> tuple[str, ...]:
        """The addresses to announce.

        A hidden peer without a relay announces a circuit address that names none, so that the
        other members know that it is hidden.
        """
        own = f"/p2p/{self._host.peer_id}"
        tested = [self.verdict.address + own] if self.verdict.address else []
        found = [*tested, *self._forwarded, *self._host.addrs()]
        direct = self._announce or without_loopback(found)
        circuits = self._reservations.addrs if self.verdict.needs_relay else ()
        if self.status == "hidden" and not circuits:
            circuits = (CIRCUIT + own,)
        return (*tuple(dict.fromkeys(direct))[: MAX_ADDRESSES - len(circuits)], *circuits)

    def set_forwarded_address(self, address: str) -> None:
        """Announce and test the port that a router forwards, instead of the one before."""
        if f"{self.verdict.address}/p2p/{self._host.peer_id}" in self._forwarded:
            self.verdict = replace(self.verdict, address=address)  # the old one is another's now
        self._forwarded = with_peer_id([address], self._host.peer_id)
        if endpoint := endpoint_of(address):
            self._check.mapped_port = endpoint[1]
        self._changed()

    def set_needs_detour(self, is_needed: bool) -> None:
        """Set whether to reserve at relays for a member whose path to this peer is blocked.

        That changes no announced address: all other members go on dialling this peer directly.
        """
        self._needs_detour = is_needed
        self._update_reservations()

    @property
    def may_use_members(self) -> bool:
        """Whether ``offer_members`` matters: this peer lacks a relay, or has turned to members."""
        reservations = self._reservations
        is_unserved = reservations.has_settled and not reservations.relays
        return bool(self._members) or (self._reserving is not None and is_unserved)

    def introduce_with(self, introduce: Callable[[str], Awaitable[None]] | None) -> None:
        """Set the function that makes this peer known to a relay that has refused a circuit."""
        self.circuits.introduce = introduce

    def offer_members(self, members: Mapping[str, Sequence[str]]) -> None:
        """Set the members that can be dialled, with their addresses. Some are asked to relay."""
        reservations = self._reservations
        for gone in self._members.keys() - members.keys() - set(reservations.relays):
            del self._members[gone]
            reservations.remove(gone)
        for member, addrs in sorted(members.items()):
            has_room = len(self._members) < MAX_MEMBER_RELAYS
            if member in self._members or (has_room and member not in reservations.candidates):
                self._members[member] = addrs
                reservations.add(member, addrs)

    async def can_be_dialled_by(self, peer: str) -> bool:
        """Whether a connected peer can dial this one. Without a verdict, it is asked to try."""
        if self.status in ("open", "hidden"):
            return self.status == "open"
        return await self._check.is_dialled_back(peer)

    async def open_detour(self, peer: str) -> None:
        """Connect to a peer through a relay, beside any direct connection.

        Raises:
            DialError: no relay has carried a circuit to it.
        """
        if not self._reservations.relays:
            raise DialError("no node or member relays")
        # The peer may have chosen other relays than this one has.
        relays = dict.fromkeys((*self._reservations.relays, *self._reservations.candidates))
        connected = [relay for relay in relays if relay != peer and self._host.path_to(relay)]
        failures = await happy_eyeballs(connected, partial(self.circuits.add_circuit, peer))
        if failures is not None:
            raise DialError("; ".join(failures))

    async def wait_for_first_result(self) -> None:
        """Begin to test, with the nodes that are connected by now, and wait for ``has_result``.

        Returns at once if the nodes are in this peer's own network, and after START_TIMEOUT
        seconds at the latest.
        """
        if self._first_result is None:
            self._first_result = trio.Event()
            self._nursery.start_soon(self._run)
        with trio.move_on_after(START_TIMEOUT):
            await self._first_result.wait()

    async def _run(self) -> None:
        interfaces, due = local_interfaces(), trio.current_time()
        while True:
            if trio.current_time() >= due:
                due = trio.current_time() + await self._test()
            await self._host.checks.next_check(POLL_INTERVAL)
            before, interfaces = interfaces, local_interfaces()
            if interfaces != before:
                await self._network_changed(before - interfaces)
                due = trio.current_time()

    async def _test(self) -> float:
        """Test whether this peer can be dialled. Returns the seconds until the next test."""
        verdict = Verdict("untested") if self._announce else await self._check.run(self._guess)
        self._set_verdict(verdict or self.verdict)
        if verdict is None:
            return 0.0
        return UNKNOWN_RECHECK_INTERVAL if verdict.status == "unknown" else RECHECK_INTERVAL

    def _guess(self, verdict: Verdict) -> None:
        if self.status == "untested":  # an earlier result is better than a guess
            self._set_verdict(verdict)

    def _set_verdict(self, verdict: Verdict) -> None:
        self.verdict, self._has_verdict = verdict, True
        self._update_reservations()
        self._changed()

    def _update_reservations(self) -> None:
        is_needed = self.verdict.needs_relay or self._needs_detour
        if is_needed and self._reserving is None:
            self._reserving = trio.CancelScope()
            self._nursery.start_soon(self._reserve, self._reserving)
        elif not is_needed and self._reserving is not None:
            self._reserving.cancel()
            self._reserving = None

    async def _reserve(self, scope: trio.CancelScope) -> None:
        with scope:
            await self._reservations.run()

    async def _network_changed(self, lost: frozenset[Interface]) -> None:
        """Close the connections from addresses that are gone: they would only time out."""
        lost_ips = {str(interface.ip) for interface in lost}
        async with trio.open_nursery() as nursery:
            for conn in self._host.network.get_connections():
                local = path_of(conn).local
                if local is not None and local[0] in lost_ips:
                    nursery.start_soon(self._host.network.close_connection, conn)
        if self._puncher is not None:
            self._puncher.network_changed()
        self._changed()

    def _changed(self) -> None:
        if self._first_result is not None and self.has_result:
            self._first_result.set()
        if self.on_change is not None:
            self.on_change()


@asynccontextmanager
async def open_nat_traversal(
    host: Host,
    nodes: Mapping[PeerId, Sequence[str]],
    relays: Mapping[PeerId, Sequence[str]] | None = None,
    announce: Sequence[str] = (),
) -> AsyncIterator[NatTraversal]:
    """Let a host use circuits while the block runs. ``wait_for_first_result`` starts the rest.

    A host that does not listen accepts circuits, but makes no direct connections out of them.

    Args:
        nodes: the bootstrap nodes with their addresses. They test this peer, and relay for it.
        relays: if there are any, they relay instead.
        announce: addresses that the user has set. They are announced without a test.
    """
    other_nodes, other_relays = (
        {str(peer): addrs for peer, addrs in peers.items() if peer != host.peer_id}
        for peers in (nodes, relays or {})
    )
    failure: BaseException | None = None
    async with trio.open_nursery() as nursery:
        traversal = NatTraversal(host, other_nodes, other_relays, announce, nursery)
        parts = [part for part in (traversal.circuits, traversal._puncher) if part is not None]
        for part in parts:
            part.attach()
        try:
            yield traversal
        except BaseException as error:  # noqa: BLE001 - raised again below
            failure = error
        finally:
            for part in parts:
                part.detach()
            traversal.on_change = None
            nursery.cancel_scope.cancel()
    if failure is not None:  # raised here, since a nursery would wrap it in an exception group
        raise failure
