"""Multiplexes streams over one connection by yamux, with limits on what the other side may do.

The task that receives hands the decrypted bytes to the streams' :class:`ReceiveBuffer`. It never
waits for a stream or for sending. What is sent goes through the :class:`SendQueue`. Both sides keep
to their windows, which grow on long paths (:class:`LargeWindow`).
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, cast

import trio
from libp2p.stream_muxer.exceptions import (
    MuxedConnUnavailable,
    MuxedStreamError,
    MuxedStreamReset,
)

from p2pfl_torrent.drivers.buffer_pool import BufferPool
from p2pfl_torrent.overlay.connection.encryptor import ProtocolError, SessionBroken
from p2pfl_torrent.overlay.connection.frame_reader import FrameReader
from p2pfl_torrent.overlay.connection.large_window import CircuitWindow, LargeWindow
from p2pfl_torrent.overlay.connection.noise import NoiseSession
from p2pfl_torrent.overlay.connection.receive_budget import ReceiveBudget
from p2pfl_torrent.overlay.connection.reservations import Reservations
from p2pfl_torrent.overlay.connection.segments import IncomingSegment
from p2pfl_torrent.overlay.connection.send_queue import (
    ACK,
    DATA,
    FIN,
    GO_AWAY,
    PING,
    RST,
    SEGMENT,
    SYN,
    WINDOW_UPDATE,
    SendQueue,
)
from p2pfl_torrent.overlay.connection.yamux_stream import StreamCarrier, YamuxStream
from p2pfl_torrent.overlay.limits import (
    EMPTY_FRAME_BURST,
    EMPTY_FRAME_RATE,
    INITIAL_WINDOW,
    LONG_ROUND_TRIP,
    MAX_LARGE_WINDOWS,
    MAX_REFUSED_STREAMS,
    UNUSED_STREAM_TIMEOUT,
)

if TYPE_CHECKING:
    from libp2p.abc import ISecureConn
    from libp2p.connection_types import ConnectionType
    from libp2p.peer.id import ID
    from multiaddr import Multiaddr

log = logging.getLogger(__name__)

MAX_STREAM_ID = 0xFFFFFFFF

ACCEPT_BACKLOG = 256
"""Streams that the other side uses but that are not accepted yet."""

PROTOCOL_ERROR = 1
"""Yamux's code in a Go Away frame that closes a connection because of a protocol error."""

TIMED_PING = 1
"""The value that tells the pings of ``ping_once`` from others."""

FULL_PACKET_PING = 2
FULL_PACKET_PINGS = 128
"""The value and the number of the pings of ``ping_with_full_packet``, which have 1,536 bytes."""

GO_AWAY_TIMEOUT = 1.0
"""Seconds to wait until that frame was sent."""

StreamFilter = Callable[["ID"], bool]
"""Called for each new stream of a peer. Returns whether it may be opened."""


class _EmptyFrameLimiter:
    """Limits frames without payload, see ``limits.EMPTY_FRAME_BURST``."""

    def __init__(self) -> None:
        self._allowance = float(EMPTY_FRAME_BURST)
        self._since = trio.current_time()
        self._bytes_sent = 0

    def record_frame(self, bytes_sent: int) -> None:
        """Count one frame. ``bytes_sent`` is the payload sent to the other side so far."""
        self._allowance -= 1
        if self._allowance < 0:
            now = trio.current_time()
            self._allowance += min(EMPTY_FRAME_BURST, (now - self._since) * EMPTY_FRAME_RATE)
            self._allowance += min(INITIAL_WINDOW, bytes_sent - self._bytes_sent)
            self._since, self._bytes_sent = now, bytes_sent
            if self._allowance < 0:
                raise ProtocolError("too many frames without data")


