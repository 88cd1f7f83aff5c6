"""Opens and accepts connections through relays, and closes those that are not needed."""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, cast

import trio
from libp2p.peer.id import ID
from libp2p.relay.circuit_v2.pb import circuit_pb2 as pb

from p2pfl_torrent.overlay.bounded_swarm import path_of
from p2pfl_torrent.overlay.connection.dialing import DIAL_TIMEOUT, DialError, parse_circuit_address
from p2pfl_torrent.overlay.connection.socket_bridge import COPY_BYTES
from p2pfl_torrent.overlay.connection.traffic_meter import ByteCount
from p2pfl_torrent.overlay.connection.yamux import YamuxConn
from p2pfl_torrent.overlay.connection_path import ConnectionPath
from p2pfl_torrent.overlay.connection_trimmer import is_in_use
from p2pfl_torrent.overlay.host import Host
from p2pfl_torrent.overlay.identity import peer_id_from_bytes
from p2pfl_torrent.overlay.libp2p_messages import MESSAGE_TIMEOUT, read_message, write_message
from p2pfl_torrent.overlay.reach.relay_server import HOP, STOP, begin_circuit
from p2pfl_torrent.overlay.stream import EndOfStream, Stream, StreamBroken

if TYPE_CHECKING:
    from libp2p.network.connection.swarm_connection import SwarmConn

MIN_USEFUL_BYTES = 16 << 20
"""A circuit that its relay ends after fewer bytes is used only to make a direct connection."""

MIN_UNINTERRUPTED_SECONDS = 600  # the default deadline of an exchange

UPGRADE_TIMEOUT = 15.0  # seconds that a dial over such a circuit waits for the direct connection

UNUSED_TIMEOUT = 5.0
"""Seconds after which a circuit that carries only gossip is closed. A relay has few circuits for
each peer, and they are needed for its neighbours."""

CROSSING_TIMEOUT = 2.0  # seconds to wait for a circuit that the other peer is opening to this one

CHECK_INTERVAL = 0.5  # seconds between two checks of a circuit or a relay

RELAY_SILENCE = 3.0
"""Seconds without an answer to a ping after which a relay's connection is closed, so that its
circuits move to another relay before the members behind them are suspected. It doubles each time,
up to MAX_RELAY_SILENCE, since the relay may only be slow."""

PROVEN_SECONDS = 60.0
"""Seconds of use after which a connection's silence does not double RELAY_SILENCE. Its relay has
been fast enough, so a firewall has probably forgotten the connection."""

MAX_RELAY_SILENCE = 24.0  # seconds up to which RELAY_SILENCE doubles

_REFUSALS: Mapping[int, str] = {
    pb.RESERVATION_REFUSED: "it has no place left",
    pb.RESOURCE_LIMIT_EXCEEDED: "it has no circuit left",
    pb.PERMISSION_DENIED: "it does not know both peers as members of one swarm",
    pb.CONNECTION_FAILED: "the peer does not answer it",
    pb.NO_RESERVATION: "the peer is not connected to it",
}


class RelayRefusedError(DialError):
    """A relay has refused a request, with one of the protocol's codes as ``status``."""

    def __init__(self, status: int) -> None:
        super().__init__(f"the relay refuses: {_REFUSALS.get(status, f'status {status}')}")
        self.status = status


async def request_from_relay(
    host: Host, relay: str, request: pb.HopMessage
) -> tuple[Stream, pb.HopMessage]:
    """Send a request to a connected relay. Returns the stream, still open, and the answer.

    Raises:
        DialError: the relay refused or did not answer.
    """
    if host.relay_of(relay):
        raise DialError("the relay itself is reached only through a relay")
    try:
        stream = await host.open_stream(relay, HOP, MESSAGE_TIMEOUT, public=True)
        try:
            await write_message(stream, request)
            answer = await read_message(stream, pb.HopMessage)
            if answer.status != pb.OK:
                raise RelayRefusedError(answer.status)
        except BaseException:
            await stream.reset()
            raise
    except StreamBroken as error:
        raise DialError(str(error)) from error
    return stream, answer


def is_too_limited(limit: pb.Limit) -> bool:
    """Whether a relay with this limit ends circuits too soon for chunks. 0 means no limit."""
    return 0 < limit.data < MIN_USEFUL_BYTES


def describe_limit(limit: pb.Limit) -> str:
    """Return what a relay's limit means for chunks, as a predicate; "" if it does not matter."""
    lasts = f"{limit.duration:,} s"
    if is_too_limited(limit):
        return (
            f"carries only {limit.data:,} bytes{f' and {lasts}' if limit.duration else ''} for "
            "each connection, which is enough only for hole punching"
        )
    if 0 < limit.duration < MIN_UNINTERRUPTED_SECONDS:
        return f"ends each connection after {lasts}, which interrupts exchanges"
    return ""


