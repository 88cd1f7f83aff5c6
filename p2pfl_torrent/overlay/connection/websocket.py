"""A byte stream in the binary messages of a WebSocket (RFC 6455), as libp2p uses it."""

from contextlib import suppress
from http import HTTPStatus

import h11
import trio
from wsproto import ConnectionType, WSConnection
from wsproto.events import (
    AcceptConnection,
    BytesMessage,
    CloseConnection,
    Event,
    Ping,
    Pong,
    RejectConnection,
    Request,
)
from wsproto.utilities import ProtocolError

from p2pfl_torrent.overlay.identify import AGENT
from p2pfl_torrent.overlay.limits import EMPTY_FRAME_BURST, EMPTY_FRAME_RATE, TokenBuckets

MAX_HANDSHAKE = 16 << 10
"""Bytes of the HTTP request or response that opens a WebSocket. Web servers allow as much."""

PING_INTERVAL = 25.0  # seconds; nginx ends a connection that is silent for 60, others for 30
READ_BYTES = 64 << 10
NORMAL_CLOSURE = 1000
BAD_REQUEST, FORBIDDEN = 400, 403

# wsproto lets ValueError and h11's errors through for some malformed headers.
_MALFORMED = (ProtocolError, h11.ProtocolError, ValueError)


class WebSocketError(trio.BrokenResourceError):
    """The other side refused the WebSocket, or violated its protocol."""


class WebSocketStream(trio.abc.Stream):
    """An open WebSocket. Created by :func:`connect_websocket` or :func:`accept_websocket`.

    Messages are passed on as they arrive, so their length does not matter.
    """

    def __init__(self, transport: trio.abc.Stream, protocol: WSConnection) -> None:
        self._transport = transport
        self._protocol = protocol
        self._received = bytearray()
        self._has_ended = False
        self._send_lock = trio.Lock()
        self._is_in_frame = False
        self._empty_frames = TokenBuckets(EMPTY_FRAME_RATE, EMPTY_FRAME_BURST)

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        await self._send(BytesMessage(bytes(data)))

    async def wait_send_all_might_not_block(self) -> None:
        async with self._send_lock:
            await self._transport.wait_send_all_might_not_block()

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        await trio.lowlevel.checkpoint_if_cancelled()
        await self._handle_frames()  # some may have come with the handshake
        while not self._received and not self._has_ended:
            self._protocol.receive_data(await self._transport.receive_some(READ_BYTES) or None)
            await self._handle_frames()
        data = bytes(self._received[:max_bytes])
        del self._received[:max_bytes]
        return data

    async def keep_alive(self) -> None:
        """Ping until the WebSocket fails, if this is the client.

        Web servers do not count TCP's probes as traffic. If both sides pinged, both could wait to
        send their answers while neither reads.
        """
        with suppress(trio.BrokenResourceError, trio.ClosedResourceError):
            while self._protocol.client:
                await trio.sleep(PING_INTERVAL)
                await self._send(Ping())

    async def aclose(self) -> None:
        try:
            if not self._is_in_frame:
                with suppress(trio.BrokenResourceError, trio.ClosedResourceError):
                    await self._send(CloseConnection(NORMAL_CLOSURE))
        finally:
            await self._transport.aclose()

    async def _send(self, event: Event) -> None:
        async with self._send_lock:
            try:
                frame = self._protocol.send(event)
            except ProtocolError as error:
                raise WebSocketError("the WebSocket is closed") from error
            self._is_in_frame = True  # remains so if this is cancelled
            await self._transport.send_all(frame)
            self._is_in_frame = False

    async def _handle_frames(self) -> None:
        ping: Ping | None = None
        for event in self._protocol.events():
            if isinstance(event, CloseConnection):  # also after a malformed frame
                self._has_ended = True
                return
            if isinstance(event, BytesMessage) and event.data:
                self._received += event.data
            elif not isinstance(event, BytesMessage | Ping | Pong):
                raise WebSocketError("the other side sent text")
            elif not self._empty_frames.take(None, trio.current_time()):
                raise WebSocketError("the other side sent too many frames without data")
            elif isinstance(event, Ping):
                ping = event
        if ping is not None:  # the standard allows answering only the last one
            await self._send(ping.response())


async def connect_websocket(
    transport: trio.abc.Stream, authority: str, path: str = "/"
) -> WebSocketStream:
    """Open a WebSocket as the client.

    Args:
        authority: the server's name, with its port, for the header ``Host``.

    Raises:
        trio.BrokenResourceError: the server refused, or the transport failed.
    """
    protocol = WSConnection(ConnectionType.CLIENT)
    try:
        agent = (b"User-Agent", AGENT.encode())  # web filters refuse a request without it
        await transport.send_all(protocol.send(Request(authority, path, extra_headers=[agent])))
        answer = await _receive_handshake(transport, protocol)
    except _MALFORMED as error:
        raise WebSocketError("what answers there is no WebSocket server") from error
    if isinstance(answer, RejectConnection):
        raise WebSocketError(
            f"the answer is status {answer.status_code} instead of a WebSocket: "
            f"{_likely_cause(answer.status_code)}"
        )
    return WebSocketStream(transport, protocol)


def _likely_cause(status: int) -> str:
    if status in (BAD_REQUEST, HTTPStatus.UPGRADE_REQUIRED):
        return (
            "the web server there, or a proxy or firewall that inspects TLS, must pass on the "
            "headers Upgrade and Connection"
        )
    if status in (HTTPStatus.UNAUTHORIZED, FORBIDDEN):
        return "the web server there, or a proxy or firewall that inspects TLS, must allow it"
    if status >= HTTPStatus.INTERNAL_SERVER_ERROR:
        return (
            "the web server there cannot reach its node, or a proxy or firewall that inspects TLS "
            "refuses the node's certificate"
        )
    return "if the node has a path of its own on a web server, add /http-path/PATH before /p2p/"


async def accept_websocket(transport: trio.abc.Stream) -> WebSocketStream:
    """Open a WebSocket as the server.

    Browsers are refused: any web page could otherwise reach a peer that listens on loopback or
    behind a firewall. Only they send the header ``Origin``.

    Raises:
        trio.BrokenResourceError: the request was refused, or the transport failed.
    """
    protocol = WSConnection(ConnectionType.SERVER)
    status = BAD_REQUEST
    with suppress(*_MALFORMED):
        request = await _receive_handshake(transport, protocol)
        assert isinstance(request, Request)  # a server gets nothing else
        if not any(name == b"origin" for name, _ in request.extra_headers):
            await transport.send_all(protocol.send(AcceptConnection()))
            return WebSocketStream(transport, protocol)
        status = FORBIDDEN
    await transport.send_all(protocol.send(RejectConnection(status)))
    raise WebSocketError(f"refused a request with status {status}")


async def _receive_handshake(transport: trio.abc.Stream, protocol: WSConnection) -> Event:
    remaining = MAX_HANDSHAKE
    while remaining:
        data = await transport.receive_some(remaining)
        if not data:
            raise WebSocketError("the other side closed the connection")
        remaining -= len(data)
        protocol.receive_data(data)
        for event in protocol.events():
            return event
    raise WebSocketError(f"the other side's HTTP headers exceed {MAX_HANDSHAKE} bytes")
