"""Receives segments: parts of a stream that name their offset, and so can take any connection.

docs/specs/parallel-connections.md has their format.
"""

import heapq
import struct
from collections.abc import Callable

from p2pfl_torrent.overlay.connection.encryptor import ProtocolError
from p2pfl_torrent.overlay.connection.receive_buffer import FRAME_OVERHEAD
from p2pfl_torrent.overlay.connection.send_queue import MAX_SEGMENT

OFFSET = struct.Struct("!Q")

MAX_EARLY_SEGMENTS = 32_768
"""Segments of one stream that wait for an earlier one. The largest window holds 19,200 of the
shortest ones into which a sender cuts its data."""

WINDOW_PER_EARLY_SEGMENT = 512
"""A circuit may have only one early segment for so many bytes of its window. Tiny ones would
otherwise take far more of a relay's memory than the window allows."""


class IncomingSegment:
    """Collects the body of one SEGMENT frame. It is a ``Sink``.

    Args:
        length: bytes of the body, according to the frame's header.
        on_complete: called with the stream's number, the offset and the data.

    Raises:
        ProtocolError: the segment has no data, or too much.
    """

    def __init__(
        self, stream_id: int, length: int, on_complete: Callable[[int, int, memoryview], None]
    ) -> None:
        if not 0 < length - OFFSET.size <= MAX_SEGMENT:
            raise ProtocolError("a segment of a forbidden length")
        self._stream_id = stream_id
        self._on_complete = on_complete
        self._body = memoryview(bytearray(length))
        self._filled = 0

    def get_buffer(self) -> memoryview:
        return self._body[self._filled :]

    def buffer_updated(self, count: int) -> None:
        self._filled += count
        if self._filled == len(self._body):
            (offset,) = OFFSET.unpack_from(self._body)
            self._on_complete(self._stream_id, offset, self._body[OFFSET.size :])

    def data_received(self, data: memoryview) -> None:
        self._body[self._filled : self._filled + len(data)] = data
        self.buffer_updated(len(data))


class EarlySegments:
    """The segments of one stream that wait for earlier bytes.

    Args:
        on_change: called with each change of the bytes of memory that they take.
    """

    __slots__ = ("_data_bytes", "_heap", "_num_added", "_on_change")

    def __init__(self, on_change: Callable[[int], None]) -> None:
        self._on_change = on_change
        self._heap: list[tuple[int, int, memoryview]] = []  # the offset, a tie-break and the data
        self._num_added = 0
        self._data_bytes = 0

    def add(
        self, offset: int, data: memoryview, max_bytes: int, max_count: int = MAX_EARLY_SEGMENTS
    ) -> None:
        """Keep a segment; ProtocolError if there are too many, or more than ``max_bytes``."""
        if len(self._heap) >= max_count or self._data_bytes + len(data) > max_bytes:
            raise ProtocolError("too many segments wait for an earlier one")
        self._num_added += 1
        heapq.heappush(self._heap, (offset, self._num_added, data))
        self._data_bytes += len(data)
        self._on_change(len(data) + FRAME_OVERHEAD)

    def take(self, position: int) -> memoryview | None:
        """Remove and return data that begins at a position; None if there is none."""
        while self._heap and self._heap[0][0] <= position:
            offset, data = self._pop()
            if rest := data[position - offset :]:
                return rest
        return None

    def clear(self) -> None:
        """Drop all segments."""
        while self._heap:
            self._pop()

    def _pop(self) -> tuple[int, memoryview]:
        offset, _, data = heapq.heappop(self._heap)
        self._data_bytes -= len(data)
        self._on_change(-len(data) - FRAME_OVERHEAD)
        return offset, data