class Circuits:
    """Lets a host dial circuit addresses, and accept circuits from the relays that it knows.

    Args:
        relays: the configured relays with their addresses. They are dialled only at these, since
            other peers' addresses for them may not suit this network.
        nursery: runs the tasks that watch circuits and relays.

    Attributes:
        introduce: if set, called with a relay that does not know one of the two peers. The request
            is then repeated.
    """

    def __init__(
        self, host: Host, relays: Mapping[str, Sequence[str]], nursery: trio.Nursery
    ) -> None:
        self.introduce: Callable[[str], Awaitable[None]] | None = None
        self.bytes = ByteCount()
        self._host = host
        self._relays = relays
        self._nursery = nursery
        self._outbound: list[str] = []  # peers to which circuits are being opened
        self._inbound: list[str] = []  # peers whose circuits were accepted, and are not closed
        self._unused_for: dict[SwarmConn, float] = {}  # seconds, for each circuit
        self._watched: set[YamuxConn] = set()  # connections to relays
        self._silences: Counter[str] = Counter()  # how often each configured relay was given up

    def attach(self) -> None:
        """Start to use circuits."""
        self._host.connector.dial_circuit = self._dial
        self._host.network.connection_callbacks.append(self._on_connection)
        self._host.set_handler(STOP, self._accept, public=True)

    def detach(self) -> None:
        """Open and accept no further circuits."""
        self._host.connector.dial_circuit = None
        self._host.network.connection_callbacks.remove(self._on_connection)
        self._host.remove_handler(STOP)

    def peers_behind(self, relay: str) -> Iterator[str]:
        """Yield the peers that are connected to this host through a relay."""
        for conn in self._unused_for:
            if path_of(conn).relay == relay:
                yield str(conn.muxed_conn.peer_id)

    async def _dial(self, peer: str, addresses: Sequence[str]) -> None:
        """Connect to a peer at circuit addresses that all name the same relay."""
        parsed = [parse_circuit_address(peer, address) for address in addresses]
        relay = parsed[0][0]
        try:
            relay_addrs = self._relays.get(relay) or [address for _, address in parsed]
            await self._host.connect(relay, relay_addrs, DIAL_TIMEOUT)
            if peer in self._inbound:  # its handshake is under way
                await trio.sleep(CROSSING_TIMEOUT)
            if self._host.path_to(peer) is None:
                await self._open(relay, peer)
        except DialError as error:
            if isinstance(error, RelayRefusedError) and error.status == pb.CONNECTION_FAILED:
                # It may prefer its own circuit. The dial's callers go on as soon as that is open.
                await trio.sleep(CROSSING_TIMEOUT)
            raise DialError(f"through {relay}: {error}") from error

    async def add_circuit(self, peer: str, relay: str) -> None:
        """Open a circuit through a connected relay, unless the peer has one or is opening one.

        Unlike a dial, this does not rely on a direct connection: that may have fallen silent.

        Raises:
            DialError: the relay or the peer refused, or did not answer.
        """
        connections = self._host.network.open_connections(ID.from_base58(peer))
        if peer not in self._inbound and not any(path_of(conn).relay for conn in connections):
            await self._open(relay, peer)

    async def _open(self, relay: str, peer: str) -> None:
        with _listed(peer, self._outbound):
            stream, answer = await self._request_circuit(relay, peer)
            path = ConnectionPath(relay=relay, is_limited=is_too_limited(answer.limit))
            begin_circuit(self._host, stream)
            conn = await self._host.connect_over(_CircuitStream(stream, self.bytes), peer, path)
        if path.is_limited:
            with trio.move_on_after(UPGRADE_TIMEOUT):
                await cast(YamuxConn, conn.muxed_conn).event_closed.wait()
            if self._host.path_to(peer) is None:
                raise DialError(
                    f"the relay {describe_limit(answer.limit)}, and no direct connection could be "
                    "made"
                )

    async def _request_circuit(self, relay: str, peer: str) -> tuple[Stream, pb.HopMessage]:
        target = pb.PeerId(id=ID.from_base58(peer).to_bytes())
        request = pb.HopMessage(type=pb.HopMessage.CONNECT, peer=target)
        try:
            return await request_from_relay(self._host, relay, request)
        except RelayRefusedError as refusal:
            if refusal.status == pb.PERMISSION_DENIED and self.introduce is not None:
                await self.introduce(relay)
            elif refusal.status != pb.RESOURCE_LIMIT_EXCEEDED or not await self._make_room(relay):
                raise
        return await request_from_relay(self._host, relay, request)

    async def _accept(self, stream: Stream) -> None:
        offer = await read_message(stream, pb.StopMessage)
        source = peer_id_from_bytes(offer.peer.id) or ""
        status = pb.OK
        if stream.remote not in self._relays or stream.path.relay:
            status = pb.PERMISSION_DENIED
        elif offer.type != pb.StopMessage.CONNECT or not source:
            status = pb.MALFORMED_MESSAGE
        elif source in self._outbound and self._host.peer_id < source:
            status = pb.CONNECTION_FAILED  # both dial at once, and one circuit is enough
        answer = pb.StopMessage(type=pb.StopMessage.STATUS, status=status)
        if status != pb.OK:
            await write_message(stream, answer)
            return
        path = ConnectionPath(
            relay=stream.remote, source=source, is_limited=is_too_limited(offer.limit)
        )
        with _listed(source, self._inbound):
            await write_message(stream, answer)
            begin_circuit(self._host, stream)
            await self._host.accept_over(_CircuitStream(stream, self.bytes), path)

    def _on_connection(self, conn: SwarmConn) -> None:
        relay = path_of(conn).relay
        if not relay:
            return
        self._nursery.start_soon(self._close_when_unused, conn)
        for carrier in self._host.network.open_connections(ID.from_base58(relay)):
            muxed = cast(YamuxConn, carrier.muxed_conn)
            if muxed not in self._watched:
                self._watched.add(muxed)
                self._nursery.start_soon(self._close_when_silent, relay, muxed)

    async def _close_when_unused(self, conn: SwarmConn) -> None:
        self._unused_for[conn] = 0.0
        while not conn.is_closed:
            await trio.sleep(CHECK_INTERVAL)
            unused = 0.0 if is_in_use(conn) else self._unused_for[conn] + CHECK_INTERVAL
            self._unused_for[conn] = unused
            if unused >= UNUSED_TIMEOUT:
                await self._host.network.close_connection(conn)
        del self._unused_for[conn]

    async def _make_room(self, relay: str) -> bool:
        """Close the unused circuits through a relay. Returns whether there were any."""
        unused = [
            conn
            for conn, seconds in self._unused_for.items()
            if seconds and path_of(conn).relay == relay and not is_in_use(conn)
        ]
        async with trio.open_nursery() as nursery:
            for conn in unused:
                nursery.start_soon(self._host.network.close_connection, conn)
        return bool(unused)

    async def _close_when_silent(self, relay: str, conn: YamuxConn) -> None:
        """Close the connection to a relay that falls silent while it carries circuits.

        Counts checks instead of time, so that a pause of this process is not taken for silence.
        """
        patience = min(MAX_RELAY_SILENCE, RELAY_SILENCE * 2 ** self._silences[relay])
        proven_at = trio.current_time() + PROVEN_SECONDS
        received = conn.num_received
        silence = 0.0
        while not conn.is_closed and relay in self._host.relays_in_use():
            await trio.sleep(CHECK_INTERVAL)
            silence = silence + CHECK_INTERVAL if conn.num_received == received else 0.0
            received = conn.num_received
            if silence == CHECK_INTERVAL:
                conn.ping()
            elif silence >= patience:
                conn.close_now()
                may_be_slow = trio.current_time() < proven_at
                if may_be_slow and relay in self._relays and patience < MAX_RELAY_SILENCE:
                    self._silences[relay] += 1
        self._watched.remove(conn)


@contextmanager
def _listed(peer: str, peers: list[str]) -> Iterator[None]:
    peers.append(peer)
    try:
        yield
    finally:
        peers.remove(peer)


class _CircuitStream(trio.abc.Stream):
    """The stream to a relay after the circuit was agreed, with trio's interface."""

    def __init__(self, stream: Stream, counter: ByteCount) -> None:
        self._stream = stream
        self._counter = counter

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        try:
            await self._stream.write(data)
        except StreamBroken as error:
            raise trio.BrokenResourceError(str(error)) from error
        self._counter.up += len(data)

    async def wait_send_all_might_not_block(self) -> None:
        await trio.lowlevel.checkpoint()

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        try:
            data = await self._stream.read_some(max_bytes or COPY_BYTES)
        except EndOfStream:
            return b""
        except StreamBroken as error:
            raise trio.BrokenResourceError(str(error)) from error
        self._counter.down += len(data)
        return cast(bytes, data)  # trio allows a bytearray, though its stubs do not

    async def aclose(self) -> None:
        await self._stream.reset()
