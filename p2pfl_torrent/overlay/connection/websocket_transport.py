"""Connections over WebSockets, for networks that let out only TLS or have a proxy.

Every listening port also accepts WebSockets, with or without TLS. They are dialled only at
addresses that end in ``/tls/ws`` or ``/ws``, never as a fallback: what may pass a firewall is the
decision of its owner.
"""

import socket
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from urllib.parse import quote, unquote_to_bytes

import trio
from multiaddr import Multiaddr

from p2pfl_torrent.overlay.addresses import ip_of
from p2pfl_torrent.overlay.connection.dial_backoff import DialBackoff
from p2pfl_torrent.overlay.connection.dialing import DialError, happy_eyeballs, with_port
from p2pfl_torrent.overlay.connection.http_proxy import Proxy, authority, open_tunnel, proxy_for
from p2pfl_torrent.overlay.connection.name_lookup import NameLookup
from p2pfl_torrent.overlay.connection.socket_bridge import (
    CLOSE_TIMEOUT,
    bridge,
    closed_on_error,
    socket_pair,
)
from p2pfl_torrent.overlay.connection.tcp_transport import (
    RESET,
    ExactTcpStream,
    open_tcp_socket,
    plain_reason,
)
from p2pfl_torrent.overlay.connection.tls_contexts import (
    client_context,
    server_context,
)
from p2pfl_torrent.overlay.connection.traffic_meter import ByteCount, CountedStream
from p2pfl_torrent.overlay.connection.websocket import (
    WebSocketError,
    accept_websocket,
    connect_websocket,
)
from p2pfl_torrent.overlay.connection_path import ConnectionPath, Redial

# The first byte of a connection. That of libp2p is 0x13, the length of its first message.
TLS_HANDSHAKE = b"\x16"
HTTP_GET = b"G"

ConnectOver = Callable[[trio.abc.Stream, str, ConnectionPath], Awaitable[object]]


def with_tls(address: str) -> str:
    """Return the address at which a TCP address is reached by a WebSocket in TLS."""
    tcp, separator, peer_id = address.partition("/p2p/")
    return f"{tcp}/tls/ws{separator}{peer_id}"


@dataclass(frozen=True, slots=True)
class WebSocketAddress:
    """Where a WebSocket leads.

    Attributes:
        host: an IP address or a host name.
        server_name: the name that TLS and HTTP ask for.
        path: the path that HTTP asks for.
    """

    host: str
    port: int
    uses_tls: bool
    server_name: str
    path: str = "/"

    @classmethod
    def parse(cls, maddr: Multiaddr) -> WebSocketAddress | None:
        """Read a result of ``parse_peer_address``; None if it is a plain TCP address.

        Raises:
            DialError: a host name is malformed.
        """
        parts = {protocol.name: value for protocol, value in maddr.items()}
        if "ws" not in parts and "wss" not in parts:
            return None
        host = next(iter(parts.values()))
        try:
            host, name = (one.encode("idna").decode() for one in (host, parts.get("sni", host)))
        except UnicodeError as error:
            raise DialError("its host name is malformed") from error
        path = "/" + quote(unquote_to_bytes(parts.get("http-path", "")).lstrip(b"/"))
        return cls(host, int(parts["tcp"]), "tls" in parts or "wss" in parts, name, path)


class WebSocketDialer:
    """Dials WebSocket addresses; those with TLS through the proxy in ``HTTPS_PROXY``, if any.

    Args:
        connect_over: opens a connection to a peer over a stream, as ``Host.connect_over``.
        byte_count: counts the bytes of the TCP connections.
    """

    def __init__(
        self,
        name_lookup: NameLookup,
        connect_over: ConnectOver,
        byte_count: ByteCount,
        backoff: DialBackoff,
    ) -> None:
        self._name_lookup = name_lookup
        self._connect_over = connect_over
        self._backoff = backoff
        self._byte_count = byte_count
        self._configured: set[str] | None = None  # None for all addresses

    def limit_to_configured(self, addresses: Iterable[str]) -> None:
        """Use the proxy and HTTP paths only for these addresses.

        Otherwise other peers could choose the proxy's targets, and what a site's own web servers
        are asked for.
        """
        self._configured = set(map(_without_peer, addresses))

    def is_configured(self, address: str) -> bool:
        """Whether an address may use the proxy and an HTTP path."""
        return self._configured is None or _without_peer(address) in self._configured

    async def dial(
        self, peer_id: str, maddr: Multiaddr, target: WebSocketAddress, *, is_configured: bool
    ) -> None:
        """Connect to a peer at ``maddr``, which ``target`` was read from.

        Args:
            is_configured: whether the user has configured it, or the ``/dnsaddr`` that lists it.

        Raises:
            DialError: it cannot be reached there.
        """
        if target.path != "/" and not is_configured:
            raise DialError("an address with /http-path must be in network.bootstrap")
        proxy = proxy_for(target.host, target.port) if target.uses_tls and is_configured else None
        if proxy is not None:  # it looks the name up, which this network may not allow
            await self._dial_at(peer_id, target, proxy, target.host, target.port)
            return
        ips = [str(ip_of(address)) for address in await self._name_lookup.resolve(maddr)]
        dial_ip = partial(self._dial_at, peer_id, target, None, port=target.port)
        if (failures := await happy_eyeballs(ips, dial_ip)) is not None:
            raise DialError("; ".join(dict.fromkeys(failures)))

    async def _dial_at(
        self, peer_id: str, target: WebSocketAddress, proxy: Proxy | None, host: str, port: int
    ) -> None:
        async def open_websocket() -> trio.abc.Stream:
            stream = await self._open_stream(proxy, host, port)
            async with closed_on_error(stream):
                return await _open_websocket(stream, target, proxy)

        redial = Redial((host, port), open_websocket)
        path = ConnectionPath(None if proxy else (host, port), redial=redial)
        websocket = await open_websocket()
        async with closed_on_error(websocket):
            await self._connect_over(websocket, peer_id, path)

    async def _open_stream(self, proxy: Proxy | None, host: str, port: int) -> trio.abc.Stream:
        """Connect to a host within its back-off, directly or through a proxy; else DialError."""
        try:
            if proxy is not None:
                return await self._backoff.connect(partial(self._open_tunnel, proxy), host, port)
            tcp = await self._backoff.connect(open_tcp_socket, host, port)
        except UnicodeError as error:
            raise DialError("a malformed name") from error
        except OSError as error:
            reason = plain_reason(error)
            if proxy is not None:
                reason = error.strerror or f"through {proxy}, {reason}"
            raise DialError(reason) from error
        return CountedStream(tcp, self._byte_count)

    async def _open_tunnel(self, proxy: Proxy, host: str, port: int) -> trio.abc.Stream:
        try:
            stream = await self._open_stream(None, proxy.host, proxy.port)
        except DialError as error:
            raise DialError(f"{proxy} cannot be reached: {error}") from error
        async with closed_on_error(stream):
            return await _open_proxy(stream, authority(host, port), proxy)


