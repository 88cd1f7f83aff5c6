"""Spreads the data of streams over a main connection and its further ones.

The data is cut into segments, and each connection takes the next one as soon as its socket has
room. A further connection keeps its segments until they are acknowledged. If it breaks or stalls,
the others send them again, and the stream notices only a delay.

The socket of a WebSocket has room long after its path is full, since a proxy or our own bridge
buffers what it sends. Such connections take segments by their unacknowledged bytes instead.
"""

from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial

import trio
from libp2p.stream_muxer.exceptions import MuxedStreamError

from p2pfl_torrent.overlay.connection.noise import NoiseSession
from p2pfl_torrent.overlay.connection.yamux import YamuxConn
from p2pfl_torrent.overlay.parallel.further_connection import FurtherConnection, Segment

SHORT_SEGMENT = 31 << 10  # bytes
SEGMENT_SECONDS = 0.01
"""A segment is longer than SHORT_SEGMENT only if the host has sent that much in this time. A long
one saves CPU time, but holds up later segments if its connection turns out to be slow."""

SEGMENT_OVERHEAD = 512  # bytes of memory that a kept segment takes besides its data

STALLED_CHECKS = 4
"""Checks in a row without an acknowledgement, while the main connection answers pings,
after which a further connection is closed. TCP can repeat a packet twice in that time."""

CHECK_SECONDS = 0.25
CHECK_ROUND_TRIPS = 2  # between two checks, in addition to CHECK_SECONDS


