"""Splits the download of a file among several peers, so that the fastest send most of it.

The first peer is asked for the whole file. A peer that becomes idle takes over the end of the range
that would take longest, and as much of it that both finish at the same time. A peer that stops
sending loses the rest of its range.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

from p2pfl_torrent.core.peers import PeerId

ASSUMED_RATE = 1e6  # bytes per second, assumed until something was measured
MIN_SAVING = 1.0  # seconds that a further request must save, since it takes some round trips


@dataclass(frozen=True, slots=True)
class RangeRequest:
    """A range of bytes to request from a peer.

    Attributes:
        replaces: the peer that had to send this range and was too slow.
    """

    start: int
    stop: int
    replaces: PeerId | None = None


@dataclass(frozen=True, slots=True)
class ReceivedRange:
    """A range of bytes that a peer has sent."""

    peer: PeerId
    start: int
    stop: int


@dataclass(slots=True)
class _ActiveRange:
    """The range that a peer is sending now.

    Attributes:
        next_byte: offset of the next byte that it will send.
        stop: where the range ends. Before ``requested_stop`` if another peer took over the rest.
        received_at: when the last bytes arrived.
    """

    start: int
    next_byte: int
    stop: int
    requested_stop: int
    received_at: float


@dataclass(slots=True)
class _PeerRate:
    """How much a peer has sent, and in which time."""

    sent: int = 0
    seconds: float = 0.0
    since: float = 0.0

    def rate(self, now: float) -> float:
        """Bytes per second; 0 if it has sent nothing yet."""
        return self.sent / max(1e-3, self.seconds + now - self.since)


@dataclass(slots=True)
class RangeScheduler:
    """Assigns the ranges of one file to peers.

    Attributes:
        missing: number of bytes that are not here.
        step: number of bytes that arrive at a time.
        received_ranges: what is here, except for the ranges that peers are sending.
    """

    missing: int
    step: int
    received_ranges: list[ReceivedRange] = field(default_factory=list)
    _unassigned: list[tuple[int, int]] = field(init=False)  # ranges that no peer is sending
    _active: dict[PeerId, _ActiveRange] = field(default_factory=dict)
    _rates: dict[PeerId, _PeerRate] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self._unassigned = [(0, self.missing)]

    def continue_with(self, missing: Sequence[tuple[int, int]]) -> None:
        """Download only these ranges, since the others are here. Call this before ``assign``."""
        self._unassigned = list(missing)
        self.missing = sum(stop - start for start, stop in missing)

    def missing_ranges(self) -> list[tuple[int, int]]:
        """The ranges that have not arrived yet."""
        return [*self._unassigned, *((each.next_byte, each.stop) for each in self._active.values())]

    def assign(self, peer: PeerId, now: float) -> RangeRequest | None:
        """The range to request from an idle peer; None if the others will finish soon."""
        peer_rate = self._rates.setdefault(peer, _PeerRate())
        if self._unassigned:
            assignment = RangeRequest(*self._unassigned.pop())
        else:
            slowest = max(
                self._active, key=lambda other: self._seconds_left(other, now), default=None
            )
            split = None if slowest is None else self._split(slowest, peer_rate.rate(now), now)
            if split is None:
                return None
            assignment = split
        peer_rate.since = now
        self._active[peer] = _ActiveRange(
            assignment.start, assignment.start, assignment.stop, assignment.stop, now
        )
        return assignment

    def _seconds_left(self, peer: PeerId, now: float) -> float:
        """Expected seconds until a peer has sent its range. Grows while it sends nothing."""
        active = self._active[peer]
        rate = self._rates[peer].rate(now) or ASSUMED_RATE
        return (active.stop - active.next_byte) / rate + now - active.received_at

    def _split(self, slowest: PeerId, rate: float, now: float) -> RangeRequest | None:
        """Take the end of a peer's range, or all of it, for another peer with this rate."""
        active, seconds_left = self._active[slowest], self._seconds_left(slowest, now)
        if seconds_left < MIN_SAVING:
            return None
        size = active.stop - active.next_byte
        rate = rate or self._rates[slowest].rate(now) or ASSUMED_RATE
        kept_size = size * (size / seconds_left) / (size / seconds_left + rate)
        split_at = active.next_byte + self.step * max(1, round(kept_size / self.step))
        if active.stop - split_at >= self.step:
            assignment = RangeRequest(split_at, active.stop)
            active.stop = split_at
            return assignment
        if seconds_left < 2 * size / rate + MIN_SAVING:
            return None
        assignment = RangeRequest(active.next_byte, active.stop, replaces=slowest)
        self._finish(slowest, now)
        return assignment

    def add_received(self, peer: PeerId, count: int, now: float) -> int:
        """Record that a peer sent the next bytes of its range; returns their offset in the file."""
        active = self._active[peer]
        offset = active.next_byte
        active.next_byte += count
        active.received_at = now
        self.missing -= count
        self._rates[peer].sent += count
        if active.next_byte >= active.stop:
            self._finish(peer, now)
        return offset

    def is_sending(self, peer: PeerId) -> bool:
        """Whether a peer still has to send some of its range."""
        return peer in self._active

    def stop_peer(self, peer: PeerId, now: float) -> None:
        """Record that a peer stopped sending. The rest of its range goes to another peer."""
        active = self._active.get(peer)
        if active is None:
            return
        self._finish(peer, now)
        self._unassigned.append((active.next_byte, active.stop))
        for other in self._active.values():
            # A peer continues into a range that was taken from it, if no other peer is sending
            # that.
            for start, stop in sorted(self._unassigned):
                if start == other.stop and stop <= other.requested_stop:
                    other.stop = stop
                    self._unassigned.remove((start, stop))

    def _finish(self, peer: PeerId, now: float) -> None:
        active, peer_rate = self._active.pop(peer), self._rates[peer]
        peer_rate.seconds += now - peer_rate.since
        peer_rate.since = now
        if active.next_byte > active.start:
            self.received_ranges.append(ReceivedRange(peer, active.start, active.next_byte))

    def fastest_first(self) -> list[PeerId]:
        """The peers that have sent something, the fastest first."""
        rates = {peer: peer_rate.rate(peer_rate.since) for peer, peer_rate in self._rates.items()}
        return sorted((peer for peer in rates if rates[peer]), key=lambda peer: -rates[peer])
