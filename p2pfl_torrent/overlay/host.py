"""A libp2p host: Noise and yamux over TCP, with limits on what other peers may use.

async with open_host(Identity.load_or_create(path), ["/ip4/0.0.0.0/tcp/4001"]) as host:
    host.set_handler("/flt/echo/1", handler)
    await host.connect(peer_id, addresses, timeout=10)
    stream = await host.open_stream(peer_id, "/flt/echo/1", timeout=10)
"""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING, cast

import trio
from libp2p.abc import INetConn, INetStream, INetwork, INotifee
from libp2p.custom_types import TProtocol
from libp2p.exceptions import BaseLibp2pError
from libp2p.host.basic_host import BasicHost
from libp2p.host.ping import ID as PING
from libp2p.host.ping import PingService
from libp2p.identity.identify.identify import ID as IDENTIFY
from libp2p.network.stream.net_stream import NetStream
from libp2p.peer.id import ID
from libp2p.protocol_muxer.multiselect import DEFAULT_NEGOTIATE_TIMEOUT, Multiselect
from libp2p.tools.anyio_service import background_trio_service
from multiaddr import Multiaddr

from p2pfl_torrent.overlay.access_policy import AccessPolicy, AllowAll
from p2pfl_torrent.overlay.bounded_swarm import DISCONNECT_TIMEOUT, BoundedSwarm, path_of
from p2pfl_torrent.overlay.check_timer import CheckTimer
from p2pfl_torrent.overlay.connection.connector import Connector
from p2pfl_torrent.overlay.connection.dialing import (
    Dialer,
    DialError,
)
from p2pfl_torrent.overlay.connection.listening import HostError, bind_all, expand_wildcard
from p2pfl_torrent.overlay.connection.negotiation import (
    NEGOTIATION_ERRORS,
    BoundedCommunicator,
    select_protocol,
)
from p2pfl_torrent.overlay.connection.socket_bridge import bridge, socket_pair
from p2pfl_torrent.overlay.connection.traffic_meter import TrafficMeter
from p2pfl_torrent.overlay.connection.yamux import YamuxConn
from p2pfl_torrent.overlay.connection_path import ConnectionPath
from p2pfl_torrent.overlay.identify import answer_identify
from p2pfl_torrent.overlay.identity import Identity, is_peer_id
from p2pfl_torrent.overlay.isolation import isolate_library
from p2pfl_torrent.overlay.limits import HostLimits
from p2pfl_torrent.overlay.peer_ids import libp2p_id
from p2pfl_torrent.overlay.stream import ProtocolRefused, Stream, StreamBroken, StreamPipe

if TYPE_CHECKING:
    from libp2p.network.connection.swarm_connection import SwarmConn

__all__ = ["Host", "HostError", "StreamHandler", "open_host"]

log = logging.getLogger(__name__)

StreamHandler = Callable[[Stream], Awaitable[None]]

PeerCallback = Callable[[str], None]


