"""A fair queue that decides whose request is answered next, with a limit on simultaneous uploads.

A fetcher holds a slot while one piece is sent to it.

- Regular slots go first to fetchers that upload more to this peer than they get from it, as in
  BitTorrent (Cohen 2003): their uplinks are faster, so others soon get from them what they have.
  Among equals, the fetcher that was sent the fewest bytes is next.
- A fetcher that returns after a pause is charged as many bytes as those that are served then,
  as in start-time fair queueing (Goyal et al. 1996). Otherwise fetchers that needed little in one
  round would come first for a long time in the next.
- The optimistic slot goes to the fetcher that has waited longest. So everybody is served sometimes,
  however little it uploads.

On a slow uplink, some requests are deferred to other peers (``super_seeding``). If the uplink
cannot deliver an update by the deadline, the queue is *narrow*: it sends one chunk after the other.
Of many chunks side by side, none would arrive in time.
"""

import math
import random
from collections import OrderedDict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.transfer.messages import REJECT_TRY_OTHERS, Reject, Request
from p2pfl_torrent.core.transfer.super_seeding import SuperSeeding, SuperSeedingPolicy


@dataclass(frozen=True, slots=True)
class UploadPolicy:
    """Limits of the upload queue.

    Attributes:
        upload_slots: number of regular slots. Four, as in BitTorrent: an uplink that is shared by
            more fetchers delivers no whole chunk soon.
        optimistic_slots: number of further slots, for the fetchers that have waited longest.
        max_queued: waiting requests per fetcher; correct fetchers have at most 10 open.
        slot_seconds: time after which a piece that is still being sent frees its slot, so that a
            slow fetcher does not hold up the others.
        idle_seconds: time without requests after which a fetcher counts as returning.
    """

    upload_slots: int = 4
    optimistic_slots: int = 1
    max_queued: int = 64
    slot_seconds: float = 2.0
    idle_seconds: float = 1.0
    super_seeding: SuperSeedingPolicy = field(default_factory=SuperSeedingPolicy)


SLOT_KINDS = ("regular", "optimistic")
QUICK_PIECE = 0.5  # seconds; after quicker pieces, a narrow queue needs a second slot, or the link
# would be idle for long while it waits for receipts
SENDS_MORE_FACTOR = 1.5  # a fetcher must send this many times more than it gets; with equal links,
# one is ahead by less
DECAY_BYTES = 64 << 20  # after so many bytes sent in total, all byte counts are halved


@dataclass(slots=True)
class _Fetcher:
    """One peer's waiting requests, and what was sent to it.

    Attributes:
        tie_break: random number that decides between equals. With an order by name, the same peers
            would come first everywhere.
        waiting_order: increases each time that a fetcher begins to wait for its next piece.
        slot: "regular" or "optimistic" while a piece is sent; "expired" once that took too long to
            hold the slot; empty if no piece is being sent.
        is_writing: the writer is sending another message, so it cannot take a piece now.
        bytes_sent: bytes sent to the fetcher, halved from time to time.
        received_before: bytes received from the fetcher that no longer count.
        charged: ``bytes_sent``, and the bytes that the fetcher was charged for its pauses.
        idle_since: when the last piece was sent.
        last_request: the request for that piece; None if its slot has expired.
        unconfirmed, window: the bytes that a narrow queue has sent since the last receipt, and
            that it may send.
    """

    tie_break: float
    requests: OrderedDict[int, Request] = field(default_factory=OrderedDict)
    waiting_order: int = 0
    slot: str = ""
    is_writing: bool = False
    sending_since: float = 0.0
    bytes_sent: float = 0.0
    received_before: float = 0.0
    charged: float = 0.0
    idle_since: float = 0.0
    last_request: Request | None = None
    unconfirmed: int = 0
    window: float = 0.0

    @property
    def continues_chunk(self) -> bool:
        """Whether the first waiting request is for a later block of the chunk that was begun."""
        request = next(iter(self.requests.values()))
        last = self.last_request
        if last is None or request.block <= last.block:
            return False
        return (request.update, request.chunk) == (last.update, last.chunk)

    @property
    def is_waiting(self) -> bool:
        return bool(self.requests) and not self.slot and not self.is_writing


