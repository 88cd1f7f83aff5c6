"""Super-seeding (BEP 16): a peer with a slow uplink first sends each of its own chunks once.

Otherwise it would send some chunks twice while others exist only here, and in the end all peers
would wait for those. Unlike in BitTorrent, the peer does not hide chunks, but defers requests:

- Until each chunk of its own update was sent once, the peer defers requests for chunks that other
  peers can send. New chunks go to fetchers that are likely to upload them to many others, unless
  the fetchers have divided the update into ``Stripes``.
- After that, it defers requests for a chunk that it is already sending to another fetcher.

A deferred request is rejected with REJECT_TRY_OTHERS. If the fetcher repeats it later, it is
served, because a peer that has the chunk need not upload it to others.
"""

from collections import OrderedDict
from collections.abc import Callable, Container, Iterable
from dataclasses import dataclass, field

from p2pfl_torrent.core.peers import PeerId

Chunk = tuple[bytes, int]
"""A chunk of an update: the id of the update and the index of the chunk."""

MAX_DEFERRALS = 64  # per fetcher; beyond it, requests are served


@dataclass(frozen=True, slots=True)
class SuperSeedingPolicy:
    """When to defer requests, and for how long.

    Attributes:
        slow_uplink_seconds: an uplink is slow if it would need longer than this for the peer's own
            update, at its best measured rate.
        in_transit_seconds: time after a piece within which its fetcher is expected to get the rest
            of the chunk and to announce it. If no chunk was sent for the first time for as long,
            the peer's update counts as sent, because nobody requests the rest.
        defer_seconds: time for which requests of a fetcher for a chunk are deferred.
        remembered_seconds: time after which they may be deferred again. Until then the chunk is
            sent, since a request can wait in the queue for long.
    """

    slow_uplink_seconds: float = 10.0
    in_transit_seconds: float = 20.0
    defer_seconds: float = 10.0
    remembered_seconds: float = 60.0


class UplinkRate:
    """Measures the highest rate of the uplink over a second or more, in bytes per second.

    Only time in which pieces are being sent counts, so that few requests do not look like a slow
    uplink.

    Attributes:
        best: the highest rate; 0 until the first measurement.
    """

    def __init__(self) -> None:
        self.best = 0.0
        self._num_in_flight = 0  # pieces that are being sent
        self._since = 0.0
        self._seconds = 0.0
        self._bytes = 0

    def reset(self, now: float) -> None:
        """Start again: a mobile device may have moved to another network."""
        self.best, self._seconds, self._bytes, self._since = 0.0, 0.0, 0, now

    def piece_started(self, now: float) -> None:
        """Record that a piece is handed to the transport."""
        if not self._num_in_flight:
            self._since = now
        self._num_in_flight += 1

    def piece_finished(self, nbytes: int, now: float) -> None:
        """Record that the transport has taken a whole piece."""
        self._num_in_flight -= 1
        self._seconds += now - self._since
        self._since = now
        self._bytes += nbytes
        if self._seconds >= 1.0:
            self.best = max(self.best, self._bytes / self._seconds)
            self._seconds, self._bytes = 0.0, 0

    def piece_aborted(self) -> None:
        """Record that a fetcher disconnected while a piece was being sent."""
        self._num_in_flight -= 1


@dataclass(slots=True)
class _InTransit:
    """A chunk that is being sent: the time of its last piece, and the fetchers that got pieces."""

    sent_at: float
    peers: dict[PeerId, None] = field(default_factory=dict)


