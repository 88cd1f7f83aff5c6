"""Measures how fast progressive updates spread, where every peer fetches them completely."""

from __future__ import annotations

import math

from p2pfl_torrent.core.adaptation import rules
from p2pfl_torrent.core.adaptation.choice_log import describe_depth
from p2pfl_torrent.core.adaptation.observations import SpreadSeconds
from p2pfl_torrent.core.exchange.exchange_state import ExchangeState
from p2pfl_torrent.core.exchange.waiting import planning_seconds
from p2pfl_torrent.core.model.depths import USUAL_DEPTH
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.transfer.update_registry import KnownUpdate

INTERVAL = 0.05  # seconds between two looks at all updates, at least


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
        self._own: float | None = None  # the seconds that this peer's exact update would need
        self._to_first = math.inf  # the same, to reach one neighbour
        self._to_half = math.inf  # and half of them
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
                self._rounds[owner] = round
                self._underway[owner] = known, now
                if owner == exchange.local:
                    self._to_first = self._to_half = math.inf
        for owner, (known, _) in list(self._underway.items()):
            if known.is_complete and owner != exchange.local:
                self._end(owner, now)

    def _measure_own(self, now: float) -> None:
        exchange = self._exchange
        local = exchange.local
        update = self._underway[local][0].manifest.update
        neighbours = [peer for peer in exchange.uploader.fetchers if peer in exchange.live]
        announced = (exchange.downloader.announced_by(peer, update) for peer in neighbours)
        reached = sum(chunks is not None and chunks.complete for chunks in announced)
        if reached:
            self._to_first = min(self._to_first, self._exact_seconds(local, now, rules.LATENCY))
        if 2 * reached >= len(neighbours):
            self._to_half = min(self._to_half, self._exact_seconds(local, now, rules.MAX_LATENCY))
        if reached == len(neighbours):
            self._end(local, now)

    def _exact_seconds(self, owner: PeerId, now: float, latency: float) -> float:
        """Return the time since an owner's update began, scaled to the size of an exact one."""
        known, began = self._underway[owner]
        share = known.manifest.header.payload_bytes / self._exact_bytes
        return rules.scale_to_exact(now - began, share, latency)

    def _end(self, owner: PeerId, now: float) -> None:
        seconds = self._exact_seconds(owner, now, rules.LATENCY)
        if owner == self._exchange.local:
            self._own = seconds
        else:
            self._exchange.seen.others_spread[owner] = seconds
        del self._underway[owner]

    def choose_depth(self, now: float, is_jump: bool) -> int:
        """Return the depth of the update that this peer is about to make."""
        exchange, seen, layout = self._exchange, self._exchange.seen, self._exchange.layout
        if exchange.local in self._underway:  # it needs at least this long
            self._end(exchange.local, now)
        if self._own is not None:
            half = min(self._to_half, self._own)
            seen.own_spread.append(SpreadSeconds(self._to_first, half, self._own))
            del seen.own_spread[: -rules.RECENT_ROUNDS]
        seen.others_spread = {
            p: each for p, each in seen.others_spread.items() if p in exchange.live
        }
        training = now - exchange.opened_at
        seconds = planning_seconds(exchange.round_terms, training)
        is_last = exchange.round >= exchange.round_terms.total
        depth = rules.choose_fixed_depth(
            seen, layout, seconds, is_jump=is_jump, is_last_round=is_last
        )
        if depth is None:
            depth = rules.choose_depth(seen, layout, seconds, training, self._depth)
            self._depth = depth.value
        exchange.choices.add(exchange.round, "update", describe_depth(depth.value), depth)
        return depth.value