class Host:
    """Connects to other peers, and opens and accepts streams. Created by :func:`open_host`.

    Attributes:
        peer_id: this peer's id.
        limits: how much other peers may use.
        access_policy: which peers may have streams with this host.
        traffic: the bytes of all its connections.
        checks: paces the periodic checks of connections and members.
        network: py-libp2p's network, for the other modules of this package.
        libp2p: py-libp2p's host, likewise.
        connector: dials addresses, likewise.
        on_circuit: called with a connection when one of its streams begins to carry a circuit.
    """

    def __init__(
        self,
        identity: Identity,
        limits: HostLimits,
        access_policy: AccessPolicy,
        traffic: TrafficMeter,
    ) -> None:
        self.peer_id = identity.peer_id
        self.limits = limits
        self.access_policy = access_policy
        self.traffic = traffic
        self.checks = CheckTimer(may_rest=False)
        self.on_circuit: Callable[[YamuxConn], None] = lambda conn: None
        self._public_protocols = Multiselect()
        self.network = BoundedSwarm(identity, limits, traffic)
        self.libp2p = _Libp2pHost(self.network)
        self.network.set_stream_handler(self._serve_stream)
        self._connection_listener = ConnectionListener(self.network)
        self.network.register_notifee(self._connection_listener)
        self.connector = Connector(self.network, self.connect_over)
        self._dialer = Dialer(self.connector.connect)
        self.network.connection_callbacks.append(self._on_connection)
        self.on_disconnect(lambda peer: self.checks.alert())
        self._nursery: trio.Nursery | None = None  # runs its tasks while the host is open

    # Addresses and connected peers

    def addrs(self) -> tuple[str, ...]:
        """The addresses that other peers can dial, ending in ``/p2p/`` and this peer's id.

        Wildcard addresses are replaced by those of this machine.
        """
        bound = [addr for one in self.network.listeners.values() for addr in one.get_addrs()]
        usable = [str(addr) for bound_address in bound for addr in expand_wildcard(bound_address)]
        return tuple(f"{addr}/p2p/{self.peer_id}" for addr in dict.fromkeys(usable))

    def ports(self) -> list[int]:
        """The port of each address on which this host listens, in the order of the addresses."""
        bound = (listener.get_addrs()[0] for listener in self.network.listeners.values())
        return [int(str(address).rpartition("/")[2]) for address in bound]

    def connected_peers(self) -> set[str]:
        """The ids of all peers with an open connection.

        A frozen peer is among them, because its system still answers. Membership detects such
        peers.
        """
        return {
            str(peer) for peer in self.network.connections if self.network.best_connection(peer)
        }

    def path_to(self, peer_id: str) -> ConnectionPath | None:
        """The path that a new stream to a peer would take; None if it is not connected."""
        conn = self.network.best_connection(libp2p_id(peer_id))
        return None if conn is None else path_of(conn)

    def num_received(self, peer_id: str) -> int:
        """A number that grows whenever an open connection to a peer receives something."""
        connections = self.network.open_connections(libp2p_id(peer_id))
        return sum(cast(YamuxConn, conn.muxed_conn).num_received for conn in connections)

    def relay_of(self, peer_id: str) -> str:
        """The relay that would carry a new stream to a peer; empty if there is none."""
        path = self.path_to(peer_id)
        return path.relay if path else ""

    def relays_in_use(self) -> set[str]:
        """The relays that carry connections of this host."""
        return {path_of(conn).relay for conn in self.network.get_connections()} - {""}

    def on_disconnect(self, callback: PeerCallback) -> None:
        """Call ``callback(peer_id)`` some 0.2 s after the last connection to a peer closed."""
        self._connection_listener.disconnect_callbacks.append(callback)

    def set_members(self, is_member: Callable[[str], bool]) -> None:
        """Set which peers count as members. They may use more of this host on long paths.

        A site also counts the relays that connect it to members. A bootstrap node counts the peers
        that have circuits.
        """
        self.network.receive_budget.is_member = is_member

    # Connections

    def allow_redial(self, addrs: Sequence[str]) -> None:
        """End the pause after failed dials of these addresses, because their peer is back."""
        self.network.backoff.skip_pause(addrs)

    async def connect(self, peer_id: str, addrs: Sequence[str], timeout: float) -> None:
        """Connect to a peer at one of its addresses. Returns at once if it is connected already.

        If this call is cancelled or times out, the dial goes on for a while.

        Raises:
            DialError: no address answered within ``timeout`` seconds, or another peer answered.
        """
        if not is_peer_id(peer_id):
            raise DialError(
                f"{peer_id[:80]!r} is not the id of an Ed25519 peer (12D3KooW...), and no other "
                "kind of key is supported"
            )
        if peer_id == self.peer_id:
            raise DialError(f"{peer_id} is this peer itself")
        if self.path_to(peer_id) is None:
            await self._dialer.connect(self._open_nursery(), peer_id, addrs, timeout)

    def _open_nursery(self) -> trio.Nursery:
        if self._nursery is None:
            raise DialError("this host is closed")
        return self._nursery

    def start_soon(self, function: Callable[[], Awaitable[None]]) -> None:
        """Run a task that ends with the host at the latest; nothing if the host is closed."""
        if self._nursery is not None:
            self._nursery.start_soon(function)

    def _on_connection(self, conn: SwarmConn) -> None:
        self.checks.alert()
        if not path_of(conn).is_limited:
            self._dialer.peer_connected(str(conn.muxed_conn.peer_id))

    async def connect_over(
        self, stream: trio.abc.Stream, peer_id: str, path: ConnectionPath | None = None
    ) -> SwarmConn:
        """Open a connection to a peer over a byte stream, which is closed with the connection.

        Args:
            path: where the stream leads; None for a TCP socket that leads to the peer itself.

        Raises:
            DialError: the handshake failed, or another peer answered.
        """
        socket = self._as_socket(stream)
        return await self.connector.connect_socket(socket, libp2p_id(peer_id), path)

    async def accept_over(
        self, stream: trio.abc.Stream, path: ConnectionPath | None = None
    ) -> None:
        """Serve a connection that a peer opens over a byte stream, until it ends. Never raises.

        Args:
            path: where the stream comes from; None for a TCP socket.
        """
        try:
            socket = self._as_socket(stream)
        except DialError:
            await trio.aclose_forcefully(stream)
        else:
            await self.network.handle_socket(socket, path)

    def _as_socket(self, stream: trio.abc.Stream) -> trio.SocketStream:
        if isinstance(stream, trio.SocketStream):
            return stream
        nursery = self._open_nursery()
        try:
            near, far = socket_pair()
        except OSError as error:
            raise DialError(f"no socket can be opened ({error.strerror})") from error
        nursery.start_soon(bridge, stream, near)
        return far

    async def disconnect(self, peer_id: str) -> None:
        """Close every connection to a peer, in at most about two seconds."""
        async with trio.open_nursery() as nursery:
            for conn in self.network.open_connections(libp2p_id(peer_id)):
                nursery.start_soon(self.network.close_connection, conn)

    # Streams

    def set_handler(self, protocol: str, handler: StreamHandler, *, public: bool = False) -> None:
        """Run ``handler(stream)`` for every stream that a peer opens for ``protocol``.

        Args:
            handler: its stream is closed when it returns, and reset when it raises. The exception
                is logged.
            public: accept the protocol also from peers that the access policy does not allow.
        """

        async def serve(net: INetStream) -> None:
            stream = Stream(cast(NetStream, net), protocol)
            try:
                await handler(stream)
            except BaseException:
                with trio.CancelScope(shield=True):
                    await stream.reset()
                raise
            await stream.close()

        self.libp2p.set_stream_handler(TProtocol(protocol), serve)
        if public:
            self._public_protocols.add_handler(TProtocol(protocol), serve)

    def remove_handler(self, protocol: str) -> None:
        """Refuse new streams for ``protocol``. Open ones continue."""
        self.libp2p.remove_stream_handler(TProtocol(protocol))
        self._public_protocols.remove_handler(TProtocol(protocol))

    async def open_stream(
        self,
        peer_id: str,
        protocol: str,
        timeout: float,
        *,
        public: bool = False,
        conn: SwarmConn | None = None,
    ) -> Stream:
        """Open a stream to a peer, which takes one round trip.

        Args:
            public: do not ask the access policy, as for protocols with a public handler.
            conn: the connection to use instead of the best one.

        Raises:
            StreamBroken: the peer is not connected, does not support the protocol, broke off, or
                did not answer within ``timeout`` seconds.
            NotAdmittedError: one side's access policy does not allow the other peer.
        """
        is_public = public or protocol in self._public_protocols.handlers
        if conn is None and peer_id:  # public protocols send so little that any circuit will do
            conn = self.network.best_connection(libp2p_id(peer_id), or_limited=is_public)
        if conn is None:
            raise StreamBroken(f"not connected to {peer_id}")
        try:
            with trio.fail_after(timeout):
                if not is_public:
                    await self.access_policy.authorize(peer_id, protocol)
                net = await conn.new_stream()
                await self.libp2p.negotiate(net, [TProtocol(protocol)])
                return Stream(net, protocol)
        except trio.TooSlowError:
            raise StreamBroken(
                f"{peer_id} did not answer for {protocol} within {timeout:g} s"
            ) from None
        except BaseLibp2pError as error:
            raise StreamBroken(f"{peer_id} broke off the stream for {protocol}") from error

    async def _serve_stream(self, net: INetStream) -> None:
        """Serve one inbound stream. Never raises, since an exception would end the process."""
        remote = net.muxed_conn.peer_id
        is_admitted = self.access_policy.is_allowed(str(remote))
        protocols = self.libp2p.multiselect if is_admitted else self._public_protocols
        try:
            protocol, handler = None, None
            # py-libp2p raises KeyError if the handler is removed while it confirms the protocol.
            with suppress(KeyError):
                protocol, handler = await protocols.negotiate(
                    BoundedCommunicator(StreamPipe(cast(NetStream, net))),
                    int(self.limits.negotiation_timeout),
                )
            if protocol is None or handler is None:
                raise StreamBroken("no protocol")
            net.set_protocol(protocol)
            self.network.count_stream(net)
            if protocol not in self._public_protocols.handlers:
                self.access_policy.stream_accepted(str(remote), protocol)
            await handler(net)
        except NEGOTIATION_ERRORS as error:
            log.debug("no protocol agreed with %s: %s", remote, error)
            await _reset(net)
        except (StreamBroken, BaseLibp2pError) as error:
            log.debug("a stream with %s broke: %s", remote, error)
            await _reset(net)
        except Exception:
            # A bug in a handler, or input that py-libp2p cannot handle. Only this stream ends.
            log.exception("the handler of a stream with %s failed", remote)
            await _reset(net)

    async def _close(self) -> None:
        """Close all connections, telling the peers, within about two seconds."""
        async with trio.open_nursery() as nursery:
            for conn in self.network.get_connections():
                nursery.start_soon(self.network.close_connection, conn)
        with trio.move_on_after(DISCONNECT_TIMEOUT):
            await self.libp2p.close()


