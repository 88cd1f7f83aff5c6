"""Announces chunks over pubsub: to subscribers, and to members that the streams do not reach.

One message on this peer's topic reaches all subscribers. It lists all chunks held of each update
that has changed. Everything else stays on the streams, where its order is certain: manifests, what
was merged, and the announcements to fetchers that have not subscribed.

Gossip can drop a message in silence. A later one about the same update makes up for that, but not
for the last. So a subscriber that lacks chunks, and downloads nothing, gets them announced on its
stream.
"""

import math
from collections.abc import Iterable, Set

from msgspec.structs import replace

from p2pfl_torrent.core.model.update_id import UpdateId
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.transfer.announcer import (
    FLUSH_INTERVAL,
    QUIET_SECONDS,
    Announcer,
    Delay,
    FetcherView,
    IsFor,
    held_chunks,
)
from p2pfl_torrent.core.transfer.bitfield import Bitfield
from p2pfl_torrent.core.transfer.gossip_scheduler import (
    MAX_GOSSIP_BYTES,
)
from p2pfl_torrent.core.transfer.messages import Availability, encode_availability_gossip
from p2pfl_torrent.core.transfer.transfer_effects import (
    PublishAvailability,
    TransferEffect,
)
from p2pfl_torrent.core.transfer.update_registry import KnownUpdate, UpdateRegistry

REPAIR_SECONDS = 1.0  # without an upload, after which an announcement counts as lost
ON_FULL_LINK = Delay(1 / 10, 1.0)  # for each second of an exchange after its first


class PubsubAnnouncer(Announcer):
    """An announcer that uses pubsub for its subscribers. Without any, it uses only the streams."""

    def __init__(
        self, registry: UpdateRegistry, num_chunks: int, view: FetcherView, is_for: IsFor
    ) -> None:
        super().__init__(registry, num_chunks, view, is_for)
        self._subscribers: Set[PeerId] = frozenset()
        self._unpublished: dict[UpdateId, Bitfield] = {}  # the new chunks of each update
        self._flushed_at = -math.inf
        self._uploaded_at: dict[PeerId, float] = {}
        # For each subscriber and update, when to check whether the last announcement has arrived.
        self._checks: dict[tuple[PeerId, UpdateId], float] = {}
        self._first_check = math.inf

    def set_subscribers(self, peers: Set[PeerId]) -> None:
        """Set the peers that have subscribed to this peer's topic."""
        self._repeat_on_streams(self._subscribers - peers, self._unpublished)
        self._subscribers = peers
        self._uploaded_at = {peer: self._uploaded_at.get(peer, -math.inf) for peer in peers}

    def record_upload(self, peer: PeerId, now: float) -> None:
        """Record that a request of a fetcher is being answered."""
        if peer in self._subscribers:
            self._uploaded_at[peer] = now

    def hurry_for_subscribers(self) -> None:
        """As ``hurry``, if the announcement is published; streams keep their pace."""
        if self._subscribers:
            self.hurry()

    def _queue_news(self, peer: PeerId, update: UpdateId, *chunks: int) -> None:
        if peer in self._subscribers:
            pending = self._unpublished.setdefault(update, Bitfield(self._num_chunks))
            for chunk in chunks:
                pending.add(chunk)
        else:
            super()._queue_news(peer, update, *chunks)

    def announce_to(
        self, peers: Iterable[PeerId], known: KnownUpdate, *, with_manifest: bool
    ) -> list[TransferEffect]:
        if not with_manifest:  # the update is not new
            return super().announce_to(peers, known, with_manifest=False)
        effects: list[TransferEffect] = []
        for peer in peers:
            if peer in self._subscribers:
                effects += self.send_to((peer,), known.manifest)
                self._queue_news(peer, known.manifest.update, *known.held)
                self.hurry()
            else:
                effects += super().announce_to((peer,), known, with_manifest=True)
        return effects

    def announce(self, now: float) -> list[TransferEffect]:
        if now >= self._first_check:
            self._repair(now)
        return super().announce(now)

    def _send_pending(self, now: float) -> list[TransferEffect]:
        return self._publish(now) + super()._send_pending(now)

    def _publish(self, now: float) -> list[TransferEffect]:
        subscribers = sorted(self._subscribers & self._fetchers.keys())
        if now >= self._flushed_at + FLUSH_INTERVAL:
            self._flushed_at = now
        elif not any(self._is_due(subscribers, *each) for each in self._unpublished.items()):
            return []
        updates = [update for update in sorted(self._unpublished) if update in self._registry]
        self._unpublished.clear()
        if not updates or not subscribers:
            return []
        # A merge must not overtake the list of merged chunks, which is on the stream.
        entries = (replace(held_chunks(self._registry[each]), counted_in=0) for each in updates)
        data = encode_availability_gossip(Availability(tuple(entries)))
        if len(data) > MAX_GOSSIP_BYTES:
            self._repeat_on_streams(subscribers, updates)
            return []
        check_at = now + REPAIR_SECONDS + self.max_delay(now)
        self._checks.update({(peer, each): check_at for peer in subscribers for each in updates})
        self._first_check = min(self._first_check, check_at)
        return [PublishAvailability(data)]

    def max_delay(self, now: float) -> float:
        """Bundle more in a long exchange: its links are full, and a signed message is large."""
        full_seconds = now - self._busy_since - QUIET_SECONDS if self._subscribers else 0.0
        return max(ON_FULL_LINK.of(full_seconds), super().max_delay(now))

    def _repair(self, now: float) -> None:
        """Queue updates for the streams of subscribers that seem to have missed them."""
        for (peer, update), check_at in list(self._checks.items()):
            if now < check_at:
                continue
            del self._checks[peer, update]
            known = self._registry.get(update)
            if known is None or not self._missing_at(peer, known, known.held.to_int()):
                continue
            idle_at = self._uploaded_at.get(peer, -math.inf) + REPAIR_SECONDS
            if now < idle_at:
                self._checks[peer, update] = idle_at
            else:
                self._repeat_on_streams([peer], [update])
        self._first_check = min(self._checks.values(), default=math.inf)

    def _repeat_on_streams(self, peers: Iterable[PeerId], updates: Iterable[UpdateId]) -> None:
        for known in filter(None, map(self._registry.get, updates)):
            self.add_chunks_for(peers, known.manifest.update, *known.held)

    def _has_pending(self) -> bool:
        return bool(self._unpublished) or super()._has_pending()

    def next_wakeup(self) -> float:
        return min(self._first_check, super().next_wakeup())
