"""The state of one edge: its two streams, the messages waiting to be sent, and its traffic."""

from collections import deque
from dataclasses import dataclass, field

import trio

from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.transfer.messages import (
    Availability,
    Delivery,
    ManifestData,
    Message,
    Piece,
)
from p2pfl_torrent.drivers.interfaces import MessageStream

MAX_QUEUED = 8192  # messages; with more, the neighbour does not read
MAX_WAITING_ANSWERS = 64  # answers; a correct neighbour waits for about 30. Each may be a manifest
MAX_MANIFEST_BYTES = 64 << 20  # of waiting manifests, beyond those that were requested. A slow
# reader would otherwise keep the manifests of many rounds in memory
MAX_BATCH = 32  # messages in one write; more save nothing, and the first would wait for the last
RATE_WINDOW = 2.0  # seconds; smooth enough to read, and still quick to change
RTT_WEIGHT = 0.125  # of a new sample, as in RFC 6298
NON_MEMBER_RATE = 50.0  # messages per second; each costs as much CPU time as one that delivers a
# piece
NON_MEMBER_BURST = 100  # messages at once; about 20 ms of CPU time
UPDATES_PER_MESSAGE = 50  # updates in an Availability that together cost as much as one message


class QueueFullError(Exception):
    """The neighbour does not read its messages."""


class MessageQueue:
    """The messages that wait for one stream's writer. Limited; ``put`` never blocks."""

    def __init__(self) -> None:
        self._messages: deque[Message] = deque()
        self._manifest_bytes = 0
        self._wakeup = trio.Event()
        self._room_available = trio.Event()

    def __len__(self) -> int:
        return len(self._messages)

    def put(self, message: Message) -> None:
        """Add a message; raises QueueFullError if the neighbour does not read."""
        waiting = len(self._messages)
        if waiting >= MAX_QUEUED:
            raise QueueFullError
        if isinstance(message, ManifestData | Delivery):
            if waiting >= 2 * MAX_WAITING_ANSWERS and self._manifest_bytes >= MAX_MANIFEST_BYTES:
                raise QueueFullError
            self._manifest_bytes += len(message.manifest)
        self._messages.append(message)
        self._wakeup.set()

    def wake(self) -> None:
        """Wake the writer without a message, for instance because a piece can be sent."""
        self._wakeup.set()

    def pop(self) -> Message | None:
        """Remove and return the next message; None if there is none."""
        if not self._messages:
            return None
        message = self._messages.popleft()
        if isinstance(message, ManifestData | Delivery):
            self._manifest_bytes -= len(message.manifest)
        if len(self._messages) == MAX_WAITING_ANSWERS - 1:
            self._room_available.set()
            self._room_available = trio.Event()
        return message

    def pop_batch(self) -> list[Message]:
        """Remove and return the next messages, as many as may share a write."""
        taken: list[Message] = []
        while self._messages and len(taken) < MAX_BATCH and (message := self.pop()) is not None:
            taken.append(message)
        return taken

    async def wait_for_room(self) -> None:
        """Wait until fewer than MAX_WAITING_ANSWERS messages are waiting."""
        while len(self._messages) >= MAX_WAITING_ANSWERS:
            await self._room_available.wait()

    async def wait(self) -> None:
        """Wait for ``put`` or ``wake``, unless one was called since the last wait."""
        await self._wakeup.wait()
        self._wakeup = trio.Event()


@dataclass(slots=True)
class Traffic:
    """The bytes in one direction of an edge: payload, control messages, and the current rate."""

    payload: int = 0
    control: int = 0
    _recent_bytes: float = 0.0
    _since: float = 0.0

    def add(self, message: Message, size: int, now: float) -> None:
        """Count a message that took ``size`` bytes on the stream."""
        data = len(message.data) if isinstance(message, Piece) else 0
        self.payload += data
        self.control += size - data
        self._recent_bytes = self._decayed(now) + size
        self._since = now

    def add_totals(self, other: Traffic) -> None:
        """Add the totals of another edge."""
        self.payload += other.payload
        self.control += other.control

    def rate(self, now: float) -> float:
        """Bytes per second, averaged over about RATE_WINDOW seconds."""
        return self._decayed(now) / RATE_WINDOW

    def _decayed(self, now: float) -> float:
        return self._recent_bytes * max(0.0, 1.0 - (now - self._since) / RATE_WINDOW)


@dataclass(slots=True)
class RequestStream:
    """One stream of an edge, with its queue and the scope that ends it.

    Attributes:
        wanted: whether the topology of the peer that opened the stream has this edge.
        throttled: seconds for which reading was delayed, because a non-member sent too many
            messages.
        pings: on this peer's stream, when each unanswered Ping was sent.
        last_ping: the number of the latest.
        partial_bytes: of an incomplete message, when the pings were last due.
    """

    channel: MessageStream
    queue: MessageQueue = field(default_factory=MessageQueue)
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    wanted: bool = True
    throttled: float = 0.0
    pings: dict[int, float] = field(default_factory=dict)
    last_ping: int = 0
    partial_bytes: int = 0


@dataclass(slots=True)
class Edge:
    """What this peer knows of the connection to one neighbour.

    Attributes:
        download: this peer's stream, on which it requests chunks; None while it is not open.
        upload: the neighbour's stream, on which that requests chunks.
        down, up: bytes received and sent on both streams.
        seen_at: when the last bytes arrived.
        sent_at: when the last message was sent.
        is_pinged: whether the last message to the neighbour was a Pong. It will ping again then.
        round_trip: smoothed, in seconds, from the pings on this peer's stream; None at first.
        round: the neighbour's round when it connected.
        flood_score, flood_updated_at: messages of a non-member above the allowed rate, and as of
            when.
        upload_opened: set while the neighbour's stream is open.
        has_receipt: whether the neighbour has answered the Ping that followed the last piece.
    """

    peer: PeerId
    download: RequestStream | None = None
    upload: RequestStream | None = None
    down: Traffic = field(default_factory=Traffic)
    up: Traffic = field(default_factory=Traffic)
    seen_at: float = -1e9
    sent_at: float = -1e9
    is_pinged: bool = False
    round_trip: float | None = None
    round: int = 0
    flood_score: float = 0.0
    flood_updated_at: float = 0.0
    upload_opened: trio.Event = field(default_factory=trio.Event)
    has_receipt: bool = False

    def record_round_trip(self, sample: float) -> None:
        """Record the round trip of a Ping, in seconds."""
        if self.round_trip is None:
            self.round_trip = sample
        else:
            self.round_trip += RTT_WEIGHT * (sample - self.round_trip)

    def non_member_pause(self, message: Message, now: float) -> float:
        """Count a message of a non-member; returns the seconds to wait before reading more."""
        since, self.flood_updated_at = self.flood_updated_at, now
        self.flood_score = max(0.0, self.flood_score - NON_MEMBER_RATE * (now - since)) + 1
        if isinstance(message, Availability):
            self.flood_score += len(message.updates) / UPDATES_PER_MESSAGE
        return max(0.0, self.flood_score - NON_MEMBER_BURST) / NON_MEMBER_RATE

    @property
    def open(self) -> bool:
        """Whether at least one of the streams is open."""
        return self.download is not None or self.upload is not None
