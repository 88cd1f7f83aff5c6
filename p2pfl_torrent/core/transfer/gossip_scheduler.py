"""Gossips this peer's updates when the chunk streams do not seem to reach all neighbours.

The streams deliver manifests and new chunks immediately and reliably, at a tenth of the CPU cost
of a gossip delivery. So updates are gossiped only while some neighbour is silent, and less often
the longer an exchange lasts.
"""

import math
from collections.abc import Callable

from p2pfl_torrent.core.model.update_id import UpdateId
from p2pfl_torrent.core.transfer.announcer import (
    held_chunks,
)
from p2pfl_torrent.core.transfer.manifest import Manifest, encode_header_gossip
from p2pfl_torrent.core.transfer.messages import Availability, encode_availability_gossip
from p2pfl_torrent.core.transfer.transfer_effects import (
    PublishAvailability,
    PublishManifest,
    TransferEffect,
)
from p2pfl_torrent.core.transfer.update_registry import KnownUpdate, UpdateRegistry

MAX_GOSSIP_BYTES = 16 << 10  # of larger manifests only the header is gossiped


MAX_BACKOFF = 8  # times the interval; the pause doubles with each gossip until then


class GossipScheduler:
    """Decides when to gossip this peer's manifest and the chunks that it holds."""

    def __init__(self, interval: float) -> None:
        """``interval`` is the shortest pause in seconds, see ``ExchangePolicy.gossip_interval``."""
        self._interval = interval
        self._manifest: Manifest | None = None
        self._manifest_at = 0.0
        self._new: set[UpdateId] = set()
        self._overdue: set[UpdateId] = set()  # changed before the last check
        self._next_check = 0.0
        self._backoff = interval

    def add_manifest(self, manifest: Manifest, now: float) -> None:
        """Schedule this peer's new manifest, which replaces one that was not gossiped yet."""
        self._manifest, self._manifest_at = manifest, now + self._interval
        self._backoff = self._interval
        self._next_check = min(self._next_check, now + self._backoff)
        self.add_update(manifest.update, now)

    def add_update(self, update: UpdateId, now: float) -> None:
        """Schedule the availability of an update of which this peer holds more chunks now."""
        if not (self._new or self._overdue):
            self._backoff = self._interval
            self._next_check = now + self._backoff
        self._new.add(update)

    def take_due(
        self,
        now: float,
        registry: UpdateRegistry,
        all_active_since: Callable[[float], bool],
        is_complete_at_all: Callable[[KnownUpdate], bool],
    ) -> list[TransferEffect]:
        """Remove and return what is to be gossiped now.

        Args:
            all_active_since: whether all neighbours have sent a message since a time, which shows
                that their streams work.
            is_complete_at_all: whether all neighbours have announced a complete update.
        """
        effects: list[TransferEffect] = []
        if self._manifest is not None and now >= self._manifest_at:
            manifest, self._manifest = self._manifest, None
            if not all_active_since(self._manifest_at - self._interval):
                effects.append(PublishManifest(_gossip_form(manifest)))
        if (self._new or self._overdue) and now >= self._next_check:
            chunks = []
            if not all_active_since(now - self._interval):
                overdue = (registry.get(update) for update in sorted(self._overdue))
                chunks = [
                    held_chunks(known)
                    for known in overdue
                    if known is not None and not is_complete_at_all(known)
                ]
            self._overdue, self._new = self._new, set()
            self._backoff = min(2 * self._backoff, MAX_BACKOFF * self._interval)
            self._next_check = now + self._backoff
            body = encode_availability_gossip(Availability(tuple(chunks)))
            if chunks and len(body) <= MAX_GOSSIP_BYTES:  # the streams announce them in any case
                effects.append(PublishAvailability(body))
        return effects

    def next_wakeup(self) -> float:
        """When to call ``take_due`` next; infinite if nothing is scheduled."""
        manifest = self._manifest_at if self._manifest is not None else math.inf
        return min(manifest, self._next_check if self._new or self._overdue else math.inf)


def _gossip_form(manifest: Manifest) -> bytes:
    whole = manifest.encode()
    return whole if len(whole) <= MAX_GOSSIP_BYTES else encode_header_gossip(manifest.signed)