@asynccontextmanager
async def open_host(
    identity: Identity,
    listen: Sequence[str],
    limits: HostLimits | None = None,
    access_policy: AccessPolicy | None = None,
    traffic: TrafficMeter | None = None,
) -> AsyncIterator[Host]:
    """Run a host that listens on the multiaddresses ``listen``. Without any, it can only dial.

    Args:
        traffic: the meter of another host, if this one works for the same peer.

    Raises:
        HostError: an address is malformed, not this machine's, or in use.
    """
    isolate_library()
    _silence_library()
    host = Host(
        identity, limits or HostLimits(), access_policy or AllowAll(), traffic or TrafficMeter()
    )
    network = host.network
    bound = await bind_all(listen)
    failure: BaseException | None = None
    async with trio.open_nursery() as nursery:
        host._nursery = nursery
        try:
            async with background_trio_service(network):
                await network.event_background_nursery_created.wait()
                for listener, maddr in bound:
                    network.listeners[str(maddr)] = listener
                    nursery.start_soon(listener.serve, network.handle_socket)
                try:
                    yield host
                except BaseException as error:  # noqa: BLE001 - raised again below
                    failure = error
                finally:
                    with trio.CancelScope(shield=True):
                        await host._close()
        finally:
            host._nursery = None
            nursery.cancel_scope.cancel()
            for listener, _ in bound:
                await listener.close()
            # If this was cancelled, the tasks that would have closed the sockets are gone.
            network.close_sockets()
    if failure is not None:  # raised here, since a nursery would wrap it in an exception group
        raise failure


