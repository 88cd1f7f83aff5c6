"""Announces manifests and chunks to the peers that download from this one.

New manifests are forwarded at once. They follow Plumtree (Leitão, Pereira, Rodrigues, SRDS 2007): a
fetcher that already gets an owner's manifests from another peer gets only an announcement, and
requests the manifest if it is missing. So each owner's manifests soon spread along a tree.

New chunks are announced in batches, since each message costs CPU time at both ends. A fetcher that
can still request many other chunks from this peer gets fewer announcements.
"""

import math
from collections.abc import Callable, Container, Iterable, Sequence
from dataclasses import dataclass, field
from operator import attrgetter
from typing import NamedTuple

from p2pfl_torrent.core.model.update_id import UpdateId
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.transfer.bitfield import Bitfield
from p2pfl_torrent.core.transfer.manifest import Manifest
from p2pfl_torrent.core.transfer.messages import (
    MAX_HAVE,
    Availability,
    Have,
    HeldChunks,
    ManifestData,
    Message,
)
from p2pfl_torrent.core.transfer.transfer_effects import ToFetcher, TransferEffect
from p2pfl_torrent.core.transfer.update_registry import KnownUpdate, UpdateRegistry

MAX_ANNOUNCEMENT_BYTES = 64 << 10  # of one Availability, so that it passes a slow link quickly
ENTRY_BYTES = 64  # of one update in an Availability, without its bitfield

FLUSH_INTERVAL = 5.0  # seconds after which chunks are announced even to fetchers that have them


class Delay(NamedTuple):
    """Seconds that a new chunk may wait before it is announced, in proportion to some value."""

    factor: float
    maximum: float

    def of(self, value: float) -> float:
        """The delay for this value."""
        return min(self.maximum, self.factor * value)


# Each announcement costs about half a millisecond of CPU time at both ends. So new chunks wait for
# each other, for the longest of the first three delays:
BY_FETCHERS = Delay(0.02, 0.25)  # for each fetcher
BY_DURATION = Delay(1 / 50, 1.0)  # for each second of the exchange, so that small chunks share
# messages. With more, peers at the other end of the overlay would have to wait
BY_TIMERS = Delay(10.0, 2.0)  # for each second by which timers fire late, as on a busy processor
IF_ENOUGH = Delay(1 / 20, 1.0)  # like BY_DURATION, for a fetcher that can still request many chunks

# Peers that wait for a core would otherwise add to the load, by gossip and by looking for late
# answers. Both are for each second by which timers fire late:
SILENCE = Delay(100.0, 20.0)  # for which a fetcher's stream still counts as working
TIMER_SLACK = Delay(5.0, 1.0)  # between two timers of the exchange

ENOUGH_CHUNKS = 40  # chunks that a fetcher can request so that it will not run out soon
QUIET_SECONDS = 1.0  # after a pause of this length, the duration of the exchange counts from zero
MAX_TIMER_DELAY = 0.2  # seconds; a longer delay means that this peer was suspended
TIMER_DELAY_WEIGHT = 1 / 16  # of a new sample, so that a single delay has little effect

FetcherView = Callable[[PeerId, KnownUpdate], tuple[Bitfield | None, Bitfield]]
"""The chunks of an update that a fetcher has announced (None if none), and those that it wants."""

IsFor = Callable[[PeerId, Manifest], bool]
"""Whether a fetcher has any use for a manifest."""

_PENDING = attrgetter("pending")  # faster than a generator; evaluated twice for every event


@dataclass(slots=True)
class _Fetcher:
    """What was not announced to one fetcher yet.

    Attributes:
        pending: chunks to announce, by update. An update without chunks is one whose manifest the
            fetcher may not know.
        announced_at: time of the last announcement.
        flushed_at: when everything pending was last announced.
        active_at: time of the last message from the fetcher.
        lazy_owners: owners whose manifests the fetcher gets from other peers. They are announced to
            it, not sent.
    """

    pending: dict[UpdateId, Bitfield] = field(default_factory=dict)
    announced_at: float = -math.inf
    flushed_at: float = -math.inf
    active_at: float = -math.inf
    lazy_owners: set[PeerId] = field(default_factory=set)