class Candidate(NamedTuple):
    """A fetcher that waits for a slot; see ``_Fetcher``."""

    peer: PeerId
    is_preferred: bool
    charged: float
    tie_break: float
    waiting_order: int


def choose_fetchers(
    candidates: Sequence[Candidate], regular: int, optimistic: int
) -> dict[PeerId, str]:
    """Choose who gets the free slots, and of which kind each is.

    Regular slots go to preferred fetchers, then to those that were charged the fewest bytes.
    Optimistic slots go to those of the others that have waited longest.
    """
    by_priority = sorted(candidates, key=lambda c: (not c.is_preferred, c.charged, c.tie_break))
    others = sorted(by_priority[regular:], key=lambda c: c.waiting_order)
    slots = {candidate.peer: "regular" for candidate in by_priority[:regular]}
    slots.update((candidate.peer, "optimistic") for candidate in others[:optimistic])
    return slots


class UploadQueue:
    """The requests that wait to be answered.

    Args:
        received_from: the number of bytes that a peer has sent to this one.
        owner_of: the owner of an update; None if unknown.
    """

    def __init__(
        self,
        policy: UploadPolicy,
        rng: random.Random,
        received_from: Callable[[PeerId], int] = lambda peer: 0,
        owner_of: Callable[[bytes], PeerId | None] = lambda update: None,
    ) -> None:
        self._policy = policy
        self._narrow_seconds = 0.0
        self._was_piece_quick = False
        self._received_from = received_from
        self._rng = rng
        self._fetchers: dict[PeerId, _Fetcher] = {}
        self._num_waits = 0
        self._sent_since_decay = 0
        self._virtual_time = 0.0  # the lowest `charged` among the fetchers that waited last
        self._super_seeding = SuperSeeding(
            policy.super_seeding, self._fetchers, self._relays_more, owner_of
        )
        # Cached result of `_assign_slots`, cleared on every change.
        self._assigned: dict[PeerId, str] | None = None
        self._assigned_until = math.inf

    @property
    def narrow_seconds(self) -> float:
        """For how long a piece may hold its slot while the queue is narrow; 0 if it is not."""
        return self._narrow_seconds

    def set_narrow(self, seconds: float) -> None:
        """Set ``narrow_seconds``."""
        self._narrow_seconds = seconds
        self._assigned = None

    @property
    def _slot_seconds(self) -> float:
        return self._narrow_seconds or self._policy.slot_seconds

    def _num_slots(self) -> dict[str, int]:
        if self._narrow_seconds:
            return {"regular": 1, "optimistic": int(self._was_piece_quick)}
        return {"regular": self._policy.upload_slots, "optimistic": self._policy.optimistic_slots}

    def add(self, peer: PeerId, request: Request, now: float) -> bool:
        """Queue a request; returns False if too many of this fetcher are waiting."""
        fetcher = self._fetcher(peer)
        if len(fetcher.requests) >= self._policy.max_queued:
            return False
        if not fetcher.requests:
            if not fetcher.slot and now - fetcher.idle_since >= self._policy.idle_seconds:
                fetcher.charged = max(fetcher.charged, self._virtual_time)
            self._assigned = None
            if not fetcher.slot:
                self._start_waiting(fetcher)
        fetcher.requests[request.number] = request
        return True

    def is_queued(self, peer: PeerId, number: int) -> bool:
        """Whether a request with this number is waiting."""
        fetcher = self._fetchers.get(peer)
        return fetcher is not None and number in fetcher.requests

    def cancel(self, peer: PeerId, number: int) -> bool:
        """Remove a waiting request; returns False if it is not waiting (any more)."""
        fetcher = self._fetchers.get(peer)
        self._assigned = None
        return fetcher is not None and fetcher.requests.pop(number, None) is not None

    def set_writing(self, peer: PeerId, busy: bool) -> None:
        """Set whether a fetcher's writer is busy. One that does not read then gets no slot."""
        self._fetcher(peer).is_writing = busy
        self._assigned = None

    def _fetcher(self, peer: PeerId) -> _Fetcher:
        fetcher = self._fetchers.get(peer)
        if fetcher is None:
            # Both counts start with the stream, so earlier uploads by the peer do not count.
            fetcher = _Fetcher(self._rng.random(), received_before=self._received_from(peer))
            self._fetchers[peer] = fetcher
        return fetcher

    def remove_peer(self, peer: PeerId) -> None:
        """Remove a fetcher that disconnected."""
        fetcher = self._fetchers.pop(peer, None)
        if fetcher is not None and fetcher.slot:
            self._super_seeding.uplink_rate.piece_aborted()
        self._super_seeding.remove_peer(peer)
        self._assigned = None

    def num_queued(self, peer: PeerId) -> int:
        """Number of requests of a fetcher that are waiting."""
        fetcher = self._fetchers.get(peer)
        return len(fetcher.requests) if fetcher else 0

    def next(self, peer: PeerId, now: float) -> Request | Reject | None:
        """Take a fetcher's next request if there is a slot, which it holds until ``finish_upload``.

        Returns a Reject instead if the request is deferred to other peers.
        """
        fetcher = self._fetchers.get(peer)
        if fetcher is None or not fetcher.is_waiting:
            return None
        slot = self._assign_slots(now).get(peer)
        if slot is None:
            return None
        self._assigned = None
        request = fetcher.requests.popitem(last=False)[1]
        if self.should_defer(peer, request, now):
            return Reject(request.number, REJECT_TRY_OTHERS)
        fetcher.slot = slot
        fetcher.sending_since = now
        fetcher.last_request = request
        self._super_seeding.record_upload(peer, (request.update, request.chunk), now)
        self._super_seeding.uplink_rate.piece_started(now)
        return request

    def start_super_seeding(
        self, update: bytes, chunks: Iterable[int], size: int, now: float, *, has_stripes: bool
    ) -> None:
        """As ``SuperSeeding.start``."""
        self._super_seeding.start(update, chunks, size, now, has_stripes=has_stripes)

    def should_defer(self, peer: PeerId, request: Request, now: float) -> bool:
        """Whether to defer a request to other peers. If it is repeated later, it is served."""
        chunk = request.update, request.chunk
        return (
            self._super_seeding.should_defer(peer, chunk, now)
            and any(
                other != peer and (fetcher.is_waiting or fetcher.slot in SLOT_KINDS)
                for other, fetcher in self._fetchers.items()
            )
            and self._super_seeding.try_defer(peer, chunk, now)
        )

    def _relays_more(self, peer: PeerId) -> bool:
        """Whether a fetcher uploads much to this peer, or no waiting fetcher does."""
        fetchers = self._fetchers
        if peer in fetchers and self._sends_more(peer, fetchers[peer]):
            return True
        return not any(
            fetcher.requests and fetcher.slot != "expired" and self._sends_more(other, fetcher)
            for other, fetcher in fetchers.items()
        )

    def needs_receipt(self, peer: PeerId, nbytes: int) -> bool:
        """Whether a piece that was just written must arrive before its slot is free."""
        fetcher = self._fetchers.get(peer)
        if fetcher is None or not self._narrow_seconds:
            return False
        return fetcher.unconfirmed + 2 * nbytes > fetcher.window  # a further one would not fit

    def record_receipt(self, peer: PeerId, nbytes: int, seconds: float) -> None:
        """Record how long the receipt for a piece has taken, and adapt the fetcher's window.

        With a receipt for each small piece, round trips would limit the rate. A link that has
        recovered could then never deliver an update in time, and its queue would stay narrow.
        """
        if (fetcher := self._fetchers.get(peer)) is not None:
            growth = QUICK_PIECE / max(seconds, QUICK_PIECE / 2)
            fetcher.window = growth * (fetcher.unconfirmed + nbytes)
            fetcher.unconfirmed = -nbytes  # ``finish_upload`` adds this piece

    def finish_upload(self, peer: PeerId, nbytes: int, now: float) -> None:
        """Record that the answer from ``next`` was sent, and free its slot."""
        fetcher = self._fetchers.get(peer)
        if fetcher is None or not fetcher.slot:
            return
        fetcher.slot = ""
        self._assigned = None
        self._super_seeding.uplink_rate.piece_finished(nbytes, now)
        fetcher.bytes_sent += nbytes
        fetcher.charged += nbytes
        fetcher.unconfirmed += nbytes if self._narrow_seconds else 0
        fetcher.idle_since = now
        self._was_piece_quick = now - fetcher.sending_since < QUICK_PIECE
        if fetcher.requests:
            self._start_waiting(fetcher)
        self._sent_since_decay += nbytes
        if self._sent_since_decay >= DECAY_BYTES:
            self._sent_since_decay = 0
            self._virtual_time /= 2
            for peer, other in self._fetchers.items():
                other.bytes_sent /= 2
                other.charged /= 2
                other.received_before = (other.received_before + self._received_from(peer)) / 2

    def ready_fetchers(self, now: float) -> list[PeerId]:
        """The fetchers for which ``next`` returns an answer now."""
        return list(self._assign_slots(now))

    def next_wakeup(self) -> float:
        """When a slow piece frees its slot; infinite if no fetcher is waiting."""
        if self._assigned is not None:
            return self._assigned_until
        somebody_waits, since = False, math.inf
        for fetcher in self._fetchers.values():
            if fetcher.slot in SLOT_KINDS:
                since = min(since, fetcher.sending_since)
            elif fetcher.is_waiting:
                somebody_waits = True
        return since + self._slot_seconds if somebody_waits else math.inf

    def _start_waiting(self, fetcher: _Fetcher) -> None:
        self._num_waits += 1
        fetcher.waiting_order = self._num_waits

    def _assign_slots(self, now: float) -> dict[PeerId, str]:
        """The fetchers that can be served now, each with the kind of its slot."""
        if self._assigned is not None and now < self._assigned_until:
            return self._assigned
        since = math.inf
        free = self._num_slots()
        waiting: list[tuple[PeerId, _Fetcher]] = []
        for peer, fetcher in self._fetchers.items():
            if fetcher.is_waiting:
                waiting.append((peer, fetcher))
            elif fetcher.slot in SLOT_KINDS:
                if now >= fetcher.sending_since + self._slot_seconds:
                    fetcher.slot = "expired"
                    fetcher.last_request = None
                else:
                    free[fetcher.slot] = max(0, free[fetcher.slot] - 1)
                    since = min(since, fetcher.sending_since)
        slots = self._assigned = {}
        self._assigned_until = since + self._slot_seconds if waiting else math.inf
        if not waiting:
            return slots
        self._virtual_time = min([fetcher.charged for _, fetcher in waiting])
        if len(waiting) == 1:  # the common case
            kind = "regular" if free["regular"] else "optimistic"
            if free[kind]:
                slots[waiting[0][0]] = kind
            return slots
        candidates = [
            Candidate(peer, self._is_preferred(peer, f), f.charged, f.tie_break, f.waiting_order)
            for peer, f in waiting
        ]
        slots.update(choose_fetchers(candidates, free["regular"], free["optimistic"]))
        return slots

    def _is_preferred(self, peer: PeerId, fetcher: _Fetcher) -> bool:
        return fetcher.continues_chunk if self.narrow_seconds else self._sends_more(peer, fetcher)

    def _sends_more(self, peer: PeerId, fetcher: _Fetcher) -> bool:
        """Whether a fetcher uploads clearly more to this peer than it gets."""
        received = self._received_from(peer)
        # After the peer reconnected, its byte counter starts again at 0.
        fetcher.received_before = min(fetcher.received_before, received)
        return received - fetcher.received_before > SENDS_MORE_FACTOR * fetcher.bytes_sent

    def validate(self, now: float) -> None:
        """Check the invariants. Used by tests."""
        remembered = dict(self._assign_slots(now)), self.next_wakeup()
        self._assigned = None
        assert remembered == (dict(self._assign_slots(now)), self.next_wakeup())
        self._assigned = None
        assert remembered[1] == self.next_wakeup()
        policy, fetchers = self._policy, self._fetchers.values()
        for fetcher in fetchers:
            assert len(fetcher.requests) <= policy.max_queued
            assert 0 <= fetcher.bytes_sent <= fetcher.charged
        held = [fetcher.slot for fetcher in fetchers]
        assert held.count("regular") <= policy.upload_slots
        assert held.count("optimistic") <= policy.optimistic_slots
