"""Buffers the data received on one stream until it is read, as bytes or as frames.

The connection's task adds data without waiting, and one other task reads it.
"""

from collections import deque
from collections.abc import Callable

import trio

from p2pfl_torrent.core.errors import RemoteProtocolError
from p2pfl_torrent.drivers.buffer_pool import BufferPool
from p2pfl_torrent.overlay.connection.reservations import Reservation, Reservations
from p2pfl_torrent.overlay.limits import MIN_PROGRESS, STALL_TIMEOUT

BodySizeFunction = Callable[[bytearray], int]
"""Returns the size of a frame's body, given its header. Raises RemoteProtocolError if it is
invalid."""

FRAME_OVERHEAD = 256  # bytes of memory that a waiting frame takes besides its body

SMALL_FRAME = 48 << 10  # bytes of body
FRAMES_IN_A_ROW = 16
"""Small frames that are read before other tasks run again. Handling them takes milliseconds, and
the replies leave together."""

MAX_READY_FRAMES = 64
"""Complete frames that wait to be read. Data behind them is kept unparsed: a window can hold a
million tiny frames, and each parsed one takes FRAME_OVERHEAD bytes."""

MAX_UNRESERVED = 16 << 10
"""Messages up to this size need no reservation. That is a mebibyte for 64 streams."""

_NOTHING = memoryview(b"")


def _do_nothing(count: int) -> None:
    pass


