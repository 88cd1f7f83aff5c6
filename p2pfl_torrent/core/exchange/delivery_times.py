"""Measures how fast progressive updates spread, where every peer fetches them completely."""

from __future__ import annotations

import math
from collections import deque

from p2pfl_torrent.core.exchange.depths import DeliverySeconds, depth_for_links, spare_seconds
from p2pfl_torrent.core.exchange.exchange_state import ExchangeState
from p2pfl_torrent.core.exchange.pace import planning_seconds
from p2pfl_torrent.core.model.depths import EXACT, USUAL_DEPTH
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.transfer.update_registry import KnownUpdate

INTERVAL = 0.05  # seconds between two looks at all updates, at least
LATENCY = 0.5  # seconds for manifests and announcements, which do not grow with the depth
MAX_LATENCY = 2.0  # the same at most; an update that takes no longer is not held up by its size
MIN_SECONDS = 0.05  # of a delivery; a tiny update does not show that a large one would be quick
WINDOW_SHARE = 0.5  # of the exchange timeout, in which an update should be everywhere
RECENT_ROUNDS = 3  # the best of so many shows what a link can do; one round may be held up


class DeliveryTimes:
    """Chooses the depth of this peer's updates from how long the last ones took.

    Another member's update is delivered when it is here, and this peer's own when the neighbours
    have announced it.
    """

    def __init__(self, exchange: ExchangeState) -> None:
        self._exchange = exchange
        self._exact_bytes = 4 * max(1, sum(each.size for each in exchange.layout.spec.tensors))
        self._rounds: dict[PeerId, int] = {}  # of each owner's last update
        self._underway: dict[PeerId, tuple[KnownUpdate, float]] = {}  # and since when
        self._seconds: dict[PeerId, float] = {}  # that an exact update would need
        self._to_half = math.inf  # the same for the own update, to reach half of the neighbours
        self._recent: deque[float] = deque(maxlen=RECENT_ROUNDS)  # the own of ``_seconds``
        self._next_look = 0.0
        self._depth = USUAL_DEPTH

    def measure(self, now: float) -> None:
        """Look for new and delivered updates. Call it after every event."""
        exchange = self._exchange
        if exchange.local in self._underway:
            self._measure_own(now)
        if now < self._next_look and not exchange.may_close:
            return
        self._next_look = now + INTERVAL
        for known in exchange.registry:
            owner, round = known.manifest.owner, known.manifest.round
            if round >= exchange.round and round > self._rounds.get(owner, 0):
                self._rounds[owner], self._underway[owner] = round, (known, now)
                self._to_half = math.inf if owner == exchange.local else self._to_half
        for owner, (known, _) in list(self._underway.items()):
            if known.is_complete and owner != exchange.local:
                self._end(owner, now)

    def _measure_own(self, now: float) -> None:
        exchange, local = self._exchange, self._exchange.local
        update = self._underway[local][0].manifest.update
        neighbours = [peer for peer in exchange.uploader.fetchers if peer in exchange.live]
        announced = (exchange.downloader.announced_by(peer, update) for peer in neighbours)
        reached = sum(chunks is not None and chunks.complete for chunks in announced)
        if 2 * reached >= len(neighbours):
            self._to_half = min(self._to_half, self._exact_seconds(local, now, MAX_LATENCY))
        if reached == len(neighbours):
            self._end(local, now)

    def _exact_seconds(self, owner: PeerId, now: float, latency: float) -> float:
        """Return the time since an owner's update began, scaled to the size of an exact one."""
        known, began = self._underway[owner]
        share = known.manifest.header.payload_bytes / self._exact_bytes
        return max(MIN_SECONDS, now - began - latency) / share

    def _end(self, owner: PeerId, now: float) -> None:
        self._seconds[owner] = self._exact_seconds(owner, now, LATENCY)
        del self._underway[owner]

    def choose_depth(self, now: float, is_jump: bool) -> int:
        """Return the depth of the update that this peer is about to make.

        A jump and the last update are exact, unless they would miss the deadline.
        """
        exchange = self._exchange
        if exchange.local in self._underway:  # it needs at least this long
            self._end(exchange.local, now)
        own = self._seconds.get(exchange.local)
        limit = WINDOW_SHARE * planning_seconds(exchange.round_terms, now - exchange.opened_at)
        if own is not None:
            self._recent.append(own)
        is_possible = min(self._recent, default=0.0) <= limit
        if is_possible and (is_jump or exchange.round >= exchange.round_terms.total):
            return EXACT
        if (asked := exchange.layout.compression.asked_depth) is not None:
            return asked
        if own is None:
            return USUAL_DEPTH
        measured = (exchange.live.keys() & self._seconds.keys()) - {exchange.local}
        depth = depth_for_links(
            exchange.layout.compression.layers,
            own=DeliverySeconds(min(self._to_half, own), own),
            others=[self._seconds[peer] for peer in measured],
            spare=spare_seconds(now - exchange.opened_at),
            limit=limit,
        )
        # A shallow update may have arrived too quickly to show what the links can carry.
        self._depth = depth if self._depth >= USUAL_DEPTH else min(depth, self._depth + 1)
        return self._depth