class SuperSeeding:
    """Decides which requests to defer.

    Args:
        fetchers: the connected fetchers; must be kept up to date.
        relays_more: whether a fetcher is likely to upload more to others than the waiting fetchers.
        owner_of: the owner of an update; None if unknown.
    """

    def __init__(
        self,
        policy: SuperSeedingPolicy,
        fetchers: Container[PeerId],
        relays_more: Callable[[PeerId], bool],
        owner_of: Callable[[bytes], PeerId | None],
    ) -> None:
        self._policy = policy
        self._fetchers = fetchers
        self._relays_more = relays_more
        self._owner_of = owner_of
        self._own_update = b""
        self._unsent: set[int] = set()  # its chunks that no connected fetcher was sent
        self._ever_sent: set[int] = set()  # those that any fetcher was sent, connected or not
        self._only_copy: dict[int, PeerId] = {}  # chunks sent to one fetcher only
        self._own_bytes = 0  # size of the update
        self._has_stripes = False
        self.uplink_rate = UplinkRate()
        self._last_first_copy = 0.0  # when a chunk was last sent for the first time
        self._in_transit: OrderedDict[Chunk, _InTransit] = OrderedDict()  # oldest first
        self._deferred: dict[PeerId, OrderedDict[Chunk, float]] = {}  # since when; oldest first

    def start(
        self, update: bytes, chunks: Iterable[int], size: int, now: float, *, has_stripes: bool
    ) -> None:
        """Begin to super-seed this peer's new update, which no other peer has yet.

        Args:
            chunks: those that other peers fetch.
            size: bytes of the whole update.
            has_stripes: whether each fetcher requests a part of its own. A chunk that is refused
                to one fetcher would then be requested by the others only after less important ones.
        """
        self._own_update = update
        self._unsent = set(chunks)
        self._own_bytes = size
        self._has_stripes = has_stripes
        self._ever_sent.clear()
        self._only_copy.clear()
        self._last_first_copy = now
        self.uplink_rate.reset(now)

    def record_upload(self, peer: PeerId, chunk: Chunk, now: float) -> None:
        """Record that a piece is being sent to a fetcher, which will get the rest of the chunk."""
        update, index = chunk
        if update == self._own_update:
            # Not again after a fetcher reconnected, or it could make the others wait forever.
            if index not in self._ever_sent:
                self._ever_sent.add(index)
                self._last_first_copy = now
            if index in self._unsent:
                self._unsent.discard(index)
                self._only_copy[index] = peer
            elif self._only_copy.get(index) != peer:
                self._only_copy.pop(index, None)
        in_transit = self._in_transit.setdefault(chunk, _InTransit(now))
        in_transit.sent_at = now
        in_transit.peers[peer] = None
        self._in_transit.move_to_end(chunk)
        while (
            now - next(iter(self._in_transit.values())).sent_at >= self._policy.in_transit_seconds
        ):
            self._in_transit.popitem(last=False)

    def should_defer(self, peer: PeerId, chunk: Chunk, now: float) -> bool:
        """Whether there is something better to send than this chunk to this fetcher."""
        if not 0 < self.uplink_rate.best * self._policy.slow_uplink_seconds < self._own_bytes:
            return False  # the uplink is fast, or not measured yet
        in_transit = self._in_transit.get(chunk)
        if in_transit is not None and now - in_transit.sent_at >= self._policy.in_transit_seconds:
            in_transit = None
        if in_transit is not None and peer in in_transit.peers:
            return False
        if not self._unsent or now - self._last_first_copy >= self._policy.in_transit_seconds:
            return in_transit is not None and any(
                other in self._fetchers for other in in_transit.peers
            )
        if chunk[0] != self._own_update:
            return self._owner_of(chunk[0]) in self._fetchers
        if chunk[1] in self._unsent:
            return not (self._has_stripes or self._relays_more(peer))
        return self._only_copy.get(chunk[1]) != peer

    def try_defer(self, peer: PeerId, chunk: Chunk, now: float) -> bool:
        """Defer a fetcher's request. False if it was deferred for long enough, or too many were."""
        deferred = self._deferred.setdefault(peer, OrderedDict())
        while deferred and now - next(iter(deferred.values())) >= self._policy.remembered_seconds:
            deferred.popitem(last=False)
        if chunk not in deferred and len(deferred) >= MAX_DEFERRALS:
            return False
        return now - deferred.setdefault(chunk, now) < self._policy.defer_seconds

    def remove_peer(self, peer: PeerId) -> None:
        """Remove a disconnected fetcher. Chunks that only it was sent count as not sent."""
        self._deferred.pop(peer, None)
        for index in [index for index, other in self._only_copy.items() if other == peer]:
            del self._only_copy[index]
            self._unsent.add(index)
