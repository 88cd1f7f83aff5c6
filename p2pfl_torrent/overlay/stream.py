"""A stream to another peer, with timeouts and a common error class."""

from __future__ import annotations

import math
from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, NoReturn, cast

import trio
from libp2p.exceptions import BaseLibp2pError
from libp2p.network.stream.exceptions import StreamError
from libp2p.stream_muxer.exceptions import MuxedStreamEOF, MuxedStreamError

from p2pfl_torrent.core.errors import P2PFLError
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.drivers.interfaces import EdgeClosedError
from p2pfl_torrent.overlay.connection.receive_buffer import BodySizeFunction
from p2pfl_torrent.overlay.connection.yamux_stream import Spreader, YamuxStream
from p2pfl_torrent.overlay.limits import STALL_TIMEOUT

if TYPE_CHECKING:
    from libp2p.network.stream.net_stream import NetStream

    from p2pfl_torrent.overlay.connection.yamux import YamuxConn
    from p2pfl_torrent.overlay.connection_path import ConnectionPath

CLOSE_TIMEOUT = 5.0
LIBP2P_ERRORS = (
    BaseLibp2pError,
    OSError,
    trio.BrokenResourceError,
    trio.ClosedResourceError,
)


class StreamBroken(P2PFLError, EdgeClosedError):
    """The stream can no longer be used. The text says why."""


class StreamTimeout(StreamBroken):
    """The other side sent or read too little within the timeout.

    After a read, the stream can still be used and no data is lost. After a write, it is closed,
    because part of the message may have been sent.
    """


class ProtocolRefused(StreamBroken):
    """The other peer has answered that it does not offer the protocol."""


class EndOfStream(StreamBroken):
    """The other side closed the stream normally, before the first requested byte."""


