"""Carries connections between peers that cannot dial each other: libp2p's circuit relay v2.

The two peers run their own Noise session through the circuit, so the relay can neither read nor
change what it carries. See docs/specs/reachability.md.
"""

import time
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from weakref import WeakValueDictionary

import trio
from libp2p.peer.id import ID
from libp2p.relay.circuit_v2.pb import circuit_pb2 as pb

from p2pfl_torrent.overlay.addresses import without_loopback
from p2pfl_torrent.overlay.connection.dialing import is_dialable
from p2pfl_torrent.overlay.connection.large_window import CircuitWindow
from p2pfl_torrent.overlay.connection.yamux_stream import LARGE_WRITE
from p2pfl_torrent.overlay.host import Host
from p2pfl_torrent.overlay.identity import peer_id_from_bytes
from p2pfl_torrent.overlay.libp2p_messages import (
    MESSAGE_TIMEOUT,
    encode_addresses,
    read_message,
    resetting,
    write_message,
)
from p2pfl_torrent.overlay.stream import EndOfStream, Stream, StreamBroken

HOP = "/libp2p/circuit/relay/0.2.0/hop"
STOP = "/libp2p/circuit/relay/0.2.0/stop"

CIRCUIT_WINDOW = CircuitWindow.FIRST_SIZE
"""Bytes that may be sent ahead in each direction of a circuit, until its window grows. All windows,
MAX_WINDOW_GROWTH and MAX_UNACKNOWLEDGED add up to 120 MiB. A buffer that is read at one end and
filled at the other takes up to twice as much memory."""

MAX_RELAYED_MEMBERS = 32
"""Size of a swarm up to which one member connects all pairs. Their windows add up to 0.5 GiB."""

MAX_RELAY_ADDRESSES = 4  # of the relay, in a reservation
MEMBER_CHECK_INTERVAL = 5.0  # seconds between two checks that the peers of a circuit are members

MayConnect = Callable[[str, str], bool]
"""Whether two peers are members of one swarm. For the same peer twice: whether it is a member."""

MIN_QUANTUM, MAX_QUANTUM = 1 << 10, 64 << 10  # bytes
TURN_SECONDS = 0.005  # a turn is short, since a ping waits for one turn of every other sender
SPREADING_RATE = 1_000_000  # bytes per second from which a turn is long enough to be spread
BURST_SECONDS = 0.05  # unused time that is made up for, because sleeping tasks wake late


