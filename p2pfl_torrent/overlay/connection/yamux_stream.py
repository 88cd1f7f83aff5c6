"""One stream of a yamux connection: its windows, its state, and sending in frames."""

from abc import abstractmethod
from collections.abc import Iterator
from typing import Protocol

import trio
from libp2p.abc import IMuxedConn, IMuxedStream
from libp2p.stream_muxer.exceptions import MuxedStreamEOF, MuxedStreamError, MuxedStreamReset

from p2pfl_torrent.drivers.buffer_pool import BufferPool
from p2pfl_torrent.overlay.connection.encryptor import ProtocolError
from p2pfl_torrent.overlay.connection.large_window import CircuitWindow, LargeWindow
from p2pfl_torrent.overlay.connection.noise import NoiseSession
from p2pfl_torrent.overlay.connection.receive_buffer import ReceiveBuffer
from p2pfl_torrent.overlay.connection.reservations import Reservations
from p2pfl_torrent.overlay.connection.segments import (
    MAX_EARLY_SEGMENTS,
    WINDOW_PER_EARLY_SEGMENT,
    EarlySegments,
)
from p2pfl_torrent.overlay.connection.send_queue import RST, WINDOW_UPDATE, Bytes, SendQueue
from p2pfl_torrent.overlay.connection.traffic_meter import ByteCount
from p2pfl_torrent.overlay.limits import (
    INITIAL_WINDOW,
    LONG_ROUND_TRIP,
    MIN_PROGRESS,
    STALL_TIMEOUT,
)

MAX_SEND_WINDOW = 1 << 32  # larger values have no use
DEFAULT_READ = 64 << 10  # bytes that ``read`` returns at most if the caller names no number

LARGE_WRITE = 16 << 10
"""Bytes. A shorter write takes the main connection if it can: alone on a further one, it would wait
for a time-out if its packet were lost."""

MAX_SPREAD = 1 << 20  # bytes that are copied for segments at a time


class Spreader(Protocol):
    """Sends a stream's data over several connections, where that pays."""

    @property
    def is_spreading(self) -> bool:
        """Whether large writes are to be sent as segments."""
        ...

    async def send_segments(self, stream: YamuxStream, offset: int, data: bytes) -> None:
        """Send bytes as segments, also if cancelled; MuxedStreamError if the connection closes."""
        ...

    def begin_frame(self) -> None:
        """Record that a data frame of a large write is about to be sent."""
        ...

    def end_frame(self, size: int) -> None:
        """Record that the kernel has accepted this frame."""
        ...


class StreamCarrier(IMuxedConn):
    """What a stream needs of its connection. ``YamuxConn`` implements and describes it."""

    secured_conn: NoiseSession
    event_shutting_down: trio.Event
    send_queue: SendQueue
    buffer_pool: BufferPool
    reservations: Reservations
    round_trip: float
    streams: dict[int, YamuxStream]

    @abstractmethod
    def record_unread(self, count: int) -> None: ...

    @abstractmethod
    def reserve_large_window(self) -> LargeWindow | None: ...

    @abstractmethod
    def new_circuit_window(self, stream: YamuxStream) -> CircuitWindow: ...

    @abstractmethod
    def leads_to_member(self) -> bool: ...

    @abstractmethod
    def has_long_path_to_member(self) -> bool: ...

    @abstractmethod
    def discard_stream(self, stream: YamuxStream) -> None: ...

    @abstractmethod
    def get_remote_address(self) -> tuple[str, int] | None: ...


