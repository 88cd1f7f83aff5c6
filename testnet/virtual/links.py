"""TCP over the links of a virtual fleet: shared rates, delay, slow start and loss. Pure.

The model works in the middle of the network. What a node sends arrives here after the delay of its
link, and what is passed on arrives after the delay of the other link. It simulates segments of
several packets, which take turns on a link, and no single packets.
"""

import errno
import heapq
import itertools
import math
import random
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from testnet.plans.plan import LinkShape
from testnet.virtual.congestion import DEFAULT, FIRST_WINDOW, MIN_RETRANSMISSION, PAYLOAD, WINDOWS
from testnet.virtual.messages import Credit, Data, Failed, ToNode

HEADERS = 66  # bytes of Ethernet, IP and TCP in each packet
MAX_SEGMENT = 44 * PAYLOAD  # as with segmentation offload
SEGMENT_SECONDS = 0.02  # how long a segment of several packets may occupy a link
UNLIMITED_RATE = 10e9  # bit/s
MIN_DELAY = 0.0005  # seconds; nodes can run side by side only within the delays of their links
FAST_RETRANSMISSION = 1.25  # round trips after which later packets reveal a loss
CREDIT_STEP = 2048  # bytes; less than the smallest credit, so that no sender waits for ever
UNANSWERED_TIMEOUT = 60.0  # seconds after which peers let TCP give up


class Agenda:
    """Calls functions in the order of their virtual times, with the time as first argument."""

    def __init__(self) -> None:
        self._calls: list[tuple[float, int, Callable[..., None], tuple[Any, ...]]] = []
        self._numbers = itertools.count()

    @property
    def next_time(self) -> float:
        """The time of the next call; infinity if there is none."""
        return self._calls[0][0] if self._calls else math.inf

    def call_at(self, when: float, function: Callable[..., None], *arguments: object) -> None:
        """Plan a call. Calls of the same time keep their order."""
        heapq.heappush(self._calls, (when, next(self._numbers), function, arguments))

    def call_next(self) -> None:
        """Make the next call."""
        when, _, function, arguments = heapq.heappop(self._calls)
        function(when, *arguments)


@dataclass(slots=True)
class Lane:
    """One direction of a link.

    Attributes:
        rate: bytes per second.
        flows: how many have data waiting for it.
    """

    rate: float = UNLIMITED_RATE / 8
    flows: int = 0
    free_at: float = 0.0

    def occupy(self, now: float, size: float) -> float:
        """Queue some bytes, and return when they will have passed."""
        self.free_at = max(now, self.free_at) + size / self.rate
        return self.free_at


@dataclass(slots=True, eq=False)
class Host:
    """A node's process as the network sees it.

    Attributes:
        post: delivers a message to the node.
        inbound: the ``errno`` of a connection from outside: 0 if there is no firewall, ETIMEDOUT if
            that drops it.
        blocked: names of the nodes that it is cut off from.
        congestion: the congestion control of what it sends; one of ``WINDOWS``.
    """

    name: str
    address: str
    post: Callable[[ToNode], None]
    inbound: int = 0
    delay: float = MIN_DELAY
    loss: float = 0.0
    up: Lane = field(default_factory=Lane)
    down: Lane = field(default_factory=Lane)
    blocked: frozenset[str] = frozenset()
    listening: set[int] = field(default_factory=set)
    flows: dict[int, Flow] = field(default_factory=dict)  # that it sends, by connection
    is_gone: bool = False
    congestion: str = DEFAULT

    def shape(self, link: LinkShape) -> None:
        """Set the properties of its link."""
        self.up.rate = (link.up or UNLIMITED_RATE) / 8
        self.down.rate = (link.down or UNLIMITED_RATE) / 8
        self.delay = max(MIN_DELAY, link.delay)
        self.loss = link.loss

    def reaches(self, other: Host) -> bool:
        """Return whether no partition separates two hosts."""
        return other.name not in self.blocked and self.name not in other.blocked

    def round_trip(self, other: Host) -> float:
        """Return the seconds of a round trip on idle links."""
        return 2 * (self.delay + other.delay)

    def path_loss(self, other: Host) -> float:
        """Return the share of packets that are lost between two hosts."""
        return 1 - (1 - self.loss) * (1 - other.loss)


