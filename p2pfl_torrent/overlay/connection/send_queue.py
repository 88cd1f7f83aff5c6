"""Queues what one connection has to send: control frames, window updates and data frames.

* Control frames (12 bytes) and window updates go first, and nobody waits for them.
* Each stream has at most one data frame in the queue, so streams take turns and the queue stays
  short. At the link's last rate, a frame takes at most a quarter of a second, or 10 ms if it has
  more than 64 KiB. The first frames are the shortest, because the rate is not known yet.
* A data frame is sent completely or not at all, even if the task that waits for it is cancelled. If
  nothing else is queued and the kernel accepts the frame at once, the caller's task sends it.
  Otherwise one task of the connection does.
"""

import struct
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Protocol

import trio
from libp2p.stream_muxer.exceptions import MuxedStreamError

from p2pfl_torrent.overlay.connection.encryptor import (
    MAX_PLAINTEXT,
    PendingSend,
    SessionBroken,
    split_messages,
)
from p2pfl_torrent.overlay.limits import MAX_CONTROL_FRAMES, MAX_QUEUED_REPLIES

Bytes = bytes | bytearray | memoryview

HEADER = struct.Struct("!BBHII")  # version, type, flags, stream, length
DATA, WINDOW_UPDATE, PING, GO_AWAY = range(4)
SEGMENT = 4  # not of yamux; sent only to a peer that has agreed on further connections
SYN, ACK, FIN, RST = 1, 2, 4, 8

MAX_COPIED_PART = 4 << 10
"""Parts of up to this size are copied behind the frame's header, which is cheaper than another
Noise message."""

MIN_FRAME = 4 << 10
MEDIUM_FRAME = 64 << 10
MAX_FRAME = 1 << 20
"""Bytes of payload. Other implementations, such as rust-yamux, close a connection if a frame is
longer."""

MAX_SEGMENT = 440 << 10  # bytes of data; one system call sends that much
SEGMENT_SHARE = 0.48
"""A segment has this share of a data frame's length, because it holds up later segments on other
connections. With its headers, that share of a MEDIUM_FRAME fits into a small buffer for sending."""

SLOW_FRAME = 0.25
"""Seconds. If a frame of up to MEDIUM_FRAME bytes takes longer, the next one is made so short that
it would not have. Heartbeats and window updates then wait less. A lower value would make frames
tiny on a busy machine, where each one waits for other tasks."""

FAST_FRAME = 0.01
"""Seconds that a frame of more than MEDIUM_FRAME bytes may take. A frame cannot be shortened once
it has begun, so if the link drops to a hundredth of its rate, control frames wait a hundred times
as long."""

UNSENT_DIVISOR = 4
"""The kernel may hold 1/UNSENT_DIVISOR of a frame that was not sent yet. Less would take many small
system calls (trio's default of 16 KiB takes a tenth more CPU time). More would delay control
frames."""


TIME_SLICE = 0.002
"""Seconds for which a stream may send without letting other tasks run, while the kernel accepts
everything."""


class Session(Protocol):
    """The encrypted connection that sends the frames."""

    def limit_unsent(self, size: int) -> None:
        """Limit the data that waits in the kernel."""
        ...

    def start_sending(self, messages: Iterable[memoryview], size: int) -> PendingSend:
        """Start to send messages. They must be sent completely before others are started."""
        ...

    def send_available(self, sending: PendingSend) -> bool:
        """Send what the kernel accepts at once, and return whether that was all.

        Raises SessionBroken.
        """
        ...

    async def send_rest(self, sending: PendingSend) -> None:
        """Send the rest. Raises SessionBroken."""
        ...


class SendingStream(Protocol):
    """A stream that sends frames."""

    stream_id: int

    def frame_cancelled(self, count: int) -> None:
        """A queued frame with ``count`` bytes was cancelled before it was sent."""
        ...


class _Frame:
    """A data frame in the queue."""

    __slots__ = ("_parts", "started", "done", "flags", "frame_type", "stream_id", "sent", "size")

    def __init__(
        self,
        stream_id: int,
        parts: Sequence[Bytes],
        size: int,
        flags: int = 0,
        frame_type: int = DATA,
    ) -> None:
        self.frame_type = frame_type
        self.stream_id = stream_id
        self.size = size
        self.flags = flags
        self.started = False
        self.sent = False
        self.done = trio.Event()
        self._parts = parts

    @property
    def header(self) -> bytes:
        return HEADER.pack(0, self.frame_type, self.flags, self.stream_id, self.size)

    def messages(self, prefix: bytes) -> Iterator[memoryview]:
        """The Noise messages of this frame, beginning with ``prefix``.

        Small parts are joined with what is before them, and large ones are sent without a copy.
        """
        joined, index = bytearray(prefix), 0
        while index < len(self._parts) and len(self._parts[index]) <= MAX_COPIED_PART >= len(
            joined
        ):
            joined += self._parts[index]
            index += 1
        yield from split_messages(joined)
        for position in range(index, len(self._parts)):
            start = 0
            # Look it up each time, since copy_data() may replace it.
            while start < len(self._parts[position]):
                yield memoryview(self._parts[position])[start : start + MAX_PLAINTEXT]
                start += MAX_PLAINTEXT

    def copy_data(self) -> None:
        """Copy the data, because the cancelled caller may change it before it is sent."""
        self._parts = [bytes(part) for part in self._parts]


