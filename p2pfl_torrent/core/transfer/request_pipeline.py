"""The open requests to one holder: its measured rate, and how much to request ahead."""

import math
from collections.abc import Callable, Iterable
from dataclasses import dataclass

import msgspec

from p2pfl_torrent.core.errors import RemoteProtocolError
from p2pfl_torrent.core.model.update_id import UpdateId
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.transfer.messages import MAX_REQUEST_BYTES, REQUEST_NUMBERS

ChunkKey = tuple[UpdateId, int]
"""A chunk of an update: the id of the update and the index of the chunk."""

FIRST_RATE = 16_000.0  # bytes per second (128 kbit/s), assumed until a holder was measured
RATE_SMOOTHING = 1.0  # seconds. Samples are weighted by time, so that pauses count fully
MIN_SAMPLE_SECONDS = 0.01  # pieces that arrive in one read say nothing about the link's rate
JITTER = 0.25  # seconds by which a busy processor alone can delay an answer
MAX_UNANSWERED = 256  # pieces; a correct holder delivers only when none waits in its queue
LATENCY_WEIGHT = 0.25  # of a new sample; RFC 6298 gives this weight to a deviation


@dataclass(frozen=True, slots=True)
class PickerPolicy:
    """How to choose and time requests.

    Attributes:
        selection: "rarest_first" (which turns to importance x age if updates will miss the
            deadline), "importance" (importance x age only) or "random".
        weight_by_age: whether importance is multiplied by age. False only in experiments, for
            comparison.
        in_order: whether, of an update's chunks with equal scores, the first is requested first,
            instead of a random one.
        deadline_seconds: time after which an exchange ends without its missing chunks; 0 for none.
        active_requests: limit on the open requests to one holder.
        pending_chunks: limit on the chunks that are being downloaded at the same time.
        endgame_holders: limit on the holders that are sent requests for the same block. As many
            holders without a measured rate come on top.
        queue_seconds: how far ahead to send requests, in seconds of the holder's rate, beyond its
            latency. The requests wait at the holder, not on the link. With less, a link whose
            answers take long runs out of requests and is measured as slower than it is; phones that
            upload and download at full rate take 0.6 to 1 s to answer. With more, fewer requests
            could still go to a holder that turns out to be faster.
        max_queue_bytes: limit on the same in bytes. Fast links need no more, and in the endgame
            other holders are sent the same requests. On the fastest links, an eighth of
            ``queue_seconds`` applies instead.
        request_seconds: size of one request, in seconds of the holder's rate. A fast holder gets
            requests for whole chunks, a slow one for single blocks. Also the size of a delivery.
        starved_seconds: a holder with less than this in flight, in seconds of its rate beyond its
            latency, may begin a chunk in excess of ``pending_chunks``.
        initial_window: bytes in flight before the first answer; half a second at 1 Mbit/s.
        max_candidates: chunks to consider for a holder when others will deliver the best ones
            sooner. A slow holder then delivers chunks that only it has.
        tie_break_weight: weight of the random tie-break in a chunk's score. It is worth two ranks
            among twenty chunks, and less than one holder more or less of a rare chunk.
        random_first: number of chunks to choose at random at first, so as to soon have some that
            others need.
        timeout_factor: a request times out after this many times the expected time, but not before
        min_timeout: seconds, since a holder may have many fetchers.
        defer_seconds: time after which a chunk is requested again from a holder that expected other
            peers to deliver it sooner.
        max_abandoned: limit on the abandoned requests that a holder has not answered. Beyond it,
            the holder is sent none.
    """

    selection: str = "rarest_first"
    weight_by_age: bool = True
    in_order: bool = False
    deadline_seconds: float = 0.0
    active_requests: int = 10
    pending_chunks: int = 20
    endgame_holders: int = 2
    queue_seconds: float = 2.0
    max_queue_bytes: int = 1536 << 10
    request_seconds: float = 0.5
    starved_seconds: float = 0.05
    initial_window: int = 64 << 10
    max_candidates: int = 8
    tie_break_weight: float = 0.1
    random_first: int = 2
    timeout_factor: float = 6.0
    min_timeout: float = 5.0
    defer_seconds: float = 10.0
    max_abandoned: int = 64

    def queue_size(self, rate: float) -> float:
        """Bytes to keep requested, beyond the latency, from a holder with this rate."""
        return max(
            rate * self.queue_seconds / 8, min(rate * self.queue_seconds, self.max_queue_bytes)
        )