class YamuxConn(FrameReader, StreamCarrier):
    """The streams of one connection, with the limits of :mod:`p2pfl_torrent.overlay.limits`.

    Attributes:
        on_close: called after the connection has closed. py-libp2p's swarm sets it.
        send_queue: the queue of everything that is sent.
        buffer_pool: memory for messages, shared by the host's connections.
        reservations: limits the memory for messages that are being received.
        num_received: grows whenever something is received.
        round_trip: the shortest time in which the other side has confirmed a new stream or answered
            ``ping_once``, in seconds; 0 until it has done so.
        num_answered_pings: of ``ping_once``.
        accepts_segments: whether the two sides have agreed on further connections.
    """

    def __init__(
        self,
        conn: ISecureConn,
        peer_id: ID,
        stream_filter: StreamFilter,
        buffer_pool: BufferPool | None = None,
        receive_budget: ReceiveBudget | None = None,
    ) -> None:
        super().__init__()
        self.secured_conn = cast(NoiseSession, conn)
        self.peer_id = peer_id
        self.event_started = trio.Event()
        self.event_shutting_down = trio.Event()
        self.event_closed = trio.Event()
        self.on_close: Callable[[], Awaitable[None]] | None = None
        self.send_queue = SendQueue(self.secured_conn)
        self.buffer_pool = buffer_pool if buffer_pool is not None else BufferPool()
        self.reservations = Reservations()
        self.num_received = 0
        self.round_trip = 0.0
        self.num_answered_pings = 0
        self.accepts_segments = False
        self.streams: dict[int, YamuxStream] = {}
        self._is_stream_allowed = stream_filter
        self._next_id = 1 if conn.is_initiator else 2
        # Inbound streams without data yet and when they were opened, oldest first.
        self._unused_streams: dict[int, float] = {}
        # Outbound streams that the other side has not confirmed, and when they were opened.
        self._unconfirmed_streams: dict[int, float] = {}
        self._accept_queue, self._accept_channel = trio.open_memory_channel[YamuxStream](
            ACCEPT_BACKLOG
        )
        self._unread_bytes = 0
        self._budget = receive_budget if receive_budget is not None else ReceiveBudget()
        self._num_large_windows = 0
        self._num_refused = 0
        self._late_bytes = 0  # bytes that may still come on streams that are closed here
        self._empty_frames = _EmptyFrameLimiter()
        self._ending_stream: YamuxStream | None = None  # it ends after the current body
        self._pinged_at: float | None = None  # by ``ping_once``, until the answer
        self._latest_round_trip = 0.0
        self._full_packet_answered = trio.Event()

    # Start and end

    async def start(self) -> None:
        """Run the connection until it closes. Never raises, unless cancelled."""
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._send)
                self.event_started.set()
                try:
                    await self.secured_conn.receive_all(self)
                except ProtocolError as error:
                    log.debug("the connection with %s ended: %s", self.peer_id, error)
                    await self._go_away(PROTOCOL_ERROR)
                except SessionBroken as error:
                    log.debug("the connection with %s ended: %s", self.peer_id, error)
                except Exception:
                    # py-libp2p's swarm runs this task, and an exception would end the swarm. A bug
                    # closes only this connection.
                    log.exception("the connection with %s failed", self.peer_id)
                # Before the sending task is cancelled, so that nobody starts to send.
                self._shut_down()
                nursery.cancel_scope.cancel()
        finally:
            self._shut_down()
        await self._call_on_close()

    async def _send(self) -> None:
        try:
            await self.send_queue.run()
        except SessionBroken as error:
            log.debug("cannot send to %s: %s", self.peer_id, error)
        except Exception:
            log.exception("sending to %s failed", self.peer_id)  # see start()
        finally:
            self._shut_down()  # the receiving task notices this and closes the connection

    async def close(self) -> None:
        """Tell the other side that the connection closes, and close it."""
        if not self.event_shutting_down.is_set():
            await self._go_away(0)
            self._shut_down()
        await self._call_on_close()

    async def _go_away(self, reason: int) -> None:
        """Tell the other side that the connection closes, with one of yamux's codes.

        The wait has a limit of its own, because py-libp2p closes connections in a shielded scope.
        """
        if not self.event_started.is_set():  # the host stopped during the dial: no task will send
            return
        self.send_queue.send_control(GO_AWAY, 0, 0, reason)
        with trio.move_on_after(GO_AWAY_TIMEOUT):
            await self.send_queue.flush()

    async def abort(self) -> None:
        """Close the socket without telling the other side, which does not respond."""
        self._shut_down()
        await trio.lowlevel.checkpoint()

    def close_now(self) -> None:
        """Close the connection without waiting. Its receiving task finds the socket closed."""
        self._shut_down()

    def _shut_down(self) -> None:
        if self.event_shutting_down.is_set():
            return
        self.event_shutting_down.set()
        self._budget.remove(self)
        self.secured_conn.close_now()
        for stream in list(self.streams.values()):
            stream.close_with_error(MuxedStreamError("the connection is closed"))
            stream.early_segments.clear()
            self._release_large_window(stream)
        self.streams.clear()
        self._accept_queue.close()
        self.send_queue.close()
        self.event_closed.set()

    async def _call_on_close(self) -> None:
        on_close, self.on_close = self.on_close, None
        if on_close is not None:
            try:
                await on_close()
            except Exception:
                # A bug in py-libp2p or in a listener, see start().
                log.exception("closing the connection with %s failed", self.peer_id)

    def ping(self) -> None:
        """Make the other side send something."""
        self.send_queue.send_control(PING, SYN, 0)

    def ping_once(self) -> None:
        """Measure the round trip, unless the answer to the last such ping is still to come."""
        if self._pinged_at is None:
            self._pinged_at = trio.current_time()
            self.send_queue.send_control(PING, SYN, 0, TIMED_PING)

    def ping_with_full_packet(self) -> trio.Event:
        """Send more pings at once than fit into a packet, and return the event of their answer.

        The answers are as long, and each side encrypts its frames together. So the first answer
        shows that a full packet has passed in each direction.
        """
        for _ in range(FULL_PACKET_PINGS):
            self.send_queue.send_control(PING, SYN, 0, FULL_PACKET_PING)
        return self._full_packet_answered

    def latest_round_trip(self) -> float:
        """Return the latest measured seconds, or the age of an unanswered ping if that is more."""
        waited = 0.0 if self._pinged_at is None else trio.current_time() - self._pinged_at
        return max(self._latest_round_trip, waited)

    def _record_round_trip(self, began_at: float) -> None:
        seconds = trio.current_time() - began_at
        self._latest_round_trip = seconds
        self.round_trip = min(seconds, self.round_trip or seconds)

    # Streams

    def num_inbound_streams(self) -> int:
        """The number of open streams that the other side has opened."""
        return sum(not stream.is_initiator for stream in self.streams.values())

    async def open_stream(self) -> YamuxStream:
        """Open a stream without waiting for the other side, which may still reset it.

        Raises:
            MuxedStreamError: the connection is closed.
        """
        await self.send_queue.wait_for_space()
        if self._next_id > MAX_STREAM_ID:
            raise MuxedStreamError("no stream number is left")
        number, self._next_id = self._next_id, self._next_id + 2
        stream = self.streams[number] = YamuxStream(number, self, is_initiator=True)
        self.send_queue.send_control(WINDOW_UPDATE, SYN, number)
        self._unconfirmed_streams[number] = trio.current_time()
        return stream

    async def accept_stream(self) -> YamuxStream:
        """Return the next stream that the other side uses, or raise MuxedConnUnavailable."""
        try:
            return await self._accept_channel.receive()
        except trio.EndOfChannel:
            raise MuxedConnUnavailable("the connection is closed") from None

    # Receiving

    def _on_empty_message(self) -> None:
        self._empty_frames.record_frame(self.send_queue.bytes_sent)  # it costs as much as one

    def _on_body_received(self) -> None:
        self.num_received += 1
        self._enforce_budget()
        if self._body_left:
            return
        self._body = None
        ending_stream, self._ending_stream = self._ending_stream, None
        if ending_stream is not None:
            ending_stream.on_fin()

    def _enforce_budget(self) -> None:
        self._budget.enforce_limit()  # closes this connection if it holds the most unread data
        if self.event_shutting_down.is_set():
            raise SessionBroken("too much unread data on all connections together")

    def on_segment(self, stream_id: int, offset: int, data: memoryview) -> None:
        """Handle a segment from this or a further connection. That of a closed stream is dropped.

        Raises:
            SessionBroken: the segment exceeds a limit, or this connection is closed.
        """
        if (stream := self.streams.get(stream_id)) is not None:
            if stream.is_circuit:  # its relay is not silent, although a full link delays its pings
                self.num_received += 1
            stream.on_segment(offset, data)
            self._enforce_budget()

    def _on_header(
        self, version: int, frame_type: int, flags: int, stream_id: int, length: int
    ) -> None:
        """Handle a complete header.

        Args:
            length: of the body that follows a DATA header. The other frames have no body, and use
                this field for the credit (WINDOW_UPDATE), a value to send back (PING) or the reason
                (GO_AWAY).
        """
        self.num_received += 1
        if frame_type == SEGMENT and self.accepts_segments and not (version or flags):
            self._body = IncomingSegment(stream_id, length, self.on_segment)
            self._body_left = length
            return
        if version or frame_type > GO_AWAY:
            raise ProtocolError("the received data is not yamux")
        if frame_type == GO_AWAY:
            reason_given = " for a protocol error" if length == PROTOCOL_ERROR else ""
            raise SessionBroken(f"the other side closes the connection{reason_given}")
        if frame_type != DATA or not length:
            self._empty_frames.record_frame(self.send_queue.bytes_sent)
        if frame_type == PING:
            self._on_ping(flags, length)
            return
        if flags & SYN:
            self._on_new_stream(stream_id)
        elif flags & ACK and stream_id in self._unconfirmed_streams:
            self._record_round_trip(self._unconfirmed_streams.pop(stream_id))
        stream = self.streams.get(stream_id)
        if frame_type == DATA:
            self._expect_body(stream, length)
        elif stream is not None:
            stream.add_send_credit(length)
        if stream is not None and flags & RST:
            self._on_reset(stream)
        elif stream is not None and flags & FIN:
            if frame_type == DATA and length:
                self._ending_stream = None if stream.recv_closed else stream
            elif stream_id in self._unused_streams:
                self._reset_unaccepted(stream)  # it ended without data, so nobody needs it
            else:
                stream.on_fin()

    def _on_ping(self, flags: int, value: int) -> None:
        if flags & SYN:
            self.send_queue.send_reply(PING, ACK, 0, value)
        elif value == FULL_PACKET_PING:
            self._full_packet_answered.set()
        elif value == TIMED_PING and self._pinged_at is not None:
            self._record_round_trip(self._pinged_at)
            self._pinged_at = None
            self.num_answered_pings += 1

    def _on_reset(self, stream: YamuxStream) -> None:
        """Close a stream that the other side has reset, and drop the rest of this frame."""
        self._body = None
        stream.reset_received = True
        self.send_queue.cancel_frames(stream.stream_id)
        self.discard_stream(stream)
        stream.close_with_error(MuxedStreamReset("the other side reset the stream"))

    def _on_new_stream(self, stream_id: int) -> None:
        """Open a stream for the other side, or refuse it."""
        our_parity = self._next_id & 1  # one side uses odd numbers, the other one even numbers
        if not stream_id or stream_id & 1 == our_parity or stream_id in self.streams:
            raise ProtocolError("a new stream has an invalid number")
        now = trio.current_time()
        self._reset_long_unused(now)
        stream = self.streams[stream_id] = YamuxStream(stream_id, self, is_initiator=False)
        if not self._is_stream_allowed(self.peer_id):
            self._refuse(stream)
            return
        self.send_queue.send_reply(WINDOW_UPDATE, ACK, stream_id)
        self._unused_streams[stream_id] = now

    def _reset_long_unused(self, now: float) -> None:
        """Reset the streams that were opened long ago and have had no data."""
        while self._unused_streams:
            oldest, opened_at = next(iter(self._unused_streams.items()))
            if now - opened_at <= UNUSED_STREAM_TIMEOUT:
                break
            self._reset_unaccepted(self.streams[oldest])

    def _refuse(self, stream: YamuxStream) -> None:
        self._num_refused += 1
        if self._num_refused > MAX_REFUSED_STREAMS:
            raise ProtocolError("too many streams had to be refused")
        self._reset_unaccepted(stream)

    def _reset_unaccepted(self, stream: YamuxStream) -> None:
        """Reset a stream that ``accept_stream`` has not returned."""
        self.discard_stream(stream)
        self.send_queue.send_reply(WINDOW_UPDATE, RST, stream.stream_id)

    def _accept(self, stream: YamuxStream) -> None:
        """Queue a stream for ``accept_stream`` when its first data comes.

        Until then it needs no task.
        """
        del self._unused_streams[stream.stream_id]
        try:
            self._accept_queue.send_nowait(stream)
        except trio.WouldBlock:
            self._refuse(stream)

    def _expect_body(self, stream: YamuxStream | None, length: int) -> None:
        """Prepare for a frame's body. It is dropped if its stream is closed or unknown."""
        self._body_left = length
        if length and stream is not None and stream.stream_id in self._unused_streams:
            self._accept(stream)
            stream = self.streams.get(stream.stream_id)
        if stream is None:
            if length > self._late_bytes:
                raise ProtocolError("data for a stream that is not open")
            self._late_bytes -= length
            return
        if length > stream.recv_window:
            raise ProtocolError("more data than the window allows")
        stream.recv_window -= length
        if length and not stream.recv_closed:
            self._body = stream

    # Called by the streams

    def record_unread(self, count: int) -> None:
        """Record that ``count`` more bytes are unread, or fewer if it is negative."""
        self._unread_bytes += count
        if not self.event_shutting_down.is_set():
            self._budget.adjust(self, count)

    def reserve_large_window(self) -> LargeWindow | None:
        """Return a large window for a stream; None if there are too many already."""
        if self._num_large_windows >= MAX_LARGE_WINDOWS:
            return None
        self._num_large_windows += 1
        return LargeWindow(self._budget, trio.current_time())

    def new_circuit_window(self, stream: YamuxStream) -> CircuitWindow:
        """Return the window of a circuit. The number of circuits has limits of its own."""
        if not self.round_trip:  # this side has opened no stream on the connection
            self.ping_once()
        buffer = stream.receive_buffer
        return CircuitWindow(self._budget, trio.current_time(), lambda: buffer.held_bytes)

    def _release_large_window(self, stream: YamuxStream) -> None:
        if stream.large_window is not None:
            stream.large_window.release()
            if not stream.is_circuit:
                self._num_large_windows -= 1

    def leads_to_member(self) -> bool:
        """As ``ReceiveBudget.is_member``, for the other side."""
        return self._budget.is_member(str(self.peer_id))

    def has_long_path_to_member(self) -> bool:
        """Whether the other side is a member, and further away than LONG_ROUND_TRIP."""
        return self.round_trip > LONG_ROUND_TRIP and self.leads_to_member()

    def discard_stream(self, stream: YamuxStream) -> None:
        """Remove a closed stream, on which data from the other side may still arrive."""
        self._unused_streams.pop(stream.stream_id, None)
        self._unconfirmed_streams.pop(stream.stream_id, None)
        stream.early_segments.clear()
        if self.streams.pop(stream.stream_id, None) is not None:
            self.record_unread(-stream.receive_buffer.held_bytes)
            self._late_bytes += stream.recv_window
            self._release_large_window(stream)
            self.send_queue.cancel_window_updates(stream.stream_id)
        stream.receive_buffer.detach()

    # Methods that py-libp2p calls

    @property
    def is_initiator(self) -> bool:
        return self.secured_conn.is_initiator

    @property
    def is_established(self) -> bool:
        return self.event_started.is_set() and not self.event_shutting_down.is_set()

    @property
    def is_closed(self) -> bool:
        return self.event_closed.is_set()

    def get_remote_address(self) -> tuple[str, int] | None:
        return self.secured_conn.get_remote_address()

    def get_transport_addresses(self) -> list[Multiaddr]:
        return self.secured_conn.get_transport_addresses()

    def get_connection_type(self) -> ConnectionType:
        return self.secured_conn.get_connection_type()