def _silence_library() -> None:
    """Keep py-libp2p's log messages out of the terminal, which strangers could fill otherwise.

    py-libp2p logs the faults of other peers as errors, and Python prints errors that no handler
    takes. To see them, add a handler to the logger ``libp2p`` or set ``LIBP2P_DEBUG``. Importing
    py-libp2p removes all handlers of this logger, so this must be done later.
    """
    logger = logging.getLogger("libp2p")
    if not logger.handlers:
        logger.addHandler(logging.NullHandler())


class _Libp2pHost(BasicHost):
    """Answers identify and ping, requests neither, and negotiates its streams within limits.

    py-libp2p would open a stream each way on every new connection, to learn addresses and protocols
    that this library does not need. That took two fifths of a connection's cost. It would also
    accept identify/push, and keep up to 1 GiB of the addresses in such messages.
    """

    def __init__(self, network: BoundedSwarm) -> None:
        super().__init__(network, disable_identify_address_discovery=True)
        self._swarm = network
        self.multiselect = Multiselect()  # without py-libp2p's default protocols
        self.set_stream_handler(IDENTIFY, partial(answer_identify, self))
        self.set_stream_handler(PING, _PingService(self).handle_ping)

    def _schedule_identify(self, peer_id: ID, *, reason: str) -> None:
        pass

    async def new_stream(self, peer_id: ID, protocol_ids: Sequence[TProtocol]) -> INetStream:
        """Open a stream for py-libp2p's gossip."""
        net = cast(NetStream, await self._swarm.new_stream(peer_id))
        timeout = self._swarm.connection_config.outbound_stream_protocol_negotiation_timeout
        await self.negotiate(net, protocol_ids, timeout)
        return net

    async def negotiate(
        self,
        net: NetStream,
        protocols: Sequence[TProtocol],
        timeout: float = DEFAULT_NEGOTIATE_TIMEOUT,
    ) -> None:
        """Agree on the protocol of a stream that this side has opened, or else reset the stream.

        Raises:
            ProtocolRefused: the other peer accepts none of the protocols.
            MultiselectCommunicatorError: it broke off, sent something invalid, or took too long.
        """
        try:
            self._swarm.remove_closed_streams(net.muxed_conn.peer_id)
            protocol = await select_protocol(StreamPipe(net), protocols, timeout)
            if protocol is None:
                names = " or ".join(protocols)
                raise ProtocolRefused(f"{net.muxed_conn.peer_id} does not speak {names}")
        except BaseException:
            await _reset(net)
            raise
        net.set_protocol(protocol)
        self._swarm.count_stream(net)


