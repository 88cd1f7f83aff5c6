"""Keeps reservations at relays, so that other peers can reach this one through them."""

import logging
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

import trio
from libp2p.peer.id import ID
from libp2p.relay.circuit_v2.pb import circuit_pb2 as pb

from p2pfl_torrent.core.peers import CIRCUIT
from p2pfl_torrent.overlay.addresses import is_loopback
from p2pfl_torrent.overlay.connection.dialing import DialError, is_dialable
from p2pfl_torrent.overlay.host import Host
from p2pfl_torrent.overlay.libp2p_messages import decode_addresses
from p2pfl_torrent.overlay.reach.circuits import describe_limit, request_from_relay
from p2pfl_torrent.overlay.stream import ProtocolRefused

log = logging.getLogger(__name__)

NUM_RELAYS = 2  # so that one can fail without a pause
MAX_ADDRESSES_PER_RELAY = 3  # in a member's record: as configured, and by IPv4 and IPv6
CONNECT_TIMEOUT = 10.0  # seconds
MIN_RENEWAL, MAX_RENEWAL = 10.0, 1800.0
"""Seconds until a reservation is renewed. The relay names a time by its clock, which may be off."""


@dataclass(frozen=True, slots=True)
class _Reservation:
    addrs: tuple[str, ...]
    limit: str  # as ``describe_limit``


async def limit_of_relay(host: Host, relay: str) -> str:
    """Reserve once at a connected relay, and describe its limit; DialError if it refuses."""
    stream, answer = await request_from_relay(
        host, relay, pb.HopMessage(type=pb.HopMessage.RESERVE)
    )
    await stream.reset()
    return describe_limit(answer.limit)


class RelayReservations:
    """Holds reservations at up to NUM_RELAYS relays.

    Args:
        relays: the candidates with their addresses. Those that answer first are used.
        on_change: called when ``addrs`` or ``has_settled`` may have changed.

    Attributes:
        failures: for each relay whose last attempt failed, the reason.
    """

    def __init__(
        self, host: Host, relays: Mapping[str, Sequence[str]], on_change: Callable[[], None]
    ) -> None:
        self.failures: dict[str, str] = {}
        self._host = host
        self._relays = dict(relays)
        self._nursery: trio.Nursery | None = None  # while ``run`` runs
        self._tasks: dict[str, trio.CancelScope] = {}
        self._on_change = on_change
        self._held: dict[str, _Reservation] = {}
        self._attempting: set[str] = set()
        self._tried: set[str] = set()
        self._refusing: set[str] = set()  # those that have answered that they do not relay
        self._vacancy = trio.lowlevel.ParkingLot()

    @property
    def relays(self) -> tuple[str, ...]:
        """The relays at which this peer has a reservation."""
        return tuple(relay for relay in self._relays if relay in self._held)

    @property
    def addrs(self) -> tuple[str, ...]:
        """This peer's circuit addresses."""
        return tuple(address for relay in self.relays for address in self._held[relay].addrs)

    @property
    def limit(self) -> str:
        """The limit of the relays, as ``describe_limit``; "" if one has none that matters."""
        limits = [held.limit for held in self._held.values()]
        return limits[0] if limits and all(limits) else ""

    @property
    def has_settled(self) -> bool:
        """Whether the first attempts have ended, with a reservation or with no relay left."""
        if self._attempting - self._tried:
            return False
        return bool(self._held) or self._tried.issuperset(self._relays)

    @property
    def are_all_refused(self) -> bool:
        """Whether every candidate has answered that it does not relay. A silent one still may."""
        return self._refusing.issuperset(self._relays)

    @property
    def candidates(self) -> tuple[str, ...]:
        """The relays at which this peer may reserve."""
        return tuple(self._relays)

    def add(self, relay: str, addrs: Sequence[str]) -> None:
        """Add a candidate, or replace its addresses."""
        self._relays[relay] = addrs
        if self._nursery is not None and relay not in self._tasks:
            self._tasks[relay] = trio.CancelScope()
            self._nursery.start_soon(self._keep_while_candidate, relay, self._tasks[relay])

    def remove(self, relay: str) -> None:
        """Remove a candidate, and give up any reservation there."""
        del self._relays[relay]
        self._refusing.discard(relay)
        self.failures.pop(relay, None)
        if (task := self._tasks.pop(relay, None)) is not None:
            task.cancel()

    async def run(self) -> None:
        """Reserve and renew until cancelled."""
        try:
            async with trio.open_nursery() as nursery:
                self._nursery = nursery
                self._tasks = {}
                for relay, addrs in self._relays.items():
                    self.add(relay, addrs)
                await trio.sleep_forever()
        finally:
            if self._nursery is nursery:  # else the next run has begun already
                self._nursery = None
            self._tried.clear()

    async def _keep_while_candidate(self, relay: str, scope: trio.CancelScope) -> None:
        with scope:
            await self._keep(relay)

    async def _keep(self, relay: str) -> None:
        while True:
            while self._num_taken() >= NUM_RELAYS:
                await self._vacancy.park()
            addrs = self._relays.get(relay, ())  # it is gone if this task has just been cancelled
            try:
                await self._host.connect(relay, addrs, CONNECT_TIMEOUT)
                if self._num_taken() >= NUM_RELAYS:
                    continue
                self._attempting.add(relay)
                await self._hold(relay, addrs)
            except DialError as error:
                log.debug("no reservation at %s: %s", relay, error)
                self.failures[relay] = str(error)
                self._refusing.discard(relay)
                if isinstance(error.__cause__, ProtocolRefused):
                    self._refusing.add(relay)
            finally:
                self._held.pop(relay, None)
                self._attempt_ended(relay)
            await self._host.network.backoff.next_turn(relay, addrs)

    def _num_taken(self) -> int:
        """Relays that are being tried or can carry chunks. One limited relay does not count."""
        limited = sum(bool(held.limit) for held in self._held.values())
        return len(self._attempting) + len(self._held) - min(limited, 1)

    def _attempt_ended(self, relay: str) -> None:
        self._attempting.discard(relay)
        self._tried.add(relay)
        self._vacancy.unpark_all()
        self._on_change()

    async def _hold(self, relay: str, known: Sequence[str]) -> None:
        """Reserve, and renew at half time, until the connection to the relay closes."""
        request = pb.HopMessage(type=pb.HopMessage.RESERVE)
        while self._host.network.best_connection(ID.from_base58(relay)):
            stream, answer = await request_from_relay(self._host, relay, request)
            await stream.reset()
            addrs = self._circuit_addrs(relay, known, decode_addresses(answer.reservation.addrs))
            self._held[relay] = _Reservation(addrs, describe_limit(answer.limit))
            self.failures.pop(relay, None)
            self._refusing.discard(relay)
            self._attempt_ended(relay)
            half_time = (answer.reservation.expire - time.time()) / 2
            with trio.move_on_after(min(MAX_RENEWAL, max(MIN_RENEWAL, half_time))):
                await stream.connection.event_closed.wait()

    def _circuit_addrs(
        self, relay: str, known: Sequence[str], offered: Sequence[str]
    ) -> tuple[str, ...]:
        """Combine this peer's id with the relay's known address and those it has offered."""
        first, *others = known
        usable = [one for one in offered if not is_loopback(one) and is_dialable(relay, one)]
        bare = dict.fromkeys(one.partition("/p2p/")[0] for one in (first, *usable, *others))
        ending = f"/p2p/{relay}{CIRCUIT}/p2p/{self._host.peer_id}"
        return tuple(address + ending for address in bare)[:MAX_ADDRESSES_PER_RELAY]
