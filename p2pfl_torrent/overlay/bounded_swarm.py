"""A libp2p network with limits, so that strangers cannot crash it, exhaust it or make it dial.

py-libp2p's ``Swarm`` has four habits that are turned off here. It counts every inbound connection
it ever had towards its limit, and keeps a task for each. It dials peers from its address book, or
because a stream to them is requested. It closes connections when it considers them too many. An
exception in a stream handler ends the process.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from typing import TYPE_CHECKING, Any, cast

import trio
from libp2p.crypto.ed25519 import create_new_key_pair
from libp2p.network.auto_connector import AutoConnector
from libp2p.network.config import ConnectionConfig, RetryConfig
from libp2p.network.connection.raw_connection import RawConnection
from libp2p.network.exceptions import SwarmException
from libp2p.network.swarm import Swarm
from libp2p.peer.id import ID
from libp2p.peer.peerstore import PeerStore
from libp2p.transport.upgrader import TransportUpgrader

from p2pfl_torrent.overlay.connection.ciphers import noise_transports
from p2pfl_torrent.overlay.connection.negotiation import (
    FURTHER_ID,
    BoundedSelector,
    YamuxNegotiator,
    select_protocol,
)
from p2pfl_torrent.overlay.connection.noise import NoiseSession
from p2pfl_torrent.overlay.connection.packet_size import PacketSizeCheck
from p2pfl_torrent.overlay.connection.receive_budget import ReceiveBudget
from p2pfl_torrent.overlay.connection.socket_bridge import bridge, closed_on_error, socket_pair
from p2pfl_torrent.overlay.connection.tcp_transport import BoundedTcp, ExactTcpStream
from p2pfl_torrent.overlay.connection.traffic_meter import TrafficMeter
from p2pfl_torrent.overlay.connection.websocket_transport import unwrap_websocket
from p2pfl_torrent.overlay.connection.yamux import YamuxConn
from p2pfl_torrent.overlay.connection.yamux_stream import YamuxStream
from p2pfl_torrent.overlay.connection_path import ConnectionPath, Endpoint
from p2pfl_torrent.overlay.identity import Identity
from p2pfl_torrent.overlay.limits import HostLimits, TokenBuckets

if TYPE_CHECKING:
    from libp2p.abc import IMuxedConn, INetConn, INetStream
    from libp2p.network.connection.swarm_connection import SwarmConn
    from libp2p.network.stream.net_stream import NetStream

log = logging.getLogger(__name__)

NO_LIMIT = 10**9  # turns off a limit of py-libp2p; HostLimits replaces them
DISCONNECT_TIMEOUT = 1.0
"""Seconds for telling a peer that its connection closes. It may be frozen and not read this."""


def path_of(conn: INetConn) -> ConnectionPath:
    """Return the way that a connection takes."""
    return cast(YamuxConn, conn.muxed_conn).secured_conn.path


class BoundedSwarm(Swarm):
    """py-libp2p's network, limited by :class:`HostLimits`.

    Attributes:
        accept_further: begins to use an inbound further connection, and returns the event of its
            end. It raises an error to refuse the connection. None refuses all.
        backoff: paces the dials to each address.
        connection_callbacks: called with each new connection. They must not raise.
        packet_sizes: finds the paths that drop large packets.
        receive_budget: limits the memory for what all connections receive.
        traffic: the bytes of all connections.
    """

    def __init__(self, identity: Identity, limits: HostLimits, traffic: TrafficMeter) -> None:
        keys = create_new_key_pair(identity.seed)
        peer_id = ID.from_pubkey(keys.public_key)
        peerstore = PeerStore()
        peerstore.add_key_pair(peer_id, keys)
        noise = noise_transports(keys)
        upgrader = TransportUpgrader(noise, {})
        upgrader.security_multistream._selector = BoundedSelector(noise)
        self.receive_budget = ReceiveBudget()
        self._negotiator = YamuxNegotiator(self._is_stream_allowed, self.receive_budget)
        upgrader.muxer_multistream = self._negotiator
        self.packet_sizes = PacketSizeCheck()
        self._tcp = BoundedTcp(traffic.sockets, self.packet_sizes.narrow)
        super().__init__(
            peer_id,
            peerstore,
            upgrader,
            [self._tcp],
            retry_config=RetryConfig(max_retries=0),
            connection_config=ConnectionConfig(
                max_connections=NO_LIMIT,
                min_connections=0,
                low_watermark=0,
                high_watermark=NO_LIMIT,
                max_connections_per_peer=NO_LIMIT,
                inbound_upgrade_timeout=limits.handshake_timeout,
                outbound_upgrade_timeout=limits.handshake_timeout,
                inbound_stream_protocol_negotiation_timeout=limits.negotiation_timeout,
            ),
        )
        self.auto_connector = _NoAutoConnector(self)
        self.backoff = self._tcp.backoff
        self.limits = limits
        self.traffic = traffic
        self.connection_callbacks: list[Callable[[SwarmConn], None]] = []
        self.accept_further: Callable[[NoiseSession], Awaitable[trio.Event]] | None = None
        self._handshaking = 0
        self._inbound_by_ip: dict[str, int] = {}
        self._accept_rate = TokenBuckets(limits.accepts_per_second, limits.accept_burst)
        self._stream_open_rate = TokenBuckets(limits.stream_opens_per_second, limits.stream_burst)

    # Connections

    def open_connections(self, peer_id: ID) -> list[SwarmConn]:
        """The open connections to a peer, oldest first."""
        found = cast("list[SwarmConn]", self.connections.get(peer_id, []))
        return [conn for conn in found if not conn.is_closed]

    def best_connection(self, peer_id: ID, *, or_limited: bool = False) -> SwarmConn | None:
        """The newest direct connection to a peer, or else the newest circuit.

        Args:
            or_limited: also return a circuit that its relay ends too soon for chunks.
        """
        circuit = None
        for conn in reversed(self.open_connections(peer_id)):
            path = path_of(conn)
            if not path.relay:
                return conn
            if circuit is None and (or_limited or not path.is_limited):
                circuit = conn
        return circuit

    def _best_connection(self, connections: list[INetConn]) -> INetConn:
        """Return the newest of the connections with the most streams, for py-libp2p's own streams.

        py-libp2p breaks a tie by addresses in memory, so a seed would not always repeat its run.
        """
        return max(reversed(connections), key=lambda conn: len(conn.get_streams()))

    def is_full(self) -> bool:
        """Whether the limit of connections is reached."""
        return len(self.get_connections()) + self._handshaking >= self.limits.connections

    def close_sockets(self) -> None:
        """Close all sockets that are still open."""
        for stream in list(self._tcp.open_sockets):
            stream.close_now()

    async def upgrade_socket(
        self, socket: trio.SocketStream, peer_id: ID, path: ConnectionPath | None
    ) -> SwarmConn:
        """Do the handshake as the side that has dialled. If it fails, the socket is closed."""
        stream = self._tcp.adopt(socket, path)
        try:
            return await self.upgrade_outbound_raw_conn(RawConnection(stream, True), peer_id)
        except BaseException:
            stream.close_now()
            raise

    async def dial_narrow(self, endpoint: Endpoint, peer_id: ID) -> SwarmConn:
        """Open a connection with small TCP segments."""
        raw = await self._tcp.dial_endpoint(endpoint, is_narrow=True)
        try:
            return await self.upgrade_outbound_raw_conn(raw, peer_id)
        except BaseException:
            cast(ExactTcpStream, raw.stream).close_now()
            raise

    async def dial_further(self, main: YamuxConn) -> NoiseSession:
        """Dial the address of a main connection again, and do a further connection's handshake."""
        stream = await self._redial(main.secured_conn.path)
        try:
            raw = RawConnection(stream, True)
            session = await self.upgrader.upgrade_security(raw, True, main.peer_id)
            if await select_protocol(session, [FURTHER_ID]) is None:
                raise SwarmException("the other side accepts no further connections")
        except BaseException:
            stream.close_now()
            raise
        return cast(NoiseSession, session)

    async def _redial(self, path: ConnectionPath) -> ExactTcpStream:
        assert path.redial is not None
        opened = await path.redial.open()
        if isinstance(opened, trio.SocketStream):
            return self._tcp.adopt(opened)
        async with closed_on_error(opened):
            near, far = socket_pair()
            self.manager.run_task(bridge, opened, near)
        return self._tcp.adopt(far, path)

    async def handle_socket(
        self, socket: trio.SocketStream, path: ConnectionPath | None = None
    ) -> None:
        """Handle one accepted socket until it closes. Never raises."""
        stream = self._tcp.adopt(socket, path)
        ip = stream.path.origin
        if not self._is_address_allowed(ip):
            log.debug("refused a connection from %s", ip)
            await stream.close()
            return
        self._inbound_by_ip[ip] = self._inbound_by_ip.get(ip, 0) + 1
        try:
            await self._serve_connection(stream)
        except Exception:
            # py-libp2p has no common error class for what a stranger's bytes can cause. Whatever it
            # raises, only this socket is closed.
            log.debug("dropped a connection from %s", ip, exc_info=True)
        finally:
            remaining = self._inbound_by_ip.pop(ip) - 1
            if remaining:
                self._inbound_by_ip[ip] = remaining
            with trio.CancelScope(shield=True):
                await stream.close()

    async def _serve_connection(self, stream: ExactTcpStream) -> None:
        """Do the handshakes as the side that was dialled, and wait until the connection closes."""
        unwrapping = unwrap_websocket(stream, self._tcp.open_sockets, self.limits.handshake_timeout)
        async with AsyncExitStack() as stack:
            self._handshaking += 1
            try:
                raw = RawConnection(await stack.enter_async_context(unwrapping), False)
                closed = await self._upgrade_inbound(raw)
            finally:
                self._handshaking -= 1
            await closed.wait()

    async def _upgrade_inbound(self, raw: RawConnection) -> trio.Event:
        """Begin to use an inbound connection, and return the event of its end."""
        with trio.fail_after(self.limits.handshake_timeout):
            session = await self.upgrader.upgrade_security(raw, False)
            muxed = await self._negotiator.accept_conn(session)
            if muxed is None:
                if self.accept_further is None:
                    raise SwarmException("this host accepts no further connections")
                return await self.accept_further(cast(NoiseSession, session))
        await self.add_conn(muxed, direction="inbound")
        return cast(YamuxConn, muxed).event_closed

    def _is_address_allowed(self, ip: str) -> bool:
        return (
            not self.is_full()
            and self._inbound_by_ip.get(ip, 0) < self.limits.connections_per_ip
            and self._accept_rate.take(ip, trio.current_time())
        )

    async def add_conn(self, muxed_conn: IMuxedConn, direction: str = "unknown") -> SwarmConn:
        peer_id = muxed_conn.peer_id
        if peer_id == self.self_id:
            await muxed_conn.close()
            raise SwarmException("this is the peer's own address")
        conn = await super().add_conn(muxed_conn, direction)
        for oldest in self.open_connections(peer_id)[: -self.limits.connections_per_peer]:
            self.manager.run_task(self.close_connection, oldest)
        for callback in self.connection_callbacks:
            callback(conn)
        return conn

    async def close_connection(self, conn: INetConn) -> None:
        """Close one connection. A peer that does not respond is not waited for."""
        with trio.move_on_after(DISCONNECT_TIMEOUT) as grace:
            await conn.close()
        if grace.cancelled_caught:
            await cast(YamuxConn, conn.muxed_conn).abort()
            with trio.move_on_after(DISCONNECT_TIMEOUT):  # a second ``conn.close()`` would not wait
                await cast(YamuxConn, conn.muxed_conn).event_closed.wait()

    # Streams

    def count_stream(self, stream: INetStream) -> None:
        """Count a stream's data for the protocol that has just been agreed on."""
        muxed = cast(YamuxStream, cast("NetStream", stream).muxed_stream)
        muxed.count_in(self.traffic.protocols[str(stream.get_protocol())])

    def remove_closed_streams(self, peer_id: ID) -> None:
        """Remove the streams with a peer that are closed in both directions.

        py-libp2p keeps a stream that only the other side has reset, with its unread data, until the
        connection closes. The receive budget no longer counts that data.
        """
        for conn in self.open_connections(peer_id):
            for stream in conn.get_streams():
                if cast(YamuxStream, stream.muxed_stream).closed:
                    conn.remove_stream(stream)

    def _is_stream_allowed(self, peer_id: ID) -> bool:
        open_now = sum(
            cast(YamuxConn, conn.muxed_conn).num_inbound_streams()
            for conn in self.open_connections(peer_id)
        )
        return open_now <= self.limits.streams_per_peer and self._stream_open_rate.take(
            peer_id, trio.current_time()
        )

    # Automatic behaviour of py-libp2p that is turned off

    async def _notify(self, method: str, *args: Any) -> None:
        """Report connections to the listeners, but not streams, which none of them needs.

        py-libp2p would start a task for each listener and event.
        """
        if method not in ("opened_stream", "closed_stream"):
            await super()._notify(method, *args)

    async def dial_peer(self, peer_id: ID) -> list[INetConn]:
        """Refuse to dial. Only the overlay decides which peers are dialled."""
        raise SwarmException(f"not connected to {peer_id}")

    def _schedule_auto_connect(self) -> None:
        pass

    def _schedule_prune(self) -> None:
        pass


class _NoAutoConnector(AutoConnector):
    """Never starts. py-libp2p's class dials peers from its address book."""

    async def start(self) -> None:
        pass

    def record_disconnect(self, peer_id: ID) -> None:
        """Do nothing. py-libp2p's entries expire only while the class runs."""