class BlockRequest(msgspec.Struct, frozen=True):
    """A request for consecutive blocks of a chunk, sent to one holder.

    Attributes:
        number: unique among the requests to the holder.
        size: bytes of the ``count`` blocks from ``block`` on.
        expected: expected seconds from ``sent_at`` to the answer, estimated when the request was
            sent.
    """

    peer: PeerId
    number: int
    update: UpdateId
    chunk: int
    block: int
    count: int
    size: int
    sent_at: float
    expected: float

    @property
    def key(self) -> ChunkKey:
        """The chunk that the blocks belong to."""
        return self.update, self.chunk

    @property
    def blocks(self) -> range:
        """The numbers of the requested blocks."""
        return range(self.block, self.block + self.count)

    @property
    def due(self) -> float:
        """Time at which the answer was expected."""
        return self.sent_at + self.expected


class VerifiedPiece(msgspec.Struct, frozen=True):
    """The result of a piece whose blocks were checked.

    Attributes:
        duplicate_bytes: size of the blocks that were here already.
        chunk_complete: all blocks of the chunk are here now.
        cancels: requests to other holders that are no longer needed.
        blocks: numbers of the blocks that were not here before.
    """

    duplicate_bytes: int
    chunk_complete: bool
    cancels: tuple[BlockRequest, ...]
    blocks: tuple[int, ...] = ()


