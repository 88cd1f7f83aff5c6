"""Keeps track of the files of a chunk that its lead fetches, until it has enough for an average.

If updates have layers, a lead first fetches the layers of all of them, and then perhaps the exact
files. ``average_rules`` decides whether it does, and how long it waits for each.
"""

import math
from collections.abc import Collection, Iterable
from typing import Any

from p2pfl_torrent.core.adaptation import average_rules
from p2pfl_torrent.core.adaptation.choice import Choice
from p2pfl_torrent.core.adaptation.choice_log import describe_depth
from p2pfl_torrent.core.adaptation.observations import Arrival, ChunkArrivals
from p2pfl_torrent.core.model.depths import EXACT, shallowest_depth
from p2pfl_torrent.core.model.update_id import UpdateId
from p2pfl_torrent.core.routes.reduce.planner import affordable_depth, timeout_if_set
from p2pfl_torrent.core.routes.reduce.round_state import RoundState


class Collector:
    """A lead's download of one chunk, of which each source has a single file."""

    def __init__(self, state: RoundState, chunk: int) -> None:
        self._state = state
        self._chunk = chunk

    def review(
        self, updates: Collection[UpdateId], now: float, *, has_all: bool
    ) -> tuple[dict[UpdateId, int], bool]:
        """Return the depth to fetch of updates, and whether enough of all of them is here.

        Args:
            updates: those that the lead waits for.
            has_all: whether they are those of all awaited members.
        """
        return {}, has_all and all(self._state.holds(update, self._chunk) for update in updates)

    def choose_depths(self, updates: Iterable[UpdateId]) -> tuple[dict[UpdateId, int], int]:
        """Return the depth to average of each update that is here, and the depth of the average."""
        deepest = self._deepest(updates)  # the file of a group's average may have layers
        return deepest, shallowest_depth(deepest.values())

    def _deepest(self, updates: Iterable[UpdateId]) -> dict[UpdateId, int]:
        held = {update: self._state.held_depths(update, self._chunk) for update in updates}
        return {update: depths[-1] for update, depths in held.items() if depths}


