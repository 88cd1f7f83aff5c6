"""TCP connections for py-libp2p, with its faults in listening and reading corrected."""

import socket as stdlib_socket
from collections.abc import Awaitable, Callable, Container
from dataclasses import replace
from functools import partial

import trio
from libp2p.abc import IListener, IRawConnection
from libp2p.io.exceptions import ConnectionClosedError
from libp2p.io.trio import TrioTCPStream
from libp2p.network.connection.raw_connection import RawConnection
from libp2p.transport.exceptions import OpenConnectionError
from libp2p.transport.tcp.tcp import TCP
from multiaddr import Multiaddr

from p2pfl_torrent.overlay.connection.dial_backoff import DialBackoff
from p2pfl_torrent.overlay.connection.traffic_meter import ByteCount
from p2pfl_torrent.overlay.connection_path import ConnectionPath, Endpoint, Redial
from p2pfl_torrent.system.sockets import (
    error_text,
    keep_from_children,
    limit_segments,
    segment_size,
    set_keep_alive,
)

# Bytes, two Noise messages; during the handshake a peer may announce any length.
MAX_READ = 128 << 10
READ_AHEAD = 256 << 10

RESET = "the other side reset the connection"

KEEPALIVE_IDLE = 25
"""Seconds of silence before TCP probes a connection. Some routers forget one after 30 seconds."""

KEEPALIVE_INTERVAL = 5  # seconds between unanswered probes

UNACKNOWLEDGED_TIMEOUT = 60
"""Seconds after which a connection is closed if its data or probes stay unanswered. Linux would
repeat data for a quarter of an hour, and a hidden peer would not reconnect to its relay so long."""

CONNECT_RETRY = 2.0
"""Seconds between attempts to reach an address that is silent. TCP doubles its own pauses, and
would notice only after up to 16 s that a link is back."""

SMALL_SEGMENT = 1200
"""Bytes in a segment on a path that drops large packets. With its headers, it fits into the 1,280
bytes that every path of IPv6 must carry, and so into the usual tunnels."""


def keep_alive(stream: trio.SocketStream) -> None:
    """Keep a silent TCP connection known to the routers on its way, and notice if it is lost."""
    set_keep_alive(
        stream.socket,
        idle=KEEPALIVE_IDLE,
        interval=KEEPALIVE_INTERVAL,
        timeout=UNACKNOWLEDGED_TIMEOUT,
    )


def _tcp_path(stream: trio.SocketStream) -> ConnectionPath:
    if stream.socket.family not in (stdlib_socket.AF_INET, stdlib_socket.AF_INET6):
        return ConnectionPath()
    try:
        return ConnectionPath(stream.socket.getpeername()[:2], stream.socket.getsockname()[:2])
    except OSError:  # the other side has reset the connection already
        return ConnectionPath()


class ExactTcpStream(TrioTCPStream):
    """A socket whose ``read(n)`` waits for ``n`` bytes (at most ``MAX_READ``) or the end.

    py-libp2p reads a Noise message in at most 101 pieces and then closes the connection. A message
    of 64 KiB would exceed that in TCP segments of less than 650 bytes. Reading ahead also saves a
    system call and a turn of the event loop for each 2-byte length.

    Args:
        path: the way to the other peer, if that is not simply this socket's.
        byte_count: counts the bytes that are read and written, if this is a TCP connection.
    """

    def __init__(
        self,
        stream: trio.SocketStream,
        open_sockets: set[ExactTcpStream],
        path: ConnectionPath | None = None,
        byte_count: ByteCount | None = None,
    ) -> None:
        super().__init__(stream)
        self.path = path or _tcp_path(stream)
        # The bytes of a circuit or a WebSocket are counted at the socket that carries them.
        self.byte_count = byte_count if byte_count and self.path.local else ByteCount()
        keep_alive(stream)
        keep_from_children(stream.socket)
        self._read_ahead = bytearray()
        self._open_sockets = open_sockets
        open_sockets.add(self)

    async def read(self, n: int | None = None) -> bytes:
        maximum = MAX_READ if n is None else min(n, MAX_READ)
        minimum = 1 if n is None else maximum
        async with self.read_lock:
            while len(self._read_ahead) < minimum:
                try:
                    data = await self.stream.receive_some(READ_AHEAD)
                except trio.BrokenResourceError as error:
                    raise ConnectionClosedError(RESET, transport="tcp") from error
                # Closed by this side; py-libp2p expects this to look like the end.
                except trio.ClosedResourceError:
                    data = b""
                if not data:
                    break
                self.byte_count.down += len(data)
                self._read_ahead += data
            taken = bytes(self._read_ahead[:maximum])
            del self._read_ahead[:maximum]
            return taken

    def get_remote_address(self) -> Endpoint | None:
        """The other side's IP address and port. py-libp2p's method returns None for IPv6."""
        return self.path.remote

    def take_buffered(self) -> bytearray:
        """Return the bytes read ahead, for a caller that reads the socket itself from now on."""
        ahead, self._read_ahead = self._read_ahead, bytearray()
        return ahead

    async def close(self) -> None:
        self._open_sockets.discard(self)
        await super().close()

    def close_now(self) -> None:
        """Close the socket without a checkpoint, for use when everything was cancelled."""
        self._open_sockets.discard(self)
        self.stream.socket.close()

    async def write(self, data: bytes) -> None:
        async with self.write_lock:
            try:
                await self.stream.send_all(data)
            except (trio.BrokenResourceError, trio.ClosedResourceError) as error:
                raise ConnectionClosedError("the connection is closed", transport="tcp") from error
            self.byte_count.up += len(data)