class SendQueue:
    """The send queue of one connection, see the module's description.

    Attributes:
        frame_limit: bytes of payload that the next frame may have.
        bytes_sent: bytes of payload sent so far.
    """

    def __init__(self, session: Session) -> None:
        self._session = session
        self.frame_limit = MIN_FRAME
        self._session.limit_unsent(MIN_FRAME)
        self._control: deque[bytes] = deque()
        self._window_updates: dict[int, int] = {}
        self._frames: deque[_Frame] = deque()
        self._wake = trio.Event()
        self._drained = trio.Event()
        self._closed = False
        self._busy = True  # False only while run() waits for work
        self._slice_end = 0.0  # when the sending stream has to let other tasks run
        # A frame of which ``send_data`` sent a part, for run() to complete.
        self._current: tuple[_Frame, PendingSend] | None = None
        self.bytes_sent = 0

    # Control frames, which are queued without waiting

    def send_control(self, frame_type: int, flags: int, stream_id: int, length: int = 0) -> None:
        """Queue a control frame, before all data."""
        self._control.append(HEADER.pack(0, frame_type, flags, stream_id, length))
        self._wake.set()

    def send_reply(self, frame_type: int, flags: int, stream_id: int, length: int = 0) -> None:
        """Queue a reply to the other side, which could otherwise make the queue grow without limit.

        Raises:
            SessionBroken: too many replies are queued already.
        """
        if len(self._control) >= MAX_QUEUED_REPLIES:
            raise SessionBroken("the other side does not read the replies to its requests")
        self.send_control(frame_type, flags, stream_id, length)

    def send_window_update(self, stream_id: int, count: int) -> None:
        """Allow the other side to send ``count`` more bytes on a stream."""
        self._window_updates[stream_id] = self._window_updates.get(stream_id, 0) + count
        self._wake.set()

    def send_fin(self, stream_id: int) -> None:
        """Announce the end of a stream, after its queued data."""
        if any(frame.stream_id == stream_id for frame in self._frames):
            self._frames.append(_Frame(stream_id, [], 0, FIN))
        else:
            self.send_control(WINDOW_UPDATE, FIN, stream_id)

    def cancel_window_updates(self, stream_id: int) -> None:
        """Cancel the window updates of a stream."""
        self._window_updates.pop(stream_id, None)

    def cancel_frames(self, stream_id: int) -> None:
        """Cancel the queued frames of a stream. One that is being sent is completed."""
        for frame in [frame for frame in self._frames if frame.stream_id == stream_id]:
            self._frames.remove(frame)
            frame.done.set()

    async def wait_for_space(self) -> None:
        """Wait until few control frames are queued, before an action that will add some.

        Raises:
            MuxedStreamError: the connection is closed.
        """
        await trio.lowlevel.checkpoint()
        while len(self._control) >= MAX_CONTROL_FRAMES and not self._closed:
            await self._wait_until_drained()
        if self._closed:
            raise MuxedStreamError("the connection is closed")

    async def flush(self) -> None:
        """Wait until all control frames were sent, or the connection is closed."""
        while self._control and not self._closed:
            await self._wait_until_drained()

    async def _wait_until_drained(self) -> None:
        if self._drained.is_set():
            self._drained = trio.Event()
        await self._drained.wait()

    # Data

    async def send_data(self, stream: SendingStream, parts: Sequence[Bytes], size: int) -> None:
        """Send one data frame of ``size`` bytes, completely or not at all, even if cancelled.

        Raises:
            MuxedStreamError: the stream or the connection is closed.
        """
        await self._send_frame(_Frame(stream.stream_id, parts, size), stream.frame_cancelled)

    async def send_segment(self, stream_id: int, parts: Sequence[Bytes]) -> None:
        """Send one SEGMENT frame, as ``send_data`` sends a data frame."""
        await self._send_frame(_Frame(stream_id, parts, sum(map(len, parts)), frame_type=SEGMENT))

    @property
    def segment_limit(self) -> int:
        """Bytes of data that the next segment may have."""
        return min(MAX_SEGMENT, int(self.frame_limit * SEGMENT_SHARE))

    async def _send_frame(
        self, frame: _Frame, on_cancelled: Callable[[int], None] = lambda size: None
    ) -> None:
        if self._closed:
            raise MuxedStreamError("the connection is closed")
        if self._is_empty() and not self._busy:
            if self._send_at_once(frame):
                await self._let_other_tasks_run()
                return
            # The kernel accepted only a part, and ``run`` sends the rest.
        else:
            self._frames.append(frame)
        self._wake.set()
        try:
            await frame.done.wait()
        except trio.Cancelled:
            if frame.started:
                frame.copy_data()
            elif frame in self._frames:
                self._frames.remove(frame)
                on_cancelled(frame.size)
            raise
        if not frame.sent:
            raise MuxedStreamError("the stream or its connection is closed")

    async def _let_other_tasks_run(self) -> None:
        """Check for cancellation, and let other tasks run if they have not for TIME_SLICE seconds.

        A turn of the event loop costs as much as sending a small frame.
        """
        if time.monotonic() < self._slice_end:
            await trio.lowlevel.checkpoint_if_cancelled()
        else:
            await trio.lowlevel.checkpoint()
            self._slice_end = time.monotonic() + TIME_SLICE

    def _is_empty(self) -> bool:
        return not (self._current or self._control or self._window_updates or self._frames)

    def _send_at_once(self, frame: _Frame) -> bool:
        """Send what the kernel accepts without waiting. Returns whether that was all of it."""
        frame.started = True
        prefix = frame.header
        try:
            sending = self._session.start_sending(frame.messages(prefix), len(prefix) + frame.size)
            if not self._session.send_available(sending):
                self._current = frame, sending
                return False
        except SessionBroken as error:  # the receiving task will close the connection
            raise MuxedStreamError(str(error)) from error
        self._on_frame_sent(frame, 0.0)
        return True

    # The sending task

    async def run(self) -> None:
        """Send everything that is queued, until the connection breaks with SessionBroken."""
        while True:
            # The frame that set the event may have been cancelled since, so check again.
            while self._is_empty():
                self._busy = False
                self._wake = trio.Event()
                await self._wake.wait()
            self._busy = True
            if self._current:
                (frame, sending), self._current = self._current, None
                with self._sending(frame):
                    await self._session.send_rest(sending)
            else:
                await self._send_next()

    async def _send_next(self) -> None:
        """Send all control frames and window updates, then one data frame."""
        num_control = len(self._control)
        control = b"".join(self._control) + b"".join(
            HEADER.pack(0, WINDOW_UPDATE, 0, number, count)
            for number, count in self._window_updates.items()
        )
        self._window_updates.clear()
        if self._frames:
            frame = self._frames.popleft()
            prefix = control + frame.header
            with self._sending(frame):
                sending = self._session.start_sending(
                    frame.messages(prefix), len(prefix) + frame.size
                )
                await self._session.send_rest(sending)
        else:
            await self._session.send_rest(
                self._session.start_sending(split_messages(control), len(control))
            )
        for _ in range(num_control):
            self._control.popleft()
        self._drained.set()

    @contextmanager
    def _sending(self, frame: _Frame) -> Iterator[None]:
        """Mark a frame as begun, and tell the waiting task when sending it has ended or failed."""
        frame.started = True
        began = trio.current_time()
        try:
            yield
            self._on_frame_sent(frame, trio.current_time() - began)
        finally:
            frame.done.set()

    def _on_frame_sent(self, frame: _Frame, seconds: float) -> None:
        frame.sent = True
        self.bytes_sent += frame.size
        share = SEGMENT_SHARE if frame.frame_type == SEGMENT else 1
        self._adapt_frame_limit(int(frame.size / share), seconds / share)

    def _adapt_frame_limit(self, size: int, seconds: float) -> None:
        limit, longer = self.frame_limit, min(MAX_FRAME, self.frame_limit * 2)
        fitting = _frame_size_for(size / seconds) if seconds else MAX_FRAME
        if seconds > (FAST_FRAME if size > MEDIUM_FRAME else SLOW_FRAME):
            self.frame_limit = max(MIN_FRAME, min(limit, fitting))
        elif size >= limit and fitting >= longer:
            self.frame_limit = longer
        if self.frame_limit != limit:
            self._session.limit_unsent(max(MIN_FRAME, self.frame_limit // UNSENT_DIVISOR))

    def close(self) -> None:
        """Close the queue, and wake all waiting tasks."""
        self._closed = True
        self._drained.set()
        for frame in self._frames:
            frame.done.set()
        self._frames.clear()
        if self._current:  # run() was cancelled before it could send this frame
            (frame, sending), self._current = self._current, None
            sending.release_buffer()
            frame.done.set()


def _frame_size_for(rate: float) -> int:
    """The longest frame for a link that carries ``rate`` bytes a second."""
    return int(max(rate * FAST_FRAME, min(MEDIUM_FRAME, rate * SLOW_FRAME)))