class Announcer:
    """Decides what to announce to which fetcher, and when."""

    def __init__(
        self,
        registry: UpdateRegistry,
        num_chunks: int,
        view: FetcherView,
        is_for: IsFor = lambda peer, manifest: True,
    ) -> None:
        self._is_for = is_for
        self._registry = registry
        self._num_chunks = num_chunks
        self._view = view
        self._fetchers: dict[PeerId, _Fetcher] = {}
        self._announced_at = self._next_check = 0.0
        self._busy_since = 0.0
        self._round_started = 0.0
        self._timer_delay = 0.0  # smoothed seconds by which timers fire late

    def add_fetcher(self, peer: PeerId, oldest_round: int) -> list[TransferEffect]:
        """Add a connected fetcher and announce all updates since ``oldest_round`` to it."""
        self._fetchers[peer] = _Fetcher()
        updates = [
            known
            for known in self._registry
            if known.manifest.round >= oldest_round and self._is_for(peer, known.manifest)
        ]
        # Newest rounds first: a fetcher ignores announcements beyond a limit.
        updates.sort(key=lambda known: known.manifest.round, reverse=True)
        return [ToFetcher(peer, message) for message in _announcements(updates)]

    def remove_fetcher(self, peer: PeerId) -> None:
        """Remove a fetcher that disconnected."""
        self._fetchers.pop(peer, None)

    def start_round(self, now: float) -> None:
        """Record that a round starts, and forget activity from before the previous round.

        The longer an exchange has lasted, the longer announcements wait (``BY_DURATION``). Short
        rounds without a pause would count as one long exchange, and the wait would keep growing.
        """
        self._busy_since = max(self._busy_since, self._round_started)
        self._round_started = now

    def mark_active(self, peer: PeerId, now: float) -> None:
        """Record that a fetcher sent a message, which shows that its stream works."""
        if peer in self._fetchers:
            self._fetchers[peer].active_at = now

    def all_active_since(self, time: float, members: Container[PeerId]) -> bool:
        """Whether all members that download from here have sent a message since that time.

        False if no member downloads from here.
        """
        last_active = [
            fetcher.active_at for peer, fetcher in self._fetchers.items() if peer in members
        ]
        return bool(last_active) and min(last_active) >= time - SILENCE.of(self._timer_delay)

    # --- manifests ---------------------------------------------------------------------------

    def choose_recipients(
        self, known: KnownUpdate, via: PeerId, dependants: Container[PeerId]
    ) -> list[PeerId]:
        """Return the fetchers to forward a new manifest to, and announce it to the others.

        Args:
            via: the peer that sent the manifest.
            dependants: members that may need it, because the owner does not send it to them itself.
        """
        recipients = []
        owner = known.manifest.owner
        for peer, fetcher in sorted(self._fetchers.items()):
            if peer in (via, owner):
                continue
            announced, _ = self._view(peer, known)
            if announced is not None:  # so it has the manifest
                continue
            if peer not in dependants or owner in fetcher.lazy_owners:
                self._queue_news(peer, known.manifest.update)
            else:
                recipients.append(peer)
        return recipients

    def duplicate_manifest(self, owner: PeerId, via: PeerId) -> None:
        """Record that a neighbour sent a manifest that this peer already had.

        Both peers get this owner's manifests by other paths, so neither has to send them to the
        other. If this peer had already stopped sending them, the neighbour does not know that yet.
        This peer then sends the next one, and the neighbour will receive it as a duplicate.
        """
        if via in self._fetchers:
            self._fetchers[via].lazy_owners ^= {owner}

    def manifest_requested(self, owner: PeerId, peer: PeerId) -> None:
        """Resume sending an owner's manifests to a fetcher that had to request one."""
        if peer in self._fetchers:
            self._fetchers[peer].lazy_owners.discard(owner)

    def send_to_all(self, *manifests: Manifest) -> list[TransferEffect]:
        """Send manifests to every fetcher, such as two that prove an equivocation."""
        return [each for manifest in manifests for each in self.send_to(self._fetchers, manifest)]

    def send_to(self, peers: Container[PeerId], manifest: Manifest) -> list[TransferEffect]:
        """Send a manifest to some fetchers."""
        message = ManifestData(manifest.encode())
        return [ToFetcher(peer, message) for peer in self.audience(manifest) if peer in peers]

    def announce_update(self, known: KnownUpdate, *, with_manifest: bool) -> list[TransferEffect]:
        """Announce the held chunks of an update to every fetcher, after its manifest if new."""
        return self.announce_to(self.audience(known.manifest), known, with_manifest=with_manifest)

    def announce_to(
        self, peers: Iterable[PeerId], known: KnownUpdate, *, with_manifest: bool
    ) -> list[TransferEffect]:
        """As ``announce_update``, but to these fetchers."""
        messages: list[Message] = [Availability((held_chunks(known),))]
        if with_manifest:
            messages.insert(0, ManifestData(known.manifest.encode()))
        return [ToFetcher(peer, each) for peer in peers for each in messages]

    def announce_round(self, peer: PeerId, round: int) -> list[TransferEffect]:
        """Announce to a fetcher at once what is here of a round's updates, unless it has them."""
        updates = [
            known
            for known in self._registry
            if known.manifest.round == round
            and (known.manifest.owner == peer or not _is_complete(self._view(peer, known)[0]))
        ]
        return [ToFetcher(peer, message) for message in _announcements(updates)]

    def audience(self, manifest: Manifest) -> list[PeerId]:
        """The fetchers that have any use for a manifest."""
        return [peer for peer in sorted(self._fetchers) if self._is_for(peer, manifest)]

    # --- chunks ------------------------------------------------------------------------------

    def remove_chunks(self, updates: Container[UpdateId]) -> None:
        """Drop the queued chunks of updates whose files were deleted."""
        for fetcher in self._fetchers.values():
            for update in filter(updates.__contains__, fetcher.pending):
                fetcher.pending[update] = Bitfield(self._num_chunks)

    def add_chunk(self, update: UpdateId, chunk: int) -> None:
        """Queue a new chunk to be announced to every fetcher.

        This includes the peer that sent it, which keeps track of what this peer has.
        """
        for peer in self._fetchers:
            self._queue_news(peer, update, chunk)

    def _queue_news(self, peer: PeerId, update: UpdateId, *chunks: int) -> None:
        """Queue an update, or chunks of it, that this peer has just received."""
        pending = self._fetchers[peer].pending
        if update not in pending:
            pending[update] = Bitfield(self._num_chunks)
        for chunk in chunks:
            pending[update].add(chunk)

    def add_chunks_for(self, peers: Iterable[PeerId], update: UpdateId, *chunks: int) -> None:
        """Queue an update, and any new chunks of it, to be announced to some fetchers only."""
        for fetcher in filter(None, map(self._fetchers.get, peers)):
            pending = fetcher.pending.setdefault(update, Bitfield(self._num_chunks))
            for chunk in chunks:
                pending.add(chunk)

    def reannounce_all(self) -> None:
        """Queue all chunks again.

        Fetchers whose requests were rejected have marked these chunks as unavailable here.
        """
        for known in self._registry:
            if known.held.count:
                audience = self.audience(known.manifest)
                self.add_chunks_for(audience, known.manifest.update, *known.held)

    def hurry(self) -> None:
        """Let the next call of ``announce`` wait for further chunks only on a busy processor."""
        due_at = self._announced_at + BY_TIMERS.of(self._timer_delay)
        self._next_check = min(self._next_check, due_at)

    def announce(self, now: float) -> list[TransferEffect]:
        """Announce new chunks to the fetchers that can use them.

        The first chunk after a pause is announced at once, later ones together.
        """
        if now < self._next_check or not self._has_pending():
            return []
        if now >= self._next_check + QUIET_SECONDS:
            self._busy_since = now
        self._announced_at = now
        self._next_check = now + max(BY_FETCHERS.of(len(self._fetchers)), self.max_delay(now))
        return self._send_pending(now)

    def _send_pending(self, now: float) -> list[TransferEffect]:
        effects: list[TransferEffect] = []
        for peer, fetcher in sorted(self._fetchers.items()):
            if fetcher.pending and not self._has_enough(peer, fetcher, now):
                pending = self._take_due(peer, fetcher, now)
                if pending:
                    fetcher.announced_at = now
                effects.extend(ToFetcher(peer, message) for message in self._messages(pending))
        return effects

    def _has_enough(self, peer: PeerId, fetcher: _Fetcher, now: float) -> bool:
        """Whether a fetcher can still request many chunks that were announced recently."""
        if now - fetcher.announced_at >= IF_ENOUGH.of(now - self._busy_since):
            return False
        remaining = ENOUGH_CHUNKS
        for known in self._registry:
            announced = known.held.to_int() if known.merged_in is None else 0
            if announced and (pending := fetcher.pending.get(known.manifest.update)) is not None:
                announced &= ~pending.to_int()
            if announced:
                remaining -= self._missing_at(peer, known, announced).bit_count()
                if remaining < 0:
                    return True
        return False

    def _take_due(self, peer: PeerId, fetcher: _Fetcher, now: float) -> dict[UpdateId, Bitfield]:
        """Remove and return the pending chunks to announce to a fetcher now.

        These are the chunks of updates of which it misses some, and of updates that will not change
        here any more. The rest follows after FLUSH_INTERVAL, because a peer that wants to leave
        waits until its neighbours have announced everything.
        """
        if now >= fetcher.flushed_at + FLUSH_INTERVAL:
            pending, fetcher.pending, fetcher.flushed_at = fetcher.pending, {}, now
            return pending
        due = {u: new for u, new in fetcher.pending.items() if self._is_due([peer], u, new)}
        for update in due:
            del fetcher.pending[update]
        return due

    def _is_due(self, peers: Iterable[PeerId], update: UpdateId, chunks: Bitfield) -> bool:
        """Whether one of these fetchers misses new chunks, or their update will not change."""
        known = self._registry.get(update)
        if known is None or known.is_complete or known.merged_in is not None:
            return True
        return any(self._missing_at(peer, known, chunks.to_int()) for peer in peers)

    def _missing_at(self, peer: PeerId, known: KnownUpdate, chunks: int) -> int:
        """Which of these chunks a fetcher wants and has not announced, as ``Bitfield.to_int``."""
        held, wanted = self._view(peer, known)
        return chunks & wanted.to_int() & ~(held.to_int() if held is not None else 0)

    def max_delay(self, now: float) -> float:
        """Seconds by which new chunks may be announced late, here and probably at other peers."""
        return max(BY_DURATION.of(now - self._busy_since), BY_TIMERS.of(self._timer_delay))

    @property
    def timer_slack(self) -> float:
        """The least seconds between two timers; 0 while they fire on time."""
        return TIMER_SLACK.of(self._timer_delay)

    def timer_was_late(self, late: float) -> None:
        """Record by how many seconds a timer fired late."""
        self._timer_delay += TIMER_DELAY_WEIGHT * (min(late, MAX_TIMER_DELAY) - self._timer_delay)

    def next_wakeup(self) -> float:
        """When to call ``announce`` next; infinite if nothing is pending."""
        return self._next_check if self._has_pending() else math.inf

    def _has_pending(self) -> bool:
        return any(map(_PENDING, self._fetchers.values()))

    def _messages(self, pending: dict[UpdateId, Bitfield]) -> Sequence[Message]:
        """Messages that announce these chunks, as far as their updates still exist."""
        updates = [known for update in pending if (known := self._registry.get(update)) is not None]
        if len(updates) == 1:
            update = updates[0].manifest.update
            if 0 < pending[update].count <= MAX_HAVE and updates[0].merged_in is None:
                return [Have(update, tuple(pending[update]))]
        return _announcements(updates)


def _is_complete(announced: Bitfield | None) -> bool:
    return announced is not None and announced.complete


def _announcements(updates: Sequence[KnownUpdate]) -> list[Availability]:
    """Announce updates in messages of limited size."""
    return _batches([held_chunks(known) for known in updates])


def _batches(entries: Sequence[HeldChunks]) -> list[Availability]:
    size = ENTRY_BYTES + max((len(item.chunks) for item in entries), default=0)
    step = max(1, MAX_ANNOUNCEMENT_BYTES // size)
    return [
        Availability(tuple(entries[start : start + step])) for start in range(0, len(entries), step)
    ]


def held_chunks(known: KnownUpdate) -> HeldChunks:
    """The held chunks of an update, encoded for an Availability."""
    return HeldChunks(
        known.manifest.update, known.manifest.round, known.held.to_bytes(), known.merged_in or 0
    )