class BoundedTcp(TCP):
    """Dials with :class:`ExactTcpStream`. Listening is done by :class:`Listener`.

    Args:
        narrow: the IP addresses to dial with small segments.

    Attributes:
        open_sockets: the sockets of all connections, so that all can be closed with the host.
        backoff: paces the dials to each address.
    """

    def __init__(self, byte_count: ByteCount, narrow: Container[str]) -> None:
        super().__init__()
        self._narrow = narrow
        self.open_sockets: set[ExactTcpStream] = set()
        self.backoff = DialBackoff()
        self._byte_count = byte_count

    def adopt(
        self, socket: trio.SocketStream, path: ConnectionPath | None = None
    ) -> ExactTcpStream:
        """Wrap a socket, so that its bytes are counted and it is closed with the host."""
        return ExactTcpStream(socket, self.open_sockets, path, self._byte_count)

    async def _dial_resolved(
        self, maddr: Multiaddr, source: tuple[str, int] | None = None
    ) -> IRawConnection:
        host = maddr.value_for_protocol("ip6" if "/ip6/" in str(maddr) else "ip4")
        port = maddr.value_for_protocol("tcp")
        if host is None or port is None:
            raise OpenConnectionError(f"{maddr} has no TCP address")
        return await self.dial_endpoint((host, int(port)), is_narrow=host in self._narrow)

    async def dial_endpoint(self, endpoint: Endpoint, *, is_narrow: bool) -> RawConnection:
        """Open a TCP connection, with small segments if its path is narrow."""
        open_socket = partial(open_tcp_socket, is_narrow=is_narrow)
        try:
            stream = await self.backoff.connect(open_socket, *endpoint)
        except OSError as error:
            raise OpenConnectionError(plain_reason(error)) from error
        open_again = _open_narrow_stream if is_narrow else trio.open_tcp_stream
        redial = Redial(endpoint, partial(self.backoff.connect, open_again, *endpoint))
        path = replace(_tcp_path(stream), redial=redial, segment_size=segment_size(stream.socket))
        return RawConnection(self.adopt(stream, path), True)


async def open_tcp_socket(host: str, port: int, *, is_narrow: bool = False) -> trio.SocketStream:
    """Open a TCP connection that is kept alive, and that forked children do not keep open."""
    stream = await _connect(
        partial(_open_narrow_stream if is_narrow else trio.open_tcp_stream, host, port)
    )
    keep_alive(stream)
    keep_from_children(stream.socket)
    return stream


async def _open_narrow_stream(ip: str, port: int) -> trio.SocketStream:
    sock = trio.socket.socket(stdlib_socket.AF_INET6 if ":" in ip else stdlib_socket.AF_INET)
    try:
        limit_segments(sock, SMALL_SEGMENT)
        await sock.connect((ip, port))
        return trio.SocketStream(sock)
    except BaseException:
        sock.close()
        raise


async def _connect(open_stream: Callable[[], Awaitable[trio.SocketStream]]) -> trio.SocketStream:
    """Connect by one patient attempt and, while that gets no answer, by brief further ones."""
    outcome: trio.SocketStream | Exception | None = None

    async def attempt() -> None:
        nonlocal outcome
        try:
            stream = await open_stream()
        except (OSError, ValueError) as error:  # the latter for a malformed name
            outcome = outcome or error
        else:
            if isinstance(outcome, trio.SocketStream):
                outcome.socket.close()
            outcome = stream
        nursery.cancel_scope.cancel()

    async def attempt_again() -> None:
        await trio.sleep(2 * CONNECT_RETRY)  # TCP's own first repeats are quick
        while outcome is None:
            with trio.move_on_after(CONNECT_RETRY):
                await attempt()

    try:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(attempt)
            await attempt_again()
    except BaseException:
        if isinstance(outcome, trio.SocketStream):
            outcome.socket.close()
        raise
    if isinstance(outcome, Exception):
        raise outcome
    assert outcome is not None
    return outcome


def plain_reason(error: OSError) -> str:
    """Return the reasons of a failed dial, which trio keeps in a list behind a general message."""
    causes = getattr(error.__cause__, "exceptions", ()) or (error,)
    return "; ".join(
        error_text(cause.errno) if cause.errno and cause.errno > 0 else cause.strerror or str(cause)
        for cause in causes
        if isinstance(cause, OSError)
    )


class Listener(IListener):
    """The listening sockets of one address.

    Unlike py-libp2p's, they do not set ``SO_REUSEPORT``, with which a second process of the same
    user could silently take half of the connections.
    """

    def __init__(self, sockets: list[trio.SocketListener]) -> None:
        self._sockets = sockets
        for one in sockets:
            keep_from_children(one.socket)
        self._serving = trio.CancelScope()

    @classmethod
    async def bind(cls, host: str, port: int) -> Listener:
        """Listen on an address. Raises ``OSError`` if it cannot be used."""
        return cls(list(await trio.open_tcp_listeners(port, host=host)))

    async def serve(self, handler: Callable[[trio.SocketStream], Awaitable[None]]) -> None:
        """Run ``handler`` for every connection until the listener is closed. It must not raise."""
        with self._serving:
            await trio.serve_listeners(handler, self._sockets)

    async def listen(self, maddr: Multiaddr) -> None:
        raise NotImplementedError("use Listener.bind()")

    def get_addrs(self) -> tuple[Multiaddr, ...]:
        return tuple(_multiaddr(one.socket.getsockname()) for one in self._sockets)

    async def close(self) -> None:
        self._serving.cancel()
        for one in self._sockets:
            one.socket.close()


def _multiaddr(address: tuple[str, int]) -> Multiaddr:
    host, port = address[:2]
    return Multiaddr(f"/ip{6 if ':' in host else 4}/{host}/tcp/{port}")
