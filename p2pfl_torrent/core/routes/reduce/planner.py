"""Applies the rules of ``adaptation`` before and after each round: who leads, and what to offer."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Set

from p2pfl_torrent.core.adaptation import rules
from p2pfl_torrent.core.adaptation.choice_log import describe_depth
from p2pfl_torrent.core.exchange.exchange_state import ExchangeState
from p2pfl_torrent.core.exchange.route import OfferedFiles
from p2pfl_torrent.core.model.depths import EXACT
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.routes.reduce.committees import Committees, choose_committees
from p2pfl_torrent.core.routes.reduce.receipts import counted_depths, punctual_members
from p2pfl_torrent.core.routes.reduce.round_result import RoundResult
from p2pfl_torrent.core.routes.reduce.uplinks import Uplinks
from p2pfl_torrent.core.transfer.manifest import OwnerNeeds


class Planner:
    """Keeps this peer's observations up to date, and logs what the rules make of them.

    Attributes:
        uplinks: what members have reported of theirs.
        published_at: when the latest update of the current round was published.
    """

    def __init__(self, exchange: ExchangeState) -> None:
        self.uplinks = Uplinks(exchange.local, exchange.policy.uplink)
        self.published_at = 0.0
        self._exchange = exchange
        self._seen = exchange.seen
        self._coding_since: float | None = None

    def choose_committees(
        self, round: int, group: Mapping[PeerId, int], delegates: Set[PeerId]
    ) -> Committees:
        """Return the committees of a round, among the members of this peer's group."""
        exchange, uplinks = self._exchange, self.uplinks.rates(group, round)
        if round == exchange.round:
            self._seen.uplinks = uplinks
        # With a draw, the members of the round before were others.
        punctual = () if exchange.draw else punctual_members(exchange.registry, round - 1)
        candidates = rules.rate_candidates(group, round, uplinks, punctual, delegates)
        seed, is_balanced = exchange.terms.seed, exchange.layout.is_even
        return choose_committees(seed, round, exchange.num_chunks, candidates, is_balanced)

    def choose_offer(self, now: float, is_jump: bool) -> OfferedFiles:
        """Return the files of this peer's update in the current round."""
        exchange, seen, terms = self._exchange, self._seen, self._exchange.round_terms
        seen.counted_depths = self._counted_last()
        layers = rules.choose_layers(
            seen,
            exchange.layout,
            exchange.round,
            uplink=seen.uplinks.get(exchange.local, 0),
            last_round_seconds=terms.exchange_timeout if exchange.round >= terms.total else 0.0,
        )
        text = " or ".join(map(describe_depth, [*layers.value[-1:], EXACT]))
        exchange.choices.add(exchange.round, "update", text, layers)
        self._coding_since = now if layers.value else None
        return OfferedFiles([*layers.value, EXACT], OwnerNeeds(is_jump, seen.downlink))

    def _counted_last(self) -> Collection[int]:
        """Return the depths with which the chunks of this peer's last update have counted."""
        registry, round = self._exchange.registry, self._exchange.round - 1
        last = registry.find(self._exchange.local, round)
        if last is None:
            return ()
        return counted_depths(registry, round).get(last.manifest.update, {}).values()

    def finish_coding(self, now: float) -> None:
        """Record that the update with the last offer is published."""
        if self._coding_since is not None:
            self._seen.coding_seconds, self._coding_since = now - self._coding_since, None

    def finish_round(self, result: RoundResult, committees: Committees) -> None:
        """Record how the averages of the current round have arrived."""
        exchange, seen = self._exchange, self._seen
        seen.downlink = rules.estimate_downlink(result.size(), result.fetch_seconds)
        training = self.published_at - exchange.opened_at
        seconds = result.reviewed_at - self.published_at
        is_quick = result.is_exact() and rules.was_quick(seen, training, seconds)
        seen.quick_round = exchange.round if is_quick else None
        if exchange.local in committees.candidates:
            num_led = len(committees.led_by(exchange.local))
            leads = rules.explain_leads(exchange.local, num_led, committees.candidates, seen)
            text = f"{num_led} of {exchange.num_chunks} chunks"
            exchange.choices.add(exchange.round, "leads", text, leads)