class Stream:
    """Sends bytes to one peer and receives bytes from it, in order.

    One task may read while another writes. A second reader or writer gets
    ``trio.BusyResourceError``.

    Attributes:
        remote: the other peer's id, which its handshake has proven.
        protocol: the protocol spoken on the stream.
    """

    __slots__ = (
        "_broken",
        "_closed",
        "_muxed",
        "_net",
        "_reading",
        "_writing",
        "protocol",
        "remote",
    )

    def __init__(self, net: NetStream, protocol: str) -> None:
        self._net = net
        self._muxed = cast(YamuxStream, net.muxed_stream)
        self.remote = PeerId(str(self._muxed.conn.peer_id))
        self.protocol = protocol
        self._broken: str | None = None
        self._closed = False
        self._reading = False
        self._writing = False

    def __repr__(self) -> str:
        return f"<Stream {self.protocol} with {self.remote}>"

    @property
    def connection(self) -> YamuxConn:
        """The connection that carries the stream."""
        return cast("YamuxConn", self._muxed.conn)

    @property
    def path(self) -> ConnectionPath:
        """The way that the stream's connection takes."""
        return self._muxed.conn.secured_conn.path

    def use_for_circuit(self) -> None:
        """As ``YamuxStream.use_for_circuit``."""
        self._muxed.use_for_circuit()

    def set_spreader(self, spreader: Spreader) -> None:
        """Let what is written from now on take further connections."""
        self._muxed.spreader = spreader

    async def read_some(self, limit: int) -> bytearray:
        """Return up to ``limit`` bytes, and wait for the first.

        Raises:
            EndOfStream: the other side closed the stream normally.
            StreamBroken: the stream or its connection broke.
        """
        self._check_usable("read")
        self._reading = True
        try:
            return await self._muxed.receive_buffer.read_some(limit)
        except LIBP2P_ERRORS as error:
            self._raise_stream_error("read", error)
        finally:
            self._reading = False

    async def read_exactly(self, count: int, timeout: float | None = None) -> bytearray:
        """Return the next ``count`` bytes. Limit a ``count`` that comes from the other peer.

        Raises:
            EndOfStream: the other side closed the stream normally, before any of these bytes.
            StreamTimeout: not all of them came within ``timeout`` seconds. They can still be read
                later.
            StreamBroken: the stream or its connection broke.
        """
        self._check_usable("read")
        self._reading = True
        try:
            with trio.move_on_after(math.inf if timeout is None else timeout):
                return await self._muxed.receive_buffer.read_exactly(count)
        except LIBP2P_ERRORS as error:
            self._raise_stream_error("read", error)
        finally:
            self._reading = False
        raise StreamTimeout(f"{self.remote} sent nothing more within {timeout:g} s")

    async def read_frame(
        self, head_bytes: int, body_bytes: BodySizeFunction
    ) -> tuple[bytearray, memoryview]:
        """Return the next frame's header and body. After the first call, only frames can be read.

        ``body_bytes`` computes the body's size from the header. If it raises RemoteProtocolError,
        so does this method, and nothing more can be read. The body's memory is reused at the next
        call.

        Raises:
            EndOfStream: the other side closed the stream normally, between two frames.
            StreamTimeout: the body came too slowly, see STALL_TIMEOUT.
            StreamBroken: the stream or its connection broke.
        """
        self._check_usable("read")
        self._reading = True
        try:
            return await self._muxed.receive_buffer.read_frame(head_bytes, body_bytes)
        except trio.TooSlowError:
            raise StreamTimeout(
                f"{self.remote} sent too little of a message for {STALL_TIMEOUT:g} s"
            ) from None
        except LIBP2P_ERRORS as error:
            self._raise_stream_error("read", error)
        finally:
            self._reading = False

    @property
    def partial_bytes(self) -> int:
        """Bytes of the body that is being received, and of an incomplete encrypted message."""
        undecrypted = self.connection.secured_conn.poll_partial_message()
        return self._muxed.receive_buffer.partial_bytes + undecrypted

    def _end_error(self) -> StreamBroken:
        if self._muxed.receive_buffer.has_unread_data:
            return StreamBroken(f"{self.remote} closed the stream within a message")
        return EndOfStream(f"{self.remote} closed the stream")

    async def write(
        self, data: bytes | bytearray | memoryview, timeout: float | None = None
    ) -> None:
        """Send ``data``. Returns when the operating system has accepted all of it.

        Raises:
            StreamTimeout: that took longer than ``timeout`` seconds. The stream is reset.
            StreamBroken: the stream or its connection broke, or the other side reads too slowly,
                see STALL_TIMEOUT.
        """
        await self._send((data,), timeout)

    async def write_frame(
        self, head: bytes, body: bytes | bytearray | memoryview, timeout: float | None = None
    ) -> None:
        """Send ``head`` and ``body`` like one :meth:`write`, without joining them in memory."""
        await self._send((head, body), timeout)

    async def _send(
        self, parts: Sequence[bytes | bytearray | memoryview], timeout: float | None
    ) -> None:
        self._check_usable("write")
        self._writing = True
        try:
            if timeout is None:  # a cancel scope costs as much as sending a small frame
                await self._send_all(parts)
                return
            with trio.move_on_after(timeout) as deadline:
                await self._send_all(parts)
            if deadline.cancelled_caught:
                await self.reset()
                raise StreamTimeout(f"{self.remote} read too little within {timeout:g} s")
        except LIBP2P_ERRORS as error:
            self._raise_stream_error("write", error)
        finally:
            self._writing = False

    async def _send_all(self, parts: Sequence[bytes | bytearray | memoryview]) -> None:
        sent_before = self._muxed.bytes_sent
        try:
            await self._muxed.write_parts(*parts)
        except trio.Cancelled:
            size = sum(memoryview(part).nbytes for part in parts)
            # Part of the message was sent, so nothing can follow it.
            if 0 < self._muxed.bytes_sent - sent_before < size:
                with trio.CancelScope(shield=True):
                    await self.reset()
            raise

    async def close(self) -> None:
        """Close the writing side. The other side can still read what was sent.

        Reading continues until the other side closes, too.
        """
        if self._closed or self._broken is not None:
            return
        self._closed = True
        with trio.move_on_after(CLOSE_TIMEOUT) as deadline, suppress(*LIBP2P_ERRORS):
            await self._net.close()
        if deadline.cancelled_caught:
            await self.reset()

    async def reset(self) -> None:
        """Close both sides at once, so that both peers get errors. Never raises.

        It is not cancelled with its caller, because py-libp2p would then keep the stream until its
        connection closes.
        """
        self._broken = self._broken or "it was reset here"
        with trio.CancelScope(shield=True), trio.move_on_after(CLOSE_TIMEOUT):
            with suppress(*LIBP2P_ERRORS):
                await self._net.reset()

    def _check_usable(self, action: str) -> None:
        if self._reading if action == "read" else self._writing:
            raise trio.BusyResourceError(f"two tasks {action} one stream")
        if self._broken is not None:
            raise StreamBroken(f"cannot {action}: {self._broken}")
        if action == "write" and self._closed:
            raise StreamBroken("cannot write: the writing side was closed here")

    def _raise_stream_error(self, action: str, error: Exception) -> NoReturn:
        """Convert py-libp2p's errors into this module's."""
        if action == "read" and isinstance(error, MuxedStreamEOF):
            raise self._end_error() from None
        if action == "read" and isinstance(error, MuxedStreamError):
            if self._muxed.conn.event_shutting_down.is_set():
                raise StreamBroken(f"the connection to {self.remote} is closed") from None
            if self._muxed.reset_received:
                raise StreamBroken(f"{self.remote} reset the stream") from None
        self._broken = f"the stream with {self.remote} broke"
        raise StreamBroken(f"cannot {action}: {self._broken} ({type(error).__name__})") from error


class StreamPipe:
    """Reads and writes while the protocol is negotiated, and reads no byte beyond that."""

    def __init__(self, net: NetStream) -> None:
        self._net = net
        self._muxed = cast(YamuxStream, net.muxed_stream)

    async def read(self, n: int | None = None, /) -> bytes:
        try:
            return await self._muxed.read(n)
        except MuxedStreamEOF:
            return b""
        except MuxedStreamError as error:
            raise StreamError(str(error)) from error

    async def write(self, data: bytes, /) -> None:
        await self._net.write(data)