def _without_peer(address: str) -> str:
    return with_port(address.partition("/p2p/")[0])


async def _open_websocket(
    stream: trio.abc.Stream, target: WebSocketAddress, proxy: Proxy | None
) -> trio.abc.Stream:
    try:
        if target.uses_tls:
            stream = _tls_client(stream, client_context(), target.server_name)
        server = authority(target.server_name, target.port)
        return await connect_websocket(stream, server, target.path)
    except (trio.BrokenResourceError, ValueError) as error:
        through = f"through {proxy}, " if proxy else ""
        raise DialError(through + _failure_reason(error)) from error


async def _open_proxy(stream: trio.abc.Stream, target: str, proxy: Proxy) -> trio.abc.Stream:
    try:
        if proxy.uses_tls:  # verified, since it gets the password
            stream = _tls_client(stream, ssl.create_default_context(), proxy.host)
        await open_tunnel(stream, proxy, target)
    except (trio.BrokenResourceError, ValueError) as error:
        if isinstance(cause := error.__cause__, ssl.SSLCertVerificationError):
            why = (
                f"its certificate is not trusted ({cause.verify_message}): name its authority's "
                "certificate in SSL_CERT_FILE"
            )
        elif proxy.uses_tls:
            why = (
                "it does not answer in TLS: write http:// instead of https://, as most proxies need"
            )
        else:
            why = _failure_reason(error)
        raise DialError(f"{proxy} cannot be used, since {why}") from error
    return stream


def _tls_client(stream: trio.abc.Stream, context: ssl.SSLContext, name: str) -> trio.abc.Stream:
    return trio.SSLStream(stream, context, server_hostname=name, https_compatible=True)


def _failure_reason(error: Exception) -> str:
    if isinstance(error, WebSocketError | ValueError):
        return str(error)
    if isinstance(error.__cause__, ssl.SSLError):
        return f"what answers there does not speak TLS ({error.__cause__.reason})"
    return RESET


@asynccontextmanager
async def unwrap_websocket(
    accepted: ExactTcpStream, open_sockets: set[ExactTcpStream], timeout: float
) -> AsyncIterator[ExactTcpStream]:
    """Yield what carries libp2p in an accepted connection: itself, or the WebSocket in it.

    Raises:
        trio.BrokenResourceError, OSError: the connection failed, or is no WebSocket after all.
        trio.TooSlowError: finding that out took more than ``timeout`` seconds.
    """
    with trio.fail_after(timeout):
        websocket = await _accept_if_websocket(accepted) if accepted.path.local else None
    if websocket is None:
        yield accepted
        return
    near, far = socket_pair()
    inner = ExactTcpStream(far, open_sockets, ConnectionPath(remote=accepted.path.remote))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(bridge, websocket, near)
        try:
            yield inner
        finally:
            inner.close_now()  # the bridge sends what is left, and ends
            nursery.cancel_scope.deadline = trio.current_time() + CLOSE_TIMEOUT


async def _accept_if_websocket(accepted: ExactTcpStream) -> trio.abc.Stream | None:
    first_byte = await accepted.stream.socket.recv(1, socket.MSG_PEEK)
    tcp = CountedStream(accepted.stream, accepted.byte_count)
    if first_byte == TLS_HANDSHAKE:
        tls = trio.SSLStream(tcp, server_context(), server_side=True, https_compatible=True)
        return await accept_websocket(tls)
    return await accept_websocket(tcp) if first_byte == HTTP_GET else None