class RequestPipeline:
    """The requests to one holder, in the order in which they were sent.

    Attributes:
        open: requests that wait for an answer, by number.
        abandoned: requests that are no longer needed or timed out, but not answered yet. A late
            piece is still used.
        expired: numbers of the abandoned requests that timed out.
        in_flight: bytes of all open requests.
        rate: measured bytes per second; None until the first measurement.
        bytes_received: bytes of all pieces from the holder.
        latency: smoothed seconds by which answers take longer than the rate explains, such as for
            the round trip, jitter and requests of other peers.
        round_trip: shortest measured round trip in seconds; 0 until the first. It is not counted as
            sending time, or distant holders would be measured as slow.
        late_after: time from which on the oldest open request is late; infinite if none is open.
            Without a measured rate, a request is late from the start: it is expected to take as
            long again as it has taken so far.
        expires_at: time at which the oldest open request times out; infinite if none is open.
    """

    __slots__ = (
        "_burst_bytes",
        "_burst_seconds",
        "_burst_since",
        "_busy_since",
        "_next_number",
        "_on_change",
        "_policy",
        "_sample_bytes",
        "_sample_seconds",
        "_window",
        "abandoned",
        "bytes_received",
        "expired",
        "expires_at",
        "in_flight",
        "late_after",
        "latency",
        "open",
        "peer",
        "rate",
        "round_trip",
    )

    def __init__(
        self, peer: PeerId, policy: PickerPolicy, on_change: Callable[[], None] = lambda: None
    ) -> None:
        """``on_change`` is called when the rate or one of the deadlines may have changed."""
        self.peer = peer
        self._on_change = on_change
        self.open: dict[int, BlockRequest] = {}
        self.abandoned: dict[int, BlockRequest] = {}
        self.in_flight = 0
        self.rate: float | None = None
        self.bytes_received = 0
        self.latency = 0.0
        self.round_trip = 0.0
        self.expired: set[int] = set()
        self.late_after = math.inf
        self.expires_at = math.inf
        self._policy = policy
        self._window = float(policy.active_requests)
        self._next_number = 0
        # When the holder began to send: at its last piece, or when it got a request while it had
        # none. Abandoned requests count, since their pieces use the link too.
        self._busy_since = 0.0
        self._burst_bytes, self._burst_seconds = 0, 0.0
        self._burst_since = 0.0  # includes the round trip, since a ping may have waited for long
        self._sample_bytes = 0
        self._sample_seconds = 0.0

    @property
    def accepts_requests(self) -> bool:
        """False while the holder owes answers to requests that timed out."""
        return not self.expired and len(self.abandoned) < self._policy.max_abandoned

    def blocks_allowed(self, block_size: int, largest: int) -> int:
        """How many blocks the next request may ask for; 0 if no request may be sent now.

        Args:
            largest: size in bytes of the largest chunk, which may be less than a block.
        """
        if not self.accepts_requests or (self.open and len(self.open) >= int(self._window)):
            return 0
        blocks = max(1, self.max_request_bytes // block_size)
        if not self.open:
            return blocks
        # Send only full requests. Filling what is left of the window would create many small ones.
        size = min(blocks * block_size, largest)
        if self.rate is None:
            # The window grows, since single answers that are quicker than the ping show no rate.
            fits = self.in_flight + size <= self._policy.initial_window + self.bytes_received
        else:
            enough = max(size, self.rate * self.latency + self._policy.queue_size(self.rate))
            fits = self.in_flight <= enough
        return blocks if fits else 0

    @property
    def is_starved(self) -> bool:
        """Whether the holder will soon have no requests left to answer."""
        ahead = self.latency + self._policy.starved_seconds
        return not self.open or self.in_flight < self._rate() * ahead

    def _rate(self) -> float:
        return self.rate if self.rate is not None else FIRST_RATE

    def expected_delay(self, nbytes: int, now: float) -> float:
        """Expected seconds until the holder delivers bytes that are requested now."""
        return self.latency + (self.in_flight + nbytes) / self._rate() + self.overdue(now)

    def overdue(self, now: float) -> float:
        """Seconds by which the oldest open request is late."""
        return max(0.0, now - self.late_after)

    def remaining(self, request: BlockRequest, now: float) -> float:
        """Expected seconds until an open request is answered."""
        due = request.due if self.rate is not None else now
        return max(0.0, due - now) + self.overdue(now)

    def max_remaining(self, now: float) -> float:
        """Expected seconds until all open requests are answered."""
        for request in reversed(self.open.values()):
            return self.remaining(request, now)
        return 0.0

    @property
    def max_request_bytes(self) -> int:
        """Largest size of one request."""
        return min(MAX_REQUEST_BYTES, int(self._rate() * self._policy.request_seconds))

    @property
    def max_delivery_bytes(self) -> int:
        """Largest share to ask for by a standing request; 0 until the rate was measured."""
        if self.rate is None or not self.accepts_requests:
            return 0
        return int(self.rate * self._policy.request_seconds)

    def record_round_trip(self, round_trip: float) -> None:
        """Record the time of a ping. The shortest counts, since a Pong may wait behind pieces."""
        if not self.round_trip or round_trip < self.round_trip:
            self.round_trip = round_trip
            self.latency = max(self.latency, round_trip)

    def open_request(
        self, key: ChunkKey, block: int, count: int, size: int, now: float
    ) -> BlockRequest:
        """Create a request and add it to the open ones."""
        number, self._next_number = self._next_number, (self._next_number + 1) % REQUEST_NUMBERS
        return self._open(number, key, block, count, size, now, first_byte_at=now + self.round_trip)

    def open_delivered(
        self, number: int, key: ChunkKey, block: int, count: int, size: int, now: float
    ) -> BlockRequest:
        """Add the request that stands for a piece of a Delivery, which is already under way.

        Raises:
            RemoteProtocolError: the number is in use, or the holder owes too many answers.
        """
        is_used = number in self.open or number in self.abandoned
        if is_used or len(self.open) + len(self.abandoned) >= MAX_UNANSWERED:
            raise RemoteProtocolError("a delivery before the earlier ones were sent", self.peer)
        return self._open(number, key, block, count, size, now, first_byte_at=now)

    def _open(
        self,
        number: int,
        key: ChunkKey,
        block: int,
        count: int,
        size: int,
        now: float,
        *,
        first_byte_at: float,
    ) -> BlockRequest:
        expected = self.latency + (self.in_flight + size) / self._rate()
        request = BlockRequest(self.peer, number, *key, block, count, size, now, expected)
        if not self.open and not self.abandoned:
            self._busy_since, self._burst_since = first_byte_at, now
        self.open[request.number] = request
        self.in_flight += size
        if len(self.open) == 1:
            self._update_deadlines()
        return request

    def close_request(self, request: BlockRequest) -> None:
        """Remove an open request that was answered."""
        del self.open[request.number]
        self.in_flight -= request.size
        self._update_deadlines()

    def _update_deadlines(self) -> None:
        """Recalculate when the oldest open request is late and when it times out."""
        self._on_change()
        for oldest in self.open.values():
            self.late_after = oldest.due if self.rate is not None else oldest.sent_at
            # A holder answers in order, so time that it spent on earlier requests does not count.
            since = max(oldest.sent_at, self._busy_since)
            timeout = max(self._policy.min_timeout, self._policy.timeout_factor * oldest.expected)
            self.expires_at = since + timeout
            return
        self.late_after = self.expires_at = math.inf

    def abandon(self, request: BlockRequest) -> None:
        """Stop waiting for a request. The holder still has to answer it."""
        self.close_request(request)
        self.abandoned[request.number] = request

    def abandon_update(self, update: UpdateId) -> list[BlockRequest]:
        """Abandon the open requests for an update, and return them."""
        requests = [request for request in self.open.values() if request.update == update]
        for request in requests:
            self.abandon(request)
        return requests

    def expire(self, request: BlockRequest) -> None:
        """Abandon a request that timed out. Until it is answered, the holder gets no others."""
        self.abandon(request)
        self.expired.add(request.number)

    def match_piece(self, number: int, size: int, now: float) -> BlockRequest:
        """Find the open or abandoned request that a piece answers, and update the measurements.

        Raises:
            RemoteProtocolError: the piece was not requested, arrived before, or has another size
                than requested.
        """
        request = self.open.get(number) or self.abandoned.get(number)
        if request is None:
            raise RemoteProtocolError(f"piece {number} was not requested", self.peer)
        if size != request.size:
            raise RemoteProtocolError(f"piece of {size} bytes instead of {request.size}", self.peer)
        if self.rate is not None:
            late = max(0.0, now - request.due + self.latency)
            self.latency += LATENCY_WEIGHT * (late - self.latency)
            self.latency = max(self.latency, self.round_trip)
        self.bytes_received += size
        self._update_rate(size, now)
        # Grow by one per window of answers, in case the holder was busy only for a while.
        self._window = min(self._policy.active_requests, self._window + 1 / self._window)
        self._update_deadlines()
        self.abandoned.pop(number, None)
        self.expired.discard(number)
        return request

    def take_burst(self) -> tuple[int, float] | None:
        """Once no request is open, return the bytes and seconds of the pieces since last time."""
        if self.open or not self._burst_bytes:
            return None
        burst = self._burst_bytes, self._burst_seconds
        self._burst_bytes, self._burst_seconds = 0, 0.0
        return burst

    def _update_rate(self, size: int, now: float) -> None:
        self._burst_bytes += size
        self._burst_seconds += now - self._burst_since
        self._sample_bytes += size
        self._sample_seconds += max(0.0, now - self._busy_since)
        self._busy_since = self._burst_since = now
        if self._sample_seconds < MIN_SAMPLE_SECONDS:
            return
        sample = self._sample_bytes / self._sample_seconds
        if self.rate is None:
            self.rate = sample
        else:
            weight = 1.0 - math.exp(-self._sample_seconds / RATE_SMOOTHING)
            self.rate += weight * (sample - self.rate)
        self._sample_bytes, self._sample_seconds = 0, 0.0

    def match_reject(self, number: int) -> BlockRequest | None:
        """Find the open request that a Reject answers; None if the request was abandoned.

        Raises:
            RemoteProtocolError: there was no such request, or it was answered before.
        """
        self.expired.discard(number)
        if self.abandoned.pop(number, None) is not None:
            return None
        request = self.open.get(number)
        if request is None:
            raise RemoteProtocolError(f"reject of {number}, which was not requested", self.peer)
        return request

    def shrink_window(self) -> bool:
        """Allow no more open requests than now: the holder is busy. False if none is open."""
        self._window = max(1, len(self.open))
        return bool(self.open)

    def halve_rate(self) -> None:
        """Halve the measured rate after a request timed out."""
        if self.rate is not None:
            self.rate /= 2
            self._on_change()


class RateSummary(msgspec.Struct, frozen=True):
    """Totals over all holders.

    Attributes:
        rate: sum of the measured rates in bytes per second.
        unmeasured: number of holders without a measured rate.
        late_after, expires_at: the earliest of all holders.
    """

    rate: float
    unmeasured: int
    late_after: float
    expires_at: float


def summarize_rates(pipelines: Iterable[RequestPipeline]) -> RateSummary:
    """Add up the rates of pipelines, and find their earliest deadlines."""
    rate, unmeasured, late_after, expires_at = 0.0, 0, math.inf, math.inf
    for pipeline in pipelines:
        if pipeline.rate is None:
            unmeasured += 1
        else:
            rate += pipeline.rate
        if pipeline.late_after < late_after:
            late_after = pipeline.late_after
        if pipeline.expires_at < expires_at:
            expires_at = pipeline.expires_at
    return RateSummary(rate, unmeasured, late_after, expires_at)
