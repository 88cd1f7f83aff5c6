"""A further connection to a peer, which carries only segments and their acknowledgements."""

import logging
from collections import deque
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

import trio

from p2pfl_torrent.overlay.connection.encryptor import ProtocolError, SessionBroken
from p2pfl_torrent.overlay.connection.frame_reader import FrameReader
from p2pfl_torrent.overlay.connection.noise import NoiseSession
from p2pfl_torrent.overlay.connection.segments import OFFSET, IncomingSegment
from p2pfl_torrent.overlay.connection.send_queue import SEGMENT, WINDOW_UPDATE, SendQueue
from p2pfl_torrent.overlay.connection.yamux import YamuxConn
from p2pfl_torrent.overlay.connection.yamux_stream import YamuxStream

log = logging.getLogger(__name__)

ACKNOWLEDGEMENT_DELAY = 0.5  # round trips in which segments are collected for one acknowledgement


@dataclass(frozen=True, slots=True)
class Segment:
    """A part of a stream that is to be sent."""

    stream: YamuxStream
    offset: int
    data: memoryview

    def split(self, size: int) -> tuple[Segment, Segment]:
        """Return the first ``size`` bytes and the rest."""
        first = Segment(self.stream, self.offset, self.data[:size])
        return first, Segment(self.stream, self.offset + size, self.data[size:])

    async def send(self, queue: SendQueue) -> None:
        """Send the segment; MuxedStreamError if the connection or the stream is closed."""
        await queue.send_segment(self.stream.stream_id, (OFFSET.pack(self.offset), self.data))


class FurtherConnection(FrameReader):
    """Passes the segments that it receives to the streams of its main connection.

    py-libp2p does not know it, so it gets no streams, and does not count as a way to the peer.

    Args:
        on_acknowledged: called with the segments that an acknowledgement covers.

    Attributes:
        unacknowledged: the segments that it has taken and that may not have arrived, oldest first.
        unacknowledged_bytes: their data.
        num_acknowledged: segments so far.
    """

    def __init__(
        self,
        session: NoiseSession,
        main: YamuxConn,
        on_acknowledged: Callable[[list[Segment]], None],
    ) -> None:
        super().__init__()
        self.unacknowledged: deque[Segment] = deque()
        self.unacknowledged_bytes = 0
        self.num_acknowledged = 0
        self.event_closed = trio.Event()
        self._session = session
        self._send_queue = SendQueue(session)
        self._has_sent = trio.Event()
        self._has_received = trio.Event()
        self._num_to_acknowledge = 0
        self._main = main
        self._on_acknowledged = on_acknowledged

    async def run(self) -> None:
        """Send and receive until the connection closes. Never raises, unless cancelled."""
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._run_direction, self._send_queue.run)
                nursery.start_soon(self._run_direction, lambda: self._session.receive_all(self))
                nursery.start_soon(self._acknowledge)
                await self.event_closed.wait()
                nursery.cancel_scope.cancel()
        finally:
            self.close_now()

    async def _run_direction(self, run: Callable[[], Awaitable[None]]) -> None:
        try:
            await run()
        except SessionBroken as error:
            log.debug("a further connection with %s ended: %s", self._main.peer_id, error)
        except Exception:  # a bug closes only this connection
            log.exception("a further connection with %s failed", self._main.peer_id)
        finally:
            self.close_now()

    async def _acknowledge(self) -> None:
        while True:
            await self._has_received.wait()
            waiting_for = self._has_received
            await trio.sleep(ACKNOWLEDGEMENT_DELAY * self._main.round_trip)
            if self._has_received is waiting_for:  # else a segment has taken it along
                self._queue_acknowledgement()

    def _queue_acknowledgement(self) -> None:
        if self._num_to_acknowledge:
            self._send_queue.send_window_update(0, self._num_to_acknowledge)
            self._num_to_acknowledge = 0
            self._has_received = trio.Event()

    @property
    def segment_limit(self) -> int:
        """Bytes of data that its next segment may have."""
        return self._send_queue.segment_limit

    async def send(self, segment: Segment) -> None:
        """Send a segment, and keep it. Raises MuxedStreamError if the connection is closed."""
        self.unacknowledged.append(segment)
        self.unacknowledged_bytes += len(segment.data)
        self._has_sent.set()
        self._queue_acknowledgement()
        await segment.send(self._send_queue)

    async def wait_for_unacknowledged(self) -> None:
        """Wait until there is an unacknowledged segment."""
        while not self.unacknowledged:
            self._has_sent = trio.Event()
            await self._has_sent.wait()

    def close_now(self) -> None:
        """Close the connection without waiting."""
        self.event_closed.set()
        self._session.close_now()
        self._send_queue.close()

    def _on_header(
        self, version: int, frame_type: int, flags: int, stream_id: int, length: int
    ) -> None:
        if version or flags or frame_type not in (SEGMENT, WINDOW_UPDATE):
            raise ProtocolError("neither a segment nor an acknowledgement")
        if frame_type == SEGMENT:
            self._body = IncomingSegment(stream_id, length, self._main.on_segment)
            self._body_left = length
            return
        if stream_id or not 0 < length <= len(self.unacknowledged):
            raise ProtocolError("an acknowledgement of segments that were not sent")
        self.num_acknowledged += length
        segments = [self.unacknowledged.popleft() for _ in range(length)]
        self.unacknowledged_bytes -= sum(len(segment.data) for segment in segments)
        self._on_acknowledged(segments)

    def _on_body_received(self) -> None:
        if not self._body_left:
            self._body = None
            self._num_to_acknowledge += 1
            self._has_received.set()

    def _on_empty_message(self) -> None:
        raise ProtocolError("an empty message")