class _PingService(PingService):
    """Answers pings. py-libp2p's class keeps an entry for every peer that has ever sent one."""

    async def handle_ping(self, stream: INetStream) -> None:
        peer_id = stream.muxed_conn.peer_id
        try:
            await super().handle_ping(stream)
        finally:
            if not self._inbound_streams.get(peer_id):
                self._inbound_streams.pop(peer_id, None)


async def _reset(net: INetStream) -> None:
    with trio.CancelScope(shield=True), trio.move_on_after(DISCONNECT_TIMEOUT):
        await net.reset()


class ConnectionListener(INotifee):
    """Reports when the last connection to a peer closes."""

    def __init__(self, network: BoundedSwarm) -> None:
        self._network = network
        self._peers: set[ID] = set()
        self.disconnect_callbacks: list[PeerCallback] = []

    async def connected(self, network: INetwork, conn: INetConn) -> None:
        self._peers.add(conn.muxed_conn.peer_id)

    async def disconnected(self, network: INetwork, conn: INetConn) -> None:
        peer = conn.muxed_conn.peer_id
        if peer in self._peers and not self._network.open_connections(peer):
            self._peers.discard(peer)
            # Else the address book grows with every stranger.
            if peer in self._network.peerstore.peer_ids():
                self._network.peerstore.clear_peerdata(peer)
            for callback in self.disconnect_callbacks:
                try:
                    callback(str(peer))
                except Exception:  # a bug in one callback must not affect the next
                    log.exception("a connection callback failed for %s", peer)

    async def opened_stream(self, network: INetwork, stream: INetStream) -> None:
        pass

    async def closed_stream(self, network: INetwork, stream: INetStream) -> None:
        pass

    async def listen(self, network: INetwork, multiaddr: Multiaddr) -> None:
        pass

    async def listen_close(self, network: INetwork, multiaddr: Multiaddr) -> None:
        pass