@dataclass(frozen=True)
class RelayLimits:
    """Limits of a relay.

    Attributes:
        rate: bytes per second that are forwarded in all, shared equally among the senders.
        reservations: peers that can be reached through the relay.
        reservation_seconds: until a reservation must be renewed.
        circuits: in all, including those that are being opened.
        circuits_per_peer: circuits that one peer has requested. Those that others request to it do
            not count, so that they cannot use up its share.
        idle_seconds: without a byte, after which a circuit ends.
    """

    rate: float = 12_500_000
    reservations: int = 256
    reservation_seconds: int = 3600
    circuits: int = 128
    circuits_per_peer: int = 16
    idle_seconds: float = 300.0

    @classmethod
    def for_swarm(cls, members: int) -> RelayLimits:
        """Return the limits of a member that relays: enough for all pairs, up to a size."""
        others = min(members, MAX_RELAYED_MEMBERS) - 1
        return cls(
            circuits=max(cls.circuits, others * (others + 1) // 2),
            circuits_per_peer=max(cls.circuits_per_peer, others),
        )


class RelayServer:
    """Answers requests for reservations and circuits. Created by :func:`serve_relay`.

    Attributes:
        bytes_forwarded: through all circuits so far.
    """

    def __init__(
        self, host: Host, may_connect: MayConnect, limits: RelayLimits, addrs: Sequence[str]
    ) -> None:
        self.bytes_forwarded = 0
        self._host = host
        self._may_connect = may_connect
        self._limits = limits
        self._addrs = [address for address in addrs if is_dialable(host.peer_id, address)]
        self._rate = FairRate(limits.rate)
        self._reserved_until: dict[str, float] = {}
        self._circuits: Counter[str] = Counter()  # by the peer that requested them
        self._ends: Counter[str] = Counter()  # the peers at both ends of the open circuits

    @property
    def num_circuits(self) -> int:
        """The number of circuits, including those that are being opened."""
        return self._circuits.total()

    def served_peers(self) -> set[str]:
        """Return the peers with a reservation or a circuit, which must stay connected."""
        return {*filter(self._is_reserved, self._reserved_until), *self._ends}

    def has_circuit(self, peer: str) -> bool:
        """Whether a peer is at one end of an open circuit."""
        return peer in self._ends

    async def handle(self, stream: Stream) -> None:
        """Answer the request on a stream. If it is for a circuit, return when that ends."""
        request = await read_message(stream, pb.HopMessage)
        if stream.path.relay:
            await _send_status(stream, pb.PERMISSION_DENIED)  # no circuits within circuits
        elif request.type == pb.HopMessage.RESERVE:
            await self._reserve(stream)
        elif request.type != pb.HopMessage.CONNECT:
            await _send_status(stream, pb.UNEXPECTED_MESSAGE)
        elif (target := peer_id_from_bytes(request.peer.id)) is None:
            await _send_status(stream, pb.MALFORMED_MESSAGE)
        elif (refusal := self._refusal(stream.remote, target)) is not None:
            await _send_status(stream, refusal)
        else:
            self._circuits[stream.remote] += 1
            try:
                await self._connect(stream, target)
            finally:
                self._circuits -= Counter([stream.remote])

    async def _reserve(self, stream: Stream) -> None:
        if not self._make_room_for(stream.remote):
            await _send_status(stream, pb.RESERVATION_REFUSED)
            return
        seconds = self._limits.reservation_seconds
        self._reserved_until[stream.remote] = trio.current_time() + seconds
        addrs = without_loopback(self._addrs or self._host.addrs())[:MAX_RELAY_ADDRESSES]
        reservation = pb.Reservation(
            expire=int(time.time()) + seconds, addrs=encode_addresses(addrs)
        )
        await write_message(
            stream, pb.HopMessage(type=pb.HopMessage.STATUS, status=pb.OK, reservation=reservation)
        )

    def _make_room_for(self, peer: str) -> bool:
        """Whether a peer may reserve. If the relay is full, a member displaces a stranger."""
        if peer in self._reserved_until or len(self._reserved_until) < self._limits.reservations:
            return True
        is_member = self._may_connect(peer, peer)
        for other in self._reserved_until:
            if not self._is_reserved(other) or (is_member and not self._may_connect(other, other)):
                del self._reserved_until[other]
                return True
        return False

    def _is_reserved(self, peer: str) -> bool:
        """Whether a peer's reservation is valid. It needs a direct connection, too."""
        if trio.current_time() >= self._reserved_until.get(peer, float("-inf")):
            return False
        path = self._host.path_to(peer)
        return path is not None and not path.relay

    def _refusal(self, source: str, target: str) -> pb.Status.ValueType | None:
        # First, so that a stranger does not learn who has a reservation.
        if source == target or not self._may_connect(source, target):
            return pb.PERMISSION_DENIED
        if not self._is_reserved(target):
            return pb.NO_RESERVATION
        if (
            self.num_circuits >= self._limits.circuits
            or self._circuits[source] >= self._limits.circuits_per_peer
        ):
            return pb.RESOURCE_LIMIT_EXCEEDED
        return None

    async def _connect(self, source: Stream, target_id: str) -> None:
        """Offer the circuit to its target, and forward its bytes until it ends."""
        try:
            target = await self._host.open_stream(target_id, STOP, MESSAGE_TIMEOUT, public=True)
        except StreamBroken:
            await _send_status(source, pb.CONNECTION_FAILED)
            return
        async with resetting(target):
            if not await _is_accepted(target, source.remote):
                await _send_status(source, pb.CONNECTION_FAILED)
                return
            await _send_status(source, pb.OK)
            async with resetting(source), trio.open_nursery() as nursery:
                circuit = trio.CancelScope()
                nursery.start_soon(self._cancel_unless_members, source.remote, target_id, circuit)
                with circuit:
                    async with trio.open_nursery() as directions:
                        directions.start_soon(self._forward, source, target, circuit)
                        directions.start_soon(self._forward, target, source, circuit)
                nursery.cancel_scope.cancel()

    async def _cancel_unless_members(
        self, source: str, target: str, circuit: trio.CancelScope
    ) -> None:
        """End a circuit once one of its peers is revoked or has left, or their swarm has ended."""
        while self._may_connect(source, target):  # noqa: ASYNC110 - expiry has no event
            await trio.sleep(MEMBER_CHECK_INTERVAL)
        circuit.cancel()

    async def _forward(self, source: Stream, sink: Stream, circuit: trio.CancelScope) -> None:
        begin_circuit(self._host, source)
        self._ends[sink.remote] += 1
        try:
            while True:
                circuit.deadline = trio.current_time() + self._limits.idle_seconds
                data = await source.read_some(self._rate.quantum)
                await self._rate.wait_for_turn(source.remote, len(data))
                await sink.write(data)
                self.bytes_forwarded += len(data)
        except EndOfStream:
            await sink.close()
        except StreamBroken:
            circuit.cancel()
        finally:
            self._ends -= Counter([sink.remote])


def begin_circuit(host: Host, stream: Stream) -> None:
    """Prepare a stream between a peer and a relay for the bytes of a circuit, on either side."""
    stream.use_for_circuit()
    host.on_circuit(stream.connection)


async def _send_status(stream: Stream, status: pb.Status.ValueType) -> None:
    await write_message(stream, pb.HopMessage(type=pb.HopMessage.STATUS, status=status))


async def _is_accepted(target: Stream, source_id: str) -> bool:
    source = pb.PeerId(id=ID.from_base58(source_id).to_bytes())
    with suppress(StreamBroken):
        await write_message(target, pb.StopMessage(type=pb.StopMessage.CONNECT, peer=source))
        return (await read_message(target, pb.StopMessage)).status == pb.OK
    return False


def serve_relay(
    host: Host,
    may_connect: MayConnect,
    limits: RelayLimits | None = None,
    addrs: Sequence[str] = (),
) -> RelayServer:
    """Relay from now on, for the peers that the host's access policy allows.

    Args:
        addrs: the relay's addresses, if they are not those on which it listens.
    """
    server = RelayServer(host, may_connect, limits or RelayLimits(), addrs)
    host.set_handler(HOP, server.handle)
    return server


class FairRate:
    """Lets senders take turns. What one does not use goes to the others.

    Args:
        rate: bytes per second, of all senders together.

    Attributes:
        quantum: bytes that a sender should send in one turn, at most.
    """

    def __init__(self, rate: float) -> None:
        self.quantum = int(min(MAX_QUANTUM, max(MIN_QUANTUM, rate * TURN_SECONDS)))
        if rate >= SPREADING_RATE:
            self.quantum = max(self.quantum, LARGE_WRITE)
        self._rate = rate
        self._free_at = float("-inf")
        self._queues: WeakValueDictionary[str, trio.Lock] = WeakValueDictionary()

    async def wait_for_turn(self, sender: str, size: int) -> None:
        """Wait until ``size`` bytes may be sent.

        Only one call of each sender is scheduled at a time, so more circuits gain it nothing.
        """
        queue = self._queues.setdefault(sender, trio.Lock())
        async with queue:
            start = max(self._free_at, trio.current_time() - BURST_SECONDS)
            self._free_at = start + size / self._rate
            if start > trio.current_time():
                await trio.sleep_until(start)