class LayerCollector(Collector):
    """A lead's download of one chunk, of which each update has layers and an exact file."""

    def __init__(self, state: RoundState, chunk: int) -> None:
        super().__init__(state, chunk)
        self._arrivals: dict[UpdateId, Arrival] = {}
        self._observed = ChunkArrivals(state.exchange.layout, (), (), 0.0, is_last_round=False)
        self._exact: Choice[average_rules.ExactFiles] | None = None
        self._chosen_at = 0.0

    def review(
        self, updates: Collection[UpdateId], now: float, *, has_all: bool
    ) -> tuple[dict[UpdateId, int], bool]:
        if not updates:
            return {}, has_all
        state, seen = self._state, self._state.exchange.seen
        observed = self._observed = self._observe(updates, now)
        layers = {update: self._arrivals[update].last_layer for update in updates}
        if not has_all:
            return layers | self._exact_while_waiting(now), False
        is_interrupted = any(map(self._is_interrupted, observed.others))
        has_layers = not is_interrupted and state.poll_timer(
            average_rules.layers_end(observed, seen), now
        )
        if self._exact is None:
            seconds = state.clock.seconds_to_plan_for(now)
            self._exact = average_rules.choose_exact_files(
                observed,
                seen,
                seconds,
                has_layers=has_layers,
                timeout=timeout_if_set(state.exchange),
            )
            self._chosen_at = now
        files = self._exact.value if self._exact else average_rules.ExactFiles()
        chosen = (each.manifest.update for each in files.of)
        missing = [u for u in chosen if u in layers and not state.holds(u, self._chunk)]
        until = self._chosen_at + files.seconds
        if files.are_needed:  # without a deadline, files that keep arriving are not cut off
            until = state.clock.after(self._chosen_at, files.seconds)
        if not missing or state.poll_timer(until, now):
            return layers, has_layers
        # The layers come first all the same: they count if the exact file is late.
        return layers | {u: EXACT for u in missing if self._arrivals[u].has_ended}, False

    def _is_interrupted(self, arrival: Arrival) -> bool:
        """Whether layers are late because of an absence that the round waits for."""
        pace = self._state.exchange.pace
        owner = arrival.manifest.owner
        was_away = owner in pace.absences or not self._state.downloader.has_holder(owner)
        return was_away and not arrival.has_ended and pace.patience_seconds > 0

    def _observe(self, updates: Collection[UpdateId], now: float) -> ChunkArrivals:
        """Note the time of the files that have arrived since the last call."""
        state, exchange, chunk = self._state, self._state.exchange, self._chunk
        for update in updates:
            if update not in self._arrivals:
                manifest = state.registry[update].manifest
                depths = manifest.offered_depths(chunk), manifest.deepest_layer(chunk)
                self._arrivals[update] = Arrival(manifest, *depths, began=now)
            arrival = self._arrivals[update]
            arrival.depth = max(state.held_depths(update, chunk), default=0)
            if arrival.first == math.inf and arrival.depth:
                arrival.first = now
            if not arrival.has_ended and state.holds(update, chunk, arrival.last_layer):
                arrival.ended = now
        arrivals = [self._arrivals[update] for update in updates]
        return ChunkArrivals(
            exchange.layout,
            all=arrivals,
            others=[each for each in arrivals if each.manifest.owner != state.local],
            training_seconds=max(each.began for each in arrivals) - exchange.opened_at,
            is_last_round=state.round >= exchange.round_terms.total,
            downlink=exchange.slowest_downlink(1),
        )

    def _exact_while_waiting(self, now: float) -> dict[UpdateId, int]:
        """Return the exact files to fetch while a member is late, and the links would be idle."""
        if not self._state.poll_timer(average_rules.idle_from(self._observed), now):
            return {}
        seen = self._state.exchange.seen
        present = {each.manifest.owner for each in self._observed.all}
        late = set(self._state.awaited_members()) - present
        if not average_rules.can_all_take_exact(self._observed, seen, late):
            return {}
        early = average_rules.choose_exact_files(self._observed, seen, math.inf, has_layers=True)
        return {each.manifest.update: EXACT for each in early.value.of} if early else {}

    def choose_depths(self, updates: Iterable[UpdateId]) -> tuple[dict[UpdateId, int], int]:
        """Count exact files only in an exact average, or a checker would fetch them for nothing."""
        state, deepest = self._state, self._deepest(updates)
        others = [
            depth for u, depth in deepest.items() if state.registry.owner_of(u) != state.local
        ]
        are_needed = self._exact is not None and self._exact.value.are_needed
        is_exact = all(depth == EXACT for depth in deepest.values())
        # A lead always has its own exact file. If no layer of the others has arrived in time, the
        # links would not carry an exact average either.
        is_starved = bool(self._observed.others) and not others and self._has_layers(deepest)
        if not is_starved and (is_exact or (are_needed and 2 * others.count(EXACT) >= len(others))):
            text = "exact values" if is_exact else "exact values, but layers of slow members"
            self._log(text, average_rules.explain_average(self._exact, is_exact=True))
            return deepest, EXACT
        held = {update: state.held_depths(update, self._chunk) for update in deepest}
        layers = {u: max(set(held[u]) - {EXACT}, default=EXACT) for u in deepest}
        self._log("layers", average_rules.explain_average(self._exact, is_exact=False))
        most = affordable_depth(state.exchange)
        depth = average_rules.choose_average_depth(self._observed, state.spread_seconds, most)
        if depth.reason:
            self._log(f"only {describe_depth(depth.value)}", depth)
        return layers, depth.value

    def _has_layers(self, updates: Iterable[UpdateId]) -> bool:
        manifests = (self._state.registry[update].manifest for update in updates)
        return any(manifest.deepest_layer(self._chunk) != EXACT for manifest in manifests)

    def _log(self, text: str, choice: Choice[Any]) -> None:
        self._state.exchange.choices.add(self._state.round, "averages", text, choice)