class YamuxStream(IMuxedStream):
    """A multiplexed stream. Other packages use it through :class:`Stream`.

    Attributes:
        receive_buffer: the received data.
        recv_window: bytes that the other side may still send.
        closed: both sides are closed, or the stream was reset.
        large_window: the receive window, once the stream has carried more than small requests.
        bytes_sent: bytes handed to the send queue so far.
        byte_count: counts the data that is received and sent, see ``count_in``.
        spreader: None if the stream sends only on its own connection.
        early_segments: received segments that wait for earlier bytes.
    """

    def __init__(self, stream_id: int, conn: StreamCarrier, *, is_initiator: bool) -> None:
        self.stream_id = stream_id
        self.conn = self.muxed_conn = conn
        self.is_initiator = is_initiator
        self.receive_buffer = ReceiveBuffer(
            self._return_credit, conn.record_unread, conn.buffer_pool, conn.reservations
        )
        self.recv_window = INITIAL_WINDOW
        self.send_window = INITIAL_WINDOW
        self.bytes_sent = 0
        self.byte_count = ByteCount()
        self.send_closed = False
        self.recv_closed = False
        self.reset_received = False
        self.large_window: LargeWindow | None = None
        self.spreader: Spreader | None = None
        self.early_segments = EarlySegments(conn.record_unread)
        self._bytes_received = 0  # without a gap
        self._bytes_allowed = INITIAL_WINDOW  # all credit that the other side has got
        self._undelivered_bytes = 0  # of segments that may have to be sent again
        self._credit_to_return = 0
        self._changed = trio.Event()

    @property
    def closed(self) -> bool:
        return self.send_closed and self.recv_closed

    def count_in(self, shared: ByteCount) -> None:
        """Add the stream's past and future data to the count of its protocol. Call it once."""
        shared.down += self.byte_count.down
        shared.up += self.byte_count.up
        self.byte_count = shared

    # Called by the connection

    def get_buffer(self) -> memoryview:
        """As ``Sink.get_buffer``."""
        return self.receive_buffer.get_buffer()

    def buffer_updated(self, count: int) -> None:
        """As ``Sink.buffer_updated``."""
        self.receive_buffer.buffer_updated(count)
        self._advance(count)

    def data_received(self, data: memoryview) -> None:
        """As ``Sink.data_received``."""
        self.receive_buffer.data_received(data)
        self._advance(len(data))

    def on_segment(self, offset: int, data: memoryview) -> None:
        """Put a segment in its place. One that was sent again may be here already.

        Raises:
            ProtocolError: the segment lies outside the window, or too many are early.
        """
        if offset + len(data) > self._bytes_allowed:
            raise ProtocolError("more data than the window allows")
        if self.recv_closed:
            return
        if offset > self._bytes_received:
            window = self._bytes_allowed - self._bytes_received
            max_bytes = 2 * window  # each may have come twice
            self.early_segments.add(offset, data, max_bytes, self._max_early_segments())
        elif new := data[self._bytes_received - offset :]:
            self.recv_window -= len(new)
            self.data_received(new)

    def _max_early_segments(self) -> int:
        if isinstance(self.large_window, CircuitWindow):
            return self.large_window.size // WINDOW_PER_EARLY_SEGMENT
        return MAX_EARLY_SEGMENTS

    def _advance(self, count: int) -> None:
        """Record that the reader has got ``count`` more bytes, and add the segments that follow."""
        while True:
            self._bytes_received += count
            self.byte_count.down += count
            if (data := self.early_segments.take(self._bytes_received)) is None:
                return
            count = len(data)
            self.recv_window -= count
            self.receive_buffer.data_received(data)

    def add_send_credit(self, count: int) -> None:
        """The other side allows ``count`` more bytes."""
        self.send_window = min(MAX_SEND_WINDOW, self.send_window + count)
        self._changed.set()

    def on_fin(self) -> None:
        """The other side has closed its writing side."""
        self.recv_closed = True
        self.receive_buffer.end_stream(MuxedStreamEOF("the other side closed the stream"))
        if self.send_closed:
            self.conn.discard_stream(self)

    def close_with_error(self, reason: Exception) -> None:
        """Close both sides. Data that was received can still be read."""
        self.send_closed = self.recv_closed = True
        self.receive_buffer.end_stream(reason)
        self._changed.set()

    def _return_credit(self, count: int) -> None:
        """Return credit to the sender, once it is enough for a window update."""
        self._credit_to_return += count
        minimum = self.large_window.credit_step if self.large_window else INITIAL_WINDOW // 4
        if self._credit_to_return < minimum or self.recv_closed:
            return
        granted = self._credit_to_return
        self._credit_to_return = 0
        if self.large_window is not None:
            round_trip = self._round_trip_for_window()
            granted = self.large_window.credit_for(granted, round_trip, trio.current_time())
        else:
            # So much was received that the stream carries more than small requests.
            self.large_window = self.conn.reserve_large_window()
            if self.large_window is not None:
                granted += self.large_window.size - INITIAL_WINDOW
        if granted:
            self.recv_window += granted
            self._bytes_allowed += granted
            self.conn.send_queue.send_window_update(self.stream_id, granted)

    def _round_trip_for_window(self) -> float:
        """As ``round_trip`` in ``LargeWindow.credit_for``."""
        if self.is_circuit and self.conn.leads_to_member():
            return max(self.conn.round_trip, LONG_ROUND_TRIP)
        return self.conn.round_trip if self.conn.has_long_path_to_member() else 0.0

    def use_for_circuit(self) -> None:
        """Give the stream the window of a circuit. Call it before much was read."""
        self.large_window = self.conn.new_circuit_window(self)

    @property
    def is_circuit(self) -> bool:
        """Whether the stream carries a connection between two peers through a relay."""
        return isinstance(self.large_window, CircuitWindow)

    # Reading and writing

    async def read(self, n: int | None = None) -> bytes:
        """Return up to ``n`` bytes, and wait for the first.

        Raises:
            MuxedStreamEOF: the other side closed the stream, and everything was read.
            MuxedStreamError: the stream or the connection broke.
        """
        return bytes(await self.receive_buffer.read_some(DEFAULT_READ if n is None or n < 0 else n))

    async def write(self, data: bytes) -> None:
        await self.write_parts(data)

    async def write_parts(self, *parts: Bytes) -> None:
        """Send the parts one after the other, without joining them in memory.

        Raises:
            MuxedStreamError: the stream or the connection broke, or the other side gave too little
                credit within STALL_TIMEOUT. The session checks whether the connection accepts the
                data.
        """
        mark, waited = self.bytes_sent, 0.0
        remaining = [memoryview(part).cast("B") for part in parts]
        bytes_left = sum(map(len, remaining))
        is_large = bytes_left >= LARGE_WRITE
        while bytes_left:
            if self.bytes_sent - mark >= MIN_PROGRESS:
                mark, waited = self.bytes_sent, 0.0
            if self.send_closed or not self.send_window:
                waited += await self._wait_for_credit(STALL_TIMEOUT - waited)
            size = await self._send_next(remaining, min(bytes_left, self.send_window), is_large)
            bytes_left -= size
            self.byte_count.up += size

    async def _send_next(self, parts: list[memoryview], most: int, is_large: bool) -> int:
        """Send up to ``most`` bytes from the front of ``parts``, and return their number."""
        spreader = self.spreader
        # A data frame names no offset, so it must not overtake a segment.
        if spreader and (self._undelivered_bytes or (is_large and spreader.is_spreading)):
            offset = self.bytes_sent
            size = self._spend_credit(min(most, MAX_SPREAD))
            self._undelivered_bytes += size
            await spreader.send_segments(self, offset, b"".join(_take_front(parts, size)))
            return size
        size = self._spend_credit(min(most, self.conn.send_queue.frame_limit))
        if spreader and is_large:
            spreader.begin_frame()
        await self.conn.send_queue.send_data(self, list(_take_front(parts, size)), size)
        if spreader and is_large:
            spreader.end_frame(size)
        return size

    def _spend_credit(self, size: int) -> int:
        self.send_window -= size
        self.bytes_sent += size
        return size

    def segment_delivered(self, size: int) -> None:
        """Record that a segment has arrived, or will before any later data frame."""
        self._undelivered_bytes -= size
        if not self._undelivered_bytes:
            self._changed.set()

    def frame_cancelled(self, count: int) -> None:
        """A frame of ``count`` bytes was cancelled before it was sent."""
        self.bytes_sent -= count
        self.add_send_credit(count)

    async def _wait_for_credit(self, timeout: float) -> float:
        """Wait for credit. Returns the seconds that took."""
        began = trio.current_time()
        while not (self.send_window or self.send_closed):
            if self._changed.is_set():
                self._changed = trio.Event()
            with trio.move_on_at(began + timeout) as stall:
                await self._changed.wait()
            if stall.cancelled_caught:
                await self.reset()
                raise MuxedStreamError(f"the other side read too little for {STALL_TIMEOUT:g} s")
        if self.send_closed:
            raise self._closed_error()
        return trio.current_time() - began

    def _closed_error(self) -> MuxedStreamError:
        if self.reset_received:
            return MuxedStreamReset("the other side reset the stream")
        return MuxedStreamError("the stream is closed")

    # Closing

    async def close(self) -> None:
        """Close the writing side, once the end can no longer overtake a segment."""
        while self._undelivered_bytes and not self.send_closed:
            if self._changed.is_set():
                self._changed = trio.Event()
            await self._changed.wait()
        if self.send_closed:
            return
        self.send_closed = True
        self._changed.set()
        self.conn.send_queue.send_fin(self.stream_id)
        if self.recv_closed:
            self.conn.discard_stream(self)
        await trio.lowlevel.checkpoint()

    async def reset(self) -> None:
        """Close both sides."""
        if self.stream_id not in self.conn.streams:
            return
        self.conn.send_queue.cancel_frames(self.stream_id)
        self.conn.discard_stream(self)
        self.receive_buffer.discard()
        self.close_with_error(MuxedStreamReset("the stream was reset here"))
        self.conn.send_queue.send_control(WINDOW_UPDATE, RST, self.stream_id)
        await trio.lowlevel.checkpoint()

    def set_deadline(self, ttl: int) -> None:
        raise NotImplementedError("use a timeout for each read and write")

    def get_remote_address(self) -> tuple[str, int] | None:
        return self.conn.get_remote_address()

    async def __aenter__(self) -> YamuxStream:
        return self


def _take_front(parts: list[memoryview], size: int) -> Iterator[memoryview]:
    """Take ``size`` bytes from the front of ``parts``."""
    while size:
        part = parts[0][:size]
        size -= len(part)
        parts[0] = parts[0][len(part) :]
        if not parts[0]:
            del parts[0]
        if part:
            yield part
