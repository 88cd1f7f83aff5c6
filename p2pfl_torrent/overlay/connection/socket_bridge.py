"""Turns any byte stream into a socket, so that a connection can run over it.

Our Noise session reads and writes a file descriptor. Given one socket of a pair, it works unchanged
over whatever is copied to and from the other one: a circuit through a relay, or a WebSocket.
"""

import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

import trio

from p2pfl_torrent.overlay.connection.websocket import WebSocketStream
from p2pfl_torrent.system.sockets import keep_from_children

COPY_BYTES = 256 << 10
CLOSE_TIMEOUT = 1.0  # seconds; the other side may be frozen


def socket_pair() -> tuple[trio.SocketStream, trio.SocketStream]:
    """Return two sockets that are connected to each other."""
    near, far = trio.socket.socketpair()
    keep_from_children(near)
    keep_from_children(far)
    return trio.SocketStream(near), trio.SocketStream(far)


@asynccontextmanager
async def closed_on_error(stream: trio.abc.Stream) -> AsyncIterator[None]:
    """Close a stream at once if the block raises an error or is cancelled."""
    try:
        yield
    except BaseException:
        await trio.aclose_forcefully(stream)
        raise


async def bridge(stream: trio.abc.Stream, near: trio.SocketStream) -> None:
    """Copy bytes between a stream and a socket until one of them ends, and then close both."""
    try:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_copy, stream, near, nursery.cancel_scope)
            nursery.start_soon(_copy, near, stream, nursery.cancel_scope)
            if isinstance(stream, WebSocketStream):
                nursery.start_soon(stream.keep_alive)
    finally:
        with suppress(OSError):  # ends the connection even if a forked process shares the socket
            near.socket.shutdown(socket.SHUT_RDWR)
        near.socket.close()
        with trio.CancelScope(shield=True), trio.move_on_after(CLOSE_TIMEOUT):
            await stream.aclose()


async def _copy(source: trio.abc.Stream, sink: trio.abc.Stream, both: trio.CancelScope) -> None:
    with suppress(trio.BrokenResourceError, trio.ClosedResourceError):
        while data := await source.receive_some(COPY_BYTES):
            await sink.send_all(data)
    both.cancel()
