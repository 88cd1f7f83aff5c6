"""Measures how fast progressive updates spread, where every peer fetches them completely."""

import math
from statistics import median_high
from typing import NamedTuple

from p2pfl_torrent.core.adaptation import downlink_rules, swarm_rules, time_rules
from p2pfl_torrent.core.adaptation.choice_log import describe_depth
from p2pfl_torrent.core.adaptation.observations import SpreadSeconds
from p2pfl_torrent.core.exchange.exchange_state import ExchangeState
from p2pfl_torrent.core.exchange.waiting import planning_seconds
from p2pfl_torrent.core.model.depths import MIN_AVERAGE_DEPTH, USUAL_DEPTH
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.transfer.update_registry import KnownUpdate

INTERVAL = 0.05  # seconds between two looks at all updates, at least


class _Underway(NamedTuple):
    """An update that is not delivered yet.

    Attributes:
        bytes_before: of all updates, that had arrived here when this one began.
    """

    known: KnownUpdate
    began: float
    bytes_before: int


class _Sample(NamedTuple):
    """The size of an update, and the rate at which all updates together arrived meanwhile.

    Attributes:
        is_burst: whether half of its chunks have arrived together with its manifest.
    """

    size: int
    rate: float
    is_burst: bool


class DeliveryTimes:
    """Estimates this peer's downlink, and chooses the depth of its updates.

    Another member's update is delivered when it is here, and this peer's own when the neighbours
    have announced it.
    """

    def __init__(self, exchange: ExchangeState) -> None:
        self._exchange = exchange
        self._exact_bytes = time_rules.exact_bytes(exchange.layout)
        self._rounds: dict[PeerId, int] = {}  # of each owner's last update
        self._underway: dict[PeerId, _Underway] = {}
        self._samples: dict[PeerId, _Sample] = {}  # from the updates that arrived in this round
        self._bursts: set[PeerId] = set()  # the owners whose last updates were bursts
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
        is_due = now >= self._next_look or exchange.may_close
        if is_due:
            self._next_look = now + INTERVAL
            self._find_new_updates(now)
        for owner, (known, began, _) in list(self._underway.items()):
            if now < began + swarm_rules.MIN_SECONDS and known.held.count >= known.num_missing:
                self._bursts.add(owner)
            if is_due and known.is_complete and owner != exchange.local:
                self._end(owner, now)

    def _find_new_updates(self, now: float) -> None:
        exchange = self._exchange
        for known in exchange.registry:
            owner, round = known.manifest.owner, known.manifest.round
            is_new = round >= exchange.round and round > self._rounds.get(owner, 0)
            if is_new and not self._is_awaited(owner):
                self._rounds[owner] = round
                self._bursts.discard(owner)
                self._underway[owner] = _Underway(known, now, exchange.downloader.bytes_verified)
                if owner == exchange.local:
                    self._to_first = self._to_half = math.inf

    def _is_awaited(self, owner: PeerId) -> bool:
        """Whether a member's update of this round is underway, so that its next one must wait."""
        underway = self._underway.get(owner)
        is_current = underway is not None and underway.known.manifest.round == self._exchange.round
        return is_current and owner != self._exchange.local

    def _measure_own(self, now: float) -> None:
        exchange = self._exchange
        local = exchange.local
        update = self._underway[local].known.manifest.update
        least = exchange.least_downlink(self._num_updates())
        neighbours = [
            peer
            for peer in exchange.uploader.fetchers
            if peer in exchange.live and not 0 < exchange.seen.downlinks.get(peer, 0) < least
        ]
        reached = sum(exchange.downloader.has_all(peer, update) for peer in neighbours)
        if reached:
            self._to_first = min(
                self._to_first, self._exact_seconds(local, now, time_rules.LATENCY)
            )
        if 2 * reached >= len(neighbours):
            self._to_half = min(
                self._to_half, self._exact_seconds(local, now, swarm_rules.MAX_LATENCY)
            )
        if reached == len(neighbours):
            self._end(local, now)

    def _exact_seconds(self, owner: PeerId, now: float, latency: float) -> float:
        """Return the time since an owner's update began, scaled to the size of an exact one."""
        known, began, _ = self._underway[owner]
        share = known.manifest.header.payload_bytes / self._exact_bytes
        return swarm_rules.scale_to_exact(now - began, share, latency)

    def _end(self, owner: PeerId, now: float) -> None:
        seconds = self._exact_seconds(owner, now, time_rules.LATENCY)
        if owner == self._exchange.local:
            self._own = seconds
        else:
            self._exchange.seen.others_spread[owner] = seconds
            self._samples[owner] = self._sample(self._underway[owner], now)
        del self._underway[owner]

    # --- the downlink ------------------------------------------------------------------------

    def _usual_downlink(self) -> float:
        """Return the rate that over half of the members do not exceed; infinite for fast links."""
        exchange = self._exchange
        rates = exchange.seen.downlinks | {exchange.local: exchange.seen.downlink}
        return median_high(rates.get(member) or math.inf for member in exchange.live)

    def _num_updates(self) -> int:
        """Return how many updates a member fetches in a round."""
        return max(1, len(self._exchange.training(self._exchange.live.keys())) - 1)

    def _sample(self, underway: _Underway, now: float) -> _Sample:
        arrived = self._exchange.downloader.bytes_verified - underway.bytes_before
        seconds = now - underway.began
        if seconds <= time_rules.LATENCY and not self._exchange.seen.downlink:
            rate = math.inf
        else:
            # Once the others send little for this peer's sake, their updates are quick on its slow
            # link too. So a quick update may only double the estimate.
            rate = arrived / max(
                seconds - time_rules.LATENCY, seconds / 2, swarm_rules.MIN_SECONDS / 2
            )
        manifest = underway.known.manifest
        return _Sample(manifest.header.payload_bytes, rate, manifest.owner in self._bursts)

    def _estimates(self, now: float) -> list[int]:
        """Return the estimates of the recent rounds, and that of the current one if it has any."""
        exchange = self._exchange
        samples = self._samples | {
            owner: self._sample(underway, now)
            for owner, underway in self._underway.items()
            if owner != exchange.local
            and underway.known.merged_in is None
            and underway.known.manifest.round >= exchange.round - 1
            and now > underway.began + swarm_rules.MAX_LATENCY
        }
        if 2 * len(samples) <= self._num_updates():
            return exchange.seen.recent_downlinks
        usable = list(samples.values())
        # A small update can share a frame with its manifest, and then seems to take no time on any
        # link. So a few bursts do not show that a slow link has recovered.
        if exchange.seen.downlink and 2 * sum(each.is_burst for each in usable) < len(usable):
            usable = [each for each in usable if not each.is_burst]
        # The best rate counts, since the others may be those of slow owners. But a tiny update may
        # have passed in a single burst, so it would promise too much.
        least = exchange.layout.compression.layers.shares[MIN_AVERAGE_DEPTH] * self._exact_bytes / 2
        large = [each for each in usable if each.size >= least]
        rate = max(each.rate for each in large or usable)
        is_fast = self._num_updates() * self._exact_bytes <= rate * time_rules.MIN_SPARE_SECONDS
        return [*exchange.seen.recent_downlinks, 0 if is_fast else max(1, round(rate))]

    def review_downlink(self, now: float) -> int:
        """Bring ``Observations.downlink`` up to date, and return it.

        All members are sent each new rate, so a small change is ignored.
        """
        seen = self._exchange.seen
        least = self._exchange.least_downlink(self._num_updates())
        rate = downlink_rules.choose_downlink(self._estimates(now), least)
        if max(rate, seen.downlink) > downlink_rules.LEAST_DOWNLINK_CHANGE * min(
            rate, seen.downlink
        ):
            seen.downlink = rate
        return seen.downlink

    def finish_round(self, now: float) -> None:
        """Keep the round's estimate. Call it before the round's updates are marked as merged."""
        self._exchange.seen.recent_downlinks = self._estimates(now)[-downlink_rules.RECENT_ROUNDS :]
        self._samples.clear()

    # --- the depth ---------------------------------------------------------------------------

    def choose_depth(self, now: float, is_jump: bool) -> int:
        """Return the depth of the update that this peer is about to make."""
        exchange, seen, layout = self._exchange, self._exchange.seen, self._exchange.layout
        if exchange.local in self._underway:  # it needs at least this long
            self._end(exchange.local, now)
        if self._own is not None:
            half = min(self._to_half, self._own)
            seen.own_spread.append(SpreadSeconds(self._to_first, half, self._own))
            del seen.own_spread[: -downlink_rules.RECENT_ROUNDS]
        seen.others_spread = {
            p: each for p, each in seen.others_spread.items() if p in exchange.live
        }
        training = now - exchange.opened_at
        seconds = planning_seconds(exchange.round_terms, training)
        is_last = exchange.round >= exchange.round_terms.total
        updates = self._num_updates()
        slowest = updates * self._exact_bytes / exchange.slowest_downlink(updates)
        # Without a deadline, the slowest member loses nothing by an update that must be exact.
        at_risk = slowest if exchange.round_terms.has_deadline else 0.0
        depth = swarm_rules.choose_fixed_depth(
            seen,
            layout,
            seconds,
            at_risk,
            is_jump=is_jump,
            is_last_round=is_last,
            has_deadline=exchange.round_terms.is_set("exchange_timeout"),
            training_seconds=training,
        )
        if depth is None:
            usual = updates * self._exact_bytes / self._usual_downlink()
            depth = swarm_rules.choose_depth(
                seen, layout, seconds, slowest, training, self._depth, usual
            )
            self._depth = depth.value
        exchange.choices.add(exchange.round, "update", describe_depth(depth.value), depth)
        return depth.value