class _Segment(NamedTuple):
    """A segment in flight.

    Attributes:
        lateness: seconds by which lost packets delay it.
    """

    answered_at: float
    sent_at: float
    size: int
    lateness: float


class Flow:
    """One direction of a connection.

    Args:
        connection, far_end: the numbers by which the sender and the receiver know the connection.
        chance: decides which packets are lost.
        opens_at: the time before which nothing arrives.

    Attributes:
        reverse: the other direction.
        is_closed: whether the sender has closed its end, and so reads nothing either.
    """

    reverse: Flow

    def __init__(
        self,
        agenda: Agenda,
        connection: int,
        far_end: int,
        source: Host,
        target: Host,
        chance: random.Random,
        opens_at: float,
    ) -> None:
        self.source = source
        self.target = target
        self.is_closed = False
        self._agenda = agenda
        self._connection = connection
        self._far_end = far_end
        self._chance = chance
        self._last_arrival = opens_at
        self._unsent = bytearray()
        self._is_ending = False  # the sender has no more bytes
        self._has_ended = False  # nothing more is sent
        self._is_sending = False
        self._free_at = 0.0  # when the last segment has left
        self._sent = 0
        self._limit = FIRST_WINDOW
        self._window = WINDOWS[source.congestion]()
        self._in_flight = 0
        self._segments: deque[_Segment] = deque()

    def write(self, now: float, data: bytes) -> None:
        """Send bytes; no bytes end the flow."""
        if self._has_ended:
            return
        self._unsent += data
        self._is_ending = self._is_ending or not data
        if self._is_sending:
            return
        self._set_sending(True)
        if now >= self._free_at:
            self._send(now)
        else:
            self._agenda.call_at(self._free_at, self._send)

    def close(self, now: float) -> None:
        """Close the sender's end. What it has written is still sent."""
        self.is_closed = True
        self.source.flows.pop(self._connection, None)
        self.write(now, b"")

    def fail(self, when: float, error: int) -> None:
        """Break the sender's end, which learns of it no earlier than of the data on its way."""
        self._has_ended = True
        self._unsent.clear()
        self._set_sending(False)
        if not self.is_closed:
            at = max(when + self.source.delay, self.reverse._last_arrival)
            self.source.post(Failed(at, self._connection, error))
        self.is_closed = True
        self.source.flows.pop(self._connection, None)

    def _set_sending(self, is_sending: bool) -> None:
        change = is_sending - self._is_sending
        self.source.up.flows += change
        self.target.down.flows += change
        self._is_sending = is_sending

    def _send(self, now: float, waited: float = 0.0) -> None:
        """Send the next segment, or plan another attempt."""
        if self._has_ended:
            return
        round_trip = self.source.round_trip(self.target)
        self._count_acknowledged(now, round_trip)
        is_cut = not self.source.reaches(self.target)
        # A closed end first delivers its own data, unless nobody is left to read that.
        is_reset = self.reverse.is_closed and (self.is_closed or not self.reverse._is_sending)
        if is_cut and waited >= UNANSWERED_TIMEOUT:
            self.fail(now, errno.ETIMEDOUT)
        elif is_cut:
            if waited:
                self._window.note_timeout(now)
            pause = min(waited + round_trip + MIN_RETRANSMISSION, UNANSWERED_TIMEOUT - waited)
            self._agenda.call_at(now + pause, self._send, waited + pause)
        elif is_reset and self._unsent:
            self.fail(now + 2 * self.target.delay, errno.ECONNRESET)
        elif now < self._window.closed_until:
            self._agenda.call_at(self._window.closed_until, self._send)
        elif self._in_flight >= self._window.size:
            self._agenda.call_at(self._segments[0].answered_at, self._send)
        else:
            self._send_segment(now, round_trip)

    def _count_acknowledged(self, now: float, round_trip: float) -> None:
        """Tell the window what has arrived and what was lost. It grows only if it was in use."""
        window = self._window
        is_used = 2 * self._in_flight >= window.size
        while self._segments and self._segments[0].answered_at <= now:
            answered_at, sent_at, size, lateness = self._segments.popleft()
            self._in_flight -= size
            if lateness > 2 * FAST_RETRANSMISSION * round_trip + MIN_RETRANSMISSION:
                window.note_timeout(sent_at + lateness)  # the repetitions were lost too
            elif lateness:
                window.note_loss(answered_at, sent_at)
            if is_used:
                window.grow(answered_at, sent_at, size, round_trip)

    def _send_segment(self, now: float, round_trip: float) -> None:
        source = self.source
        target = self.target
        if not self._segments:
            self._window.resume(now - self._free_at, round_trip)
        fitting = int(SEGMENT_SECONDS * min(source.up.rate, target.down.rate))
        room = min(MAX_SEGMENT, fitting, int(self._window.size) - self._in_flight)
        data = bytes(self._unsent[: max(PAYLOAD, room - room % PAYLOAD)])
        del self._unsent[: len(data)]
        packets = max(1, math.ceil(len(data) / PAYLOAD))
        repeats, lateness = self._draw_losses(packets, round_trip)
        size = (len(data) + HEADERS * packets) * (1 + repeats / packets)
        self._free_at = max(source.up.occupy(now, size), target.down.occupy(now, size))
        answers = HEADERS * math.ceil(packets / 2)
        target.up.occupy(now, answers)
        source.down.occupy(now, answers)
        self._last_arrival = max(self._last_arrival, self._free_at + target.delay + lateness)
        if not self.reverse.is_closed:
            target.post(Data(self._last_arrival, self._far_end, data))
        self._in_flight += len(data)
        self._segments.append(_Segment(self._free_at + round_trip, now, len(data), lateness))
        self._sent += len(data)
        self._grant_credit(now, len(data))
        self._has_ended = not data
        if self._unsent or (self._is_ending and data):
            self._agenda.call_at(self._free_at, self._send)
        else:
            self._set_sending(False)

    def _draw_losses(self, packets: int, round_trip: float) -> tuple[int, float]:
        """Return how many packets are repeated, and by how many seconds that delays the segment."""
        loss = self.source.path_loss(self.target)
        is_narrow = self._window.size < 3 * PAYLOAD  # too few packets follow to reveal a loss
        repeats = 0
        lateness = 0.0
        for number in range(packets if loss else 0):
            is_last = is_narrow or (number == packets - 1 and not self._unsent)
            pause = round_trip + MIN_RETRANSMISSION if is_last else FAST_RETRANSMISSION * round_trip
            waited = 0.0
            while waited < UNANSWERED_TIMEOUT and self._chance.random() < loss:
                repeats += 1
                waited += pause
                pause *= 2 if is_last else 1
            lateness = max(lateness, waited)
        return repeats, lateness

    def _grant_credit(self, now: float, segment: int) -> None:
        """Let the sender hand over what keeps the flow busy until its next bytes can be here."""
        up = self.source.up
        down = self.target.down
        share = min(up.rate / up.flows, down.rate / down.flows)
        needed = 3 * self.source.delay * share + 2 * max(PAYLOAD, segment)
        limit = self._sent + int(min(self._window.backlog, needed))
        if limit >= self._limit + CREDIT_STEP and not self.is_closed:
            self._limit = limit
            self.source.post(Credit(now + self.source.delay, self._connection, limit))