class ConnectionGroup:
    """A main connection and its further ones.

    Args:
        on_acknowledged: called with the bytes that an acknowledgement covers.
        max_unacknowledged: returns how many bytes the further connections may keep together.

    Attributes:
        further: the open further connections, by their slots.
        lost_slots: those whose connections have closed and were not replaced.
        carries_circuits: whether they are a hop of circuits: between a peer and its relay.
    """

    def __init__(
        self,
        main: YamuxConn,
        on_acknowledged: Callable[[int], None],
        max_unacknowledged: Callable[[], int],
    ) -> None:
        self.main = main
        self.further: dict[int, FurtherConnection] = {}
        self.lost_slots: set[int] = set()
        self.carries_circuits = False
        self._on_acknowledged = on_acknowledged
        self._max_unacknowledged = max_unacknowledged
        self._queue: deque[Segment] = deque()
        self._queued_bytes = 0
        self._longest_segment = SHORT_SEGMENT
        self._is_buffered = main.secured_conn.path.local is None  # as a WebSocket is
        self._is_closed = False
        self._nursery: trio.Nursery | None = None  # while ``run`` runs
        self._idle_senders = trio.lowlevel.ParkingLot()  # tasks that wait for a segment
        self._writers = trio.lowlevel.ParkingLot()  # tasks that wait until the queue is empty

    async def run(self) -> None:
        """Send segments until the main connection closes, and then close the further ones."""
        try:
            async with trio.open_nursery() as self._nursery:
                self._nursery.start_soon(self._send_on_main)
                await self.main.event_closed.wait()
                self._nursery.cancel_scope.cancel()
        finally:
            self._nursery = None
            self._is_closed = True
            self._queue.clear()
            self._queued_bytes = 0
            self._writers.unpark_all()

    def add(self, slot: int, session: NoiseSession) -> FurtherConnection:
        """Run a further connection, in place of any other in its slot."""
        connection = FurtherConnection(session, self.main, self._release)
        if self._nursery is None or self.main.is_closed:
            connection.close_now()
            return connection
        if slot in self.further:
            self.further[slot].close_now()
        self.further[slot] = connection
        self.lost_slots.discard(slot)
        self._nursery.start_soon(self._run_further, slot, connection)
        return connection

    def close_further(self, first_slot: int = 1) -> None:
        """Close the further connections from a slot on."""
        for slot, connection in self.further.items():
            if slot >= first_slot:
                connection.close_now()

    @property
    def unacknowledged_bytes(self) -> int:
        """What the main connection would have to send again if the further ones closed now."""
        return sum(connection.unacknowledged_bytes for connection in self.further.values())

    @property
    def held_bytes(self) -> int:
        """The memory of all segments that are queued or unacknowledged."""
        count = len(self._queue) + sum(len(each.unacknowledged) for each in self.further.values())
        return self._queued_bytes + self.unacknowledged_bytes + count * SEGMENT_OVERHEAD

    # Sending

    def fit_segments_to(self, host_rate: float) -> None:
        """Allow the segments that a rate of the host needs, in bytes per second."""
        self._longest_segment = max(self._longest_segment, int(host_rate * SEGMENT_SECONDS))

    async def send(self, segment: Segment) -> None:
        """Send a segment in parts, also if cancelled. Returns when connections have taken them all.

        Raises:
            MuxedStreamError: the main connection is closed.
        """
        if not self._is_closed:
            self._queue.append(segment)
            self._queued_bytes += len(segment.data)
            self._idle_senders.unpark_all()
            await self._writers.park()
        if self._is_closed:
            raise MuxedStreamError("the connection is closed")

    async def _wait_for_segment(self, may_take: Callable[[], bool]) -> None:
        await trio.lowlevel.checkpoint()  # so that the connections take turns
        while not (self._queue and may_take()):
            await self._idle_senders.park()

    def _take(self, limit: int) -> Segment | None:
        """Take up to ``limit`` bytes from the queue; None if their stream was reset."""
        limit = min(limit, self._longest_segment)
        segment = self._queue.popleft()
        is_reset = segment.stream.send_closed
        if len(segment.data) > limit and not is_reset:
            segment, rest = segment.split(limit)
            self._queue.appendleft(rest)
        self._queued_bytes -= len(segment.data)
        if not self._queue:
            self._writers.unpark_all()
        elif self._is_buffered:  # another connection may now have the shortest queue
            self._idle_senders.unpark_all()
        return None if is_reset else segment

    async def _send_on_main(self) -> None:
        queue = self.main.send_queue
        while True:
            await self._wait_for_segment(self._is_turn_of_main)
            if segment := self._take(queue.segment_limit):
                with suppress(MuxedStreamError):  # the stream or the connection is closed
                    await segment.send(queue)
                segment.stream.segment_delivered(len(segment.data))

    async def _send_on_further(self, connection: FurtherConnection) -> None:
        with suppress(MuxedStreamError):  # the connection is closed
            while True:
                await self._wait_for_segment(partial(self._is_turn_of, connection))
                if segment := self._take(connection.segment_limit):
                    await connection.send(segment)
        connection.close_now()

    def _is_turn_of_main(self) -> bool:
        """Whether it may take a segment. A buffered one seldom does, so that credit passes fast."""
        return not (self._is_buffered and self.unacknowledged_bytes)

    def _is_turn_of(self, connection: FurtherConnection) -> bool:
        if not self._can_keep_more():
            return False
        mean = self.unacknowledged_bytes / max(1, len(self.further))
        return not self._is_buffered or connection.unacknowledged_bytes <= mean

    def _can_keep_more(self) -> bool:
        return self.held_bytes - self._queued_bytes < self._max_unacknowledged()

    def _release(self, acknowledged: list[Segment]) -> None:
        for segment in acknowledged:
            segment.stream.segment_delivered(len(segment.data))
        self._on_acknowledged(sum(len(segment.data) for segment in acknowledged))
        if self._queue:
            self._idle_senders.unpark_all()

    # Faults

    async def _run_further(self, slot: int, connection: FurtherConnection) -> None:
        """Run a further connection, and leave its unacknowledged segments to the others."""
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._send_on_further, connection)
                nursery.start_soon(self._close_if_stalled, connection)
                await connection.run()
                nursery.cancel_scope.cancel()
        finally:
            if self.further.get(slot) is connection:
                del self.further[slot]
                self.lost_slots.add(slot)
            self._queue.extendleft(reversed(connection.unacknowledged))
            self._queued_bytes += connection.unacknowledged_bytes
            self._idle_senders.unpark_all()

    async def _close_if_stalled(self, connection: FurtherConnection) -> None:
        """Close a further connection that is silent while the main connection answers.

        If both are silent, the other side or the whole link has paused, and closing gains nothing.
        """
        silent_checks = 0
        while silent_checks < STALLED_CHECKS:
            await connection.wait_for_unacknowledged()
            num_acknowledged = connection.num_acknowledged
            num_answers = self.main.num_answered_pings
            if silent_checks:
                self.main.ping_once()
            else:
                counts_before = {each: each.num_acknowledged for each in self.further.values()}
            await trio.sleep(CHECK_SECONDS + CHECK_ROUND_TRIPS * self.main.round_trip)
            if connection.num_acknowledged > num_acknowledged:
                silent_checks = 0
            elif not silent_checks or self.main.num_answered_pings > num_answers:
                silent_checks += 1
        connection.close_now()
        if self.carries_circuits:
            # A firewall may have forgotten the idle ones too. If the segment stalled on each in
            # turn, its circuit would be silent for so long that a member is suspected.
            for other, count in counts_before.items():
                if other.num_acknowledged == count:
                    other.close_now()