class ReceiveBuffer:
    """Buffers what one stream receives.

    A reader that waits for a message provides memory for it, so that the bytes are decrypted
    directly into their final place. ``get_buffer``, ``buffer_updated`` and ``data_received`` work
    as in :class:`asyncio.BufferedProtocol` and :class:`asyncio.Protocol`.

    Attributes:
        held_bytes: bytes of memory that the received data takes.
        end_reason: the reason why no more data will come, or None.
    """

    __slots__ = (
        "_body_bytes", "_buffer", "_changed", "_credited", "_filled", "_frames", "_frames_in_a_row",
        "_header", "_header_size", "_is_paused", "_lent_body", "_message_memory", "_on_change",
        "_pending", "_progress_mark", "_progress_time", "_reservation", "_reservations",
        "_return_credit", "_buffer_pool", "_withheld_credit", "end_reason", "held_bytes",
    )  # fmt: skip

    def __init__(
        self,
        return_credit: Callable[[int], None],
        on_change: Callable[[int], None],
        buffer_pool: BufferPool,
        reservations: Reservations,
    ) -> None:
        """Create an empty buffer.

        Args:
            return_credit: called with the number of bytes that the other side may send again.
            on_change: called with each change of ``held_bytes``.
        """
        self._return_credit = return_credit
        self._on_change = on_change
        self._buffer_pool = buffer_pool  # provides the memory for the bodies of frames
        self._reservations = reservations
        self._pending = bytearray()
        self._credited = 0  # leading bytes of _pending whose credit was already returned
        self._buffer = _NOTHING
        self._filled = 0
        self._message_memory = 0  # bytes of memory for the message that the reader waits for
        self._changed: trio.Event | None = None
        self.held_bytes = 0
        self.end_reason: Exception | None = None
        # For frames only:
        self._body_bytes: BodySizeFunction | None = None
        self._header_size = 0
        self._header: bytearray | None = None
        self._reservation: Reservation | None = None  # for a long body that is being received
        self._is_paused = False  # MAX_READY_FRAMES frames are complete
        self._frames: deque[tuple[bytearray, memoryview, Reservation | None]] = deque()
        self._lent_body = _NOTHING
        self._withheld_credit = 0
        self._progress_mark = 0  # bytes of the body when its progress was last checked
        self._progress_time: float | None = None  # of that check; None before the reader waits
        self._frames_in_a_row = 0

    # Called by the connection

    def get_buffer(self) -> memoryview:
        """The memory for the next bytes, or an empty view if there is none yet."""
        return self._buffer[self._filled :]

    def buffer_updated(self, count: int) -> None:
        """Record that ``count`` bytes were written to the memory from ``get_buffer``."""
        self._filled += count
        if self._body_bytes is None:
            self._return_credit(count)
            if self._filled == len(self._buffer):
                self._wake_reader()
            return
        self._withheld_credit += count
        if not self._frames:  # the reader waits for this frame
            self._return_withheld_credit()
        if self._filled == len(self._buffer):
            self._on_buffer_full()

    def data_received(self, data: memoryview) -> None:
        """Add the next bytes."""
        while data:
            count = min(len(self._buffer) - self._filled, len(data))
            if not count:
                break
            self._buffer[self._filled : self._filled + count] = data[:count]
            data = data[count:]
            self.buffer_updated(count)
        if data and self.end_reason is None:
            self._pending += data
            self._change_held(len(data))
            self._wake_reader()

    def end_stream(self, reason: Exception) -> None:
        """End the stream. Readers get the data received so far, and then ``reason`` is raised."""
        if self.end_reason is None:
            self.end_reason = reason
        body = self._reservation
        if body is not None and not body.is_granted:
            self._reservation = None
            self._reservations.release(body)
            # All of it was received, so no reservation is needed.
            if len(self._pending) >= body.size:
                self._acquire_body_buffer(body.size)
                self._parse()
        self._wake_reader()

    def detach(self) -> None:
        """Detach from the connection, which is done with this stream. Data can still be read."""
        self._return_credit = self._on_change = _do_nothing
        self._release_reservations()

    def discard(self) -> None:
        """Discard all data that was not read."""
        self._change_held(-self.held_bytes)
        self._message_memory = 0
        self._buffer, self._filled, self._header = _NOTHING, 0, None
        self._is_paused = False
        self._pending.clear()
        self._credited = 0
        self._release_reservations()
        self._frames.clear()

    def _parse(self) -> None:
        """Split the pending bytes into frames, as far as there is memory for them."""
        while count := min(len(self._buffer) - self._filled, len(self._pending)):
            self._buffer[self._filled : self._filled + count] = self._pending[:count]
            del self._pending[:count]
            self._change_held(-count)
            self.buffer_updated(count)

    def _on_buffer_full(self) -> None:
        """Handle a complete header or body."""
        if self._header is None and not self._prepare_body():
            return
        assert self._header is not None
        self._frames.append((self._header, self._buffer, self._reservation))
        self._change_held(FRAME_OVERHEAD)
        self._header = self._reservation = None
        self._is_paused = len(self._frames) >= MAX_READY_FRAMES
        self._expect_header()
        self._wake_reader()

    def _expect_header(self) -> None:
        size = 0 if self._is_paused else self._header_size
        self._buffer, self._filled = memoryview(bytearray(size)), 0

    def _prepare_body(self) -> bool:
        """Prepare for the body. Returns whether it is empty, and so complete."""
        assert self._body_bytes is not None
        head = self._buffer.obj
        assert isinstance(head, bytearray)
        self._buffer, self._filled = _NOTHING, 0
        try:
            size = self._body_bytes(head)
        except RemoteProtocolError as error:
            self._change_held(-len(self._pending))
            self._pending.clear()
            self.end_stream(error)
            return False
        self._header = head
        if self.end_reason is not None and len(self._pending) < size:
            return False  # the rest of the body will not come
        if self.end_reason is None and size > MAX_UNRESERVED:
            self._reservation = self._reservations.request(size, self._start_body)
            if not self._reservation.is_granted:
                return False
        self._acquire_body_buffer(size)
        return not size

    def _acquire_body_buffer(self, size: int) -> None:
        self._change_held(size)
        self._buffer, self._filled = self._buffer_pool.acquire(size), 0
        self._progress_mark, self._progress_time = 0, None
        self._wake_reader()

    def _start_body(self) -> None:
        """Receive the body, now that its memory was granted."""
        assert self._reservation is not None
        self._acquire_body_buffer(self._reservation.size)
        self._parse()

    def _release_reservations(self) -> None:
        """Release all reservations."""
        reserved = [self._reservation, *(body for _, _, body in self._frames)]
        self._reservation = None
        for body in reserved:
            if body is not None:
                self._reservations.release(body)

    def _change_held(self, count: int) -> None:
        self.held_bytes += count
        self._on_change(count)

    def _return_withheld_credit(self, limit: int | None = None) -> None:
        """Return the credit held back so far, or at most ``limit`` of it."""
        count = self._withheld_credit if limit is None else min(limit, self._withheld_credit)
        if count > 0:
            self._withheld_credit -= count
            self._return_credit(count)

    def _wake_reader(self) -> None:
        if self._changed is not None:
            self._changed.set()

    # Called by the reader

    async def _wait(self) -> None:
        if self._changed is not None:
            raise trio.BusyResourceError("two tasks are reading one stream")
        self._changed = trio.Event()
        try:
            await self._changed.wait()
        finally:
            self._changed = None

    def _take_pending(self, count: int) -> bytearray:
        taken = self._pending[:count]
        del self._pending[:count]
        self._change_held(-len(taken))
        paid = min(self._credited, len(taken))
        self._credited -= paid
        self._return_credit(len(taken) - paid)
        return taken

    async def read_some(self, limit: int) -> bytearray:
        """Return up to ``limit`` bytes, and wait for the first. If cancelled, no data is lost."""
        if self._pending:
            await trio.lowlevel.checkpoint()
        while not self._pending:
            await self._wait_for_change()
        return self._take_pending(limit)

    async def read_exactly(self, count: int) -> bytearray:
        """Return exactly ``count`` bytes.

        If cancelled, or if the stream ends early, no data is lost.
        """
        if len(self._pending) >= count:  # let other tasks run during a loop over small messages
            await trio.lowlevel.checkpoint()
            if len(self._pending) >= count:  # the stream may have been reset meanwhile
                return self._take_pending(count)
        if count <= MAX_UNRESERVED:
            return await self._receive_directly(count)
        while not self._pending:  # reserve no memory before the first byte
            await self._wait_for_change()
        message = self._reservations.request(count, self._wake_reader)
        try:
            while not message.is_granted and len(self._pending) < count:
                await self._wait_for_change()
            return (
                self._take_pending(count)
                if len(self._pending) >= count
                else await self._receive_directly(count)
            )
        finally:
            self._reservations.release(message)

    async def _wait_for_change(self) -> None:
        """Wait until something changes. Raises the reason if the stream has ended."""
        if self.end_reason is not None:
            raise self.end_reason.with_traceback(None)
        await self._wait()

    async def _receive_directly(self, count: int) -> bytearray:
        """Receive ``count`` bytes, of which some have not come yet, directly into a new buffer."""
        whole = bytearray(count)
        self._message_memory = count
        self._change_held(count)
        self._buffer, self._filled = memoryview(whole), 0
        already_here = len(self._pending)
        self._buffer[:already_here] = self._take_pending(already_here)
        self._filled = already_here
        try:
            while self._filled < count:
                await self._wait_for_change()
        except BaseException:
            # Keep what was received for a later read.
            self._buffer, received, self._filled = _NOTHING, self._filled, 0
            self._pending[:0] = whole[:received]
            self._credited += received
            self._change_held(received)
            raise
        finally:
            # ``discard`` may have subtracted it already, and set it to 0.
            freed, self._message_memory = self._message_memory, 0
            self._change_held(-freed)
        self._buffer, self._filled = _NOTHING, 0
        return whole

    async def _wait_for_progress(self) -> None:
        """Wait until something changes, or until the progress of a frame's body must be checked.

        Raises the reason if the stream has ended, and trio.TooSlowError if the progress was too
        small.
        """
        if not self._buffer or self._header is None:  # the start of a body wakes the reader
            await self._wait_for_change()
            return
        if self._progress_time is None:
            self._progress_time = trio.current_time()
        with trio.move_on_at(self._progress_time + STALL_TIMEOUT) as deadline:
            await self._wait_for_change()
        if deadline.cancelled_caught and self._buffer and self._header and not self._frames:
            if self._progress_time is not None:  # else another body has begun
                if self._filled - self._progress_mark < MIN_PROGRESS:
                    raise trio.TooSlowError
                self._progress_mark, self._progress_time = self._filled, None

    @property
    def partial_bytes(self) -> int:
        """Bytes received so far of the body that is being received."""
        return self._filled

    @property
    def has_unread_data(self) -> bool:
        """Whether there is data that was not read."""
        return bool(self._pending or self._frames or self._header is not None or self._filled)

    async def read_frame(
        self, head_bytes: int, body_bytes: BodySizeFunction
    ) -> tuple[bytearray, memoryview]:
        """Return the next frame's header and body. After the first call, only frames can be read.

        The body's memory is reused at the next call.

        Raises:
            trio.TooSlowError: less than MIN_PROGRESS bytes of the body came within STALL_TIMEOUT.
            RemoteProtocolError: ``body_bytes`` rejected the header.
        """
        if self._lent_body:
            self._buffer_pool.release(self._lent_body)
            self._lent_body = _NOTHING
        if self._body_bytes is None:  # this is the first call
            self._body_bytes, self._header_size = body_bytes, head_bytes
            self._withheld_credit, self._credited = -self._credited, 0
            self._expect_header()
            self._parse()
        if self._frames:
            # Small frames that are ready are read in a row, then other tasks run.
            self._frames_in_a_row += 1
            if self._frames_in_a_row >= FRAMES_IN_A_ROW or len(self._frames[0][1]) > SMALL_FRAME:
                self._frames_in_a_row = 0
                await trio.lowlevel.checkpoint()
        while not self._frames:
            await self._wait_for_progress()
        head, body, reserved = self._frames.popleft()
        if reserved is not None:
            self._reservations.release(reserved)
        if self._is_paused:
            self._is_paused = False
            self._expect_header()
            self._parse()
        self._lent_body = body
        self._change_held(-len(body) - FRAME_OVERHEAD)
        if self._frames:
            self._return_withheld_credit(len(head) + len(body))
        else:  # the sender may have had no credit until now, so measure its progress from here
            self._progress_mark, self._progress_time = self._filled, None
            self._return_withheld_credit()
        return head, body
