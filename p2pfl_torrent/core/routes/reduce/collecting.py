"""Decides which files of a chunk its lead fetches, and when it has enough for an average.

If updates have layers, a lead first fetches the layers of all of them. It stops waiting for those
of a member that is far slower than the others, once it has the first. Then it goes on with the
exact files in two cases:

- The links are fast. It fetches exact files for as long as layers would take to code. If all
  arrive, the owners leave out the layers from the next round on.
- Layers would lose what no later round brings back: in the last round, after a jump, and if members
  have trained from different weights. It fetches the exact files of the members that offer all
  layers, for a quarter of the time until the deadline at most. Without a deadline, it goes on for
  as long as they arrive.

In both cases it also uses the time in which it waits for a member that is late.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable

from p2pfl_torrent.core.exchange.depths import (
    FAR_SLOWER,
    spare_seconds,
    usual_seconds,
)
from p2pfl_torrent.core.model.chunking import Layout
from p2pfl_torrent.core.model.depths import EXACT, MIN_AVERAGE_DEPTH, shallowest_depth
from p2pfl_torrent.core.routes.reduce.round_state import RoundState
from p2pfl_torrent.core.transfer.manifest import Level, Manifest, UpdateId

QUICK_SLACK = 2.0  # exact files may arrive this many times as fast as the small files of layers
EXACT_SHARE = 0.25  # of the time until the deadline; checking and spreading take as long again each
SLOW_DOWNLOAD = (
    3.0  # times the seconds of collecting, in which every member should get the averages
)


class Collector:
    """A lead's download of one chunk, of which each source has a single file.

    Attributes:
        is_stepwise: whether each file that arrives can change what the lead and its checker fetch.
    """

    is_stepwise = False

    def __init__(self, state: RoundState, chunk: int, layout: Layout) -> None:
        self._state = state
        self._chunk = chunk
        self._layout = layout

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


def collector_type(layout: Layout, level: Level) -> type[Collector]:
    """Return the class that collects the sources of the averages of a level."""
    return LayerCollector if level is Level.GROUP and layout.num_layers else Collector


class LayerCollector(Collector):
    """A lead's download of one chunk, of which each update has layers and an exact file.

    If the settings ask for a depth, the lead waits for it from everybody.
    """

    is_stepwise = True

    def __init__(self, state: RoundState, chunk: int, layout: Layout) -> None:
        super().__init__(state, chunk, layout)
        self._asked_depth = layout.compression.asked_depth
        self._began: dict[UpdateId, float] = {}
        self._first: dict[UpdateId, float] = {}  # when its first layer was here
        self._ended: dict[UpdateId, float] = {}  # when all its layers were here
        self._spare = self._exact_seconds = spare_seconds(0.0)
        self._exact: list[UpdateId] = []  # the updates whose exact files it fetches
        self._exact_until: float | None = None  # None until it has chosen those
        self._is_exact_needed = False
        self._planned_at = 0.0

    def review(
        self, updates: Collection[UpdateId], now: float, *, has_all: bool
    ) -> tuple[dict[UpdateId, int], bool]:
        state, chunk = self._state, self._chunk
        layers = {update: self._offered_layers(update) for update in updates}
        for update in updates:
            self._began.setdefault(update, now)
            if update not in self._first and state.held_depths(update, chunk):
                self._first[update] = now
            if update not in self._ended and state.holds(update, chunk, layers[update]):
                self._ended[update] = now
        if not updates:
            return layers, has_all
        published_at = max(self._began[update] for update in updates)
        self._spare = spare_seconds(published_at - state.opened_at)
        self._exact_seconds = state.exact_seconds(published_at)
        if not has_all:
            return layers | dict.fromkeys(self._exact_while_waiting(updates, now), EXACT), False
        has_layers = self._has_enough_layers(updates, now)
        if self._exact_until is None:
            self._plan_exact(updates, now, has_layers=has_layers)
        missing = [u for u in self._exact if u in layers and not state.holds(u, chunk)]
        until = self._exact_until or now
        if self._is_exact_needed:  # without a deadline, files that keep arriving are not cut off
            until = state.clock.after(self._planned_at, until - self._planned_at)
        if not missing or state.has_passed(until, now):
            return layers, has_layers
        # The layers come first all the same: they count if the exact file is late.
        return layers | {update: EXACT for update in missing if update in self._ended}, False

    def choose_depths(self, updates: Iterable[UpdateId]) -> tuple[dict[UpdateId, int], int]:
        """Count exact files only in an exact average, or a checker would fetch them for nothing."""
        deepest = self._deepest(updates)
        exact = self._of_others(update for update, depth in deepest.items() if depth == EXACT)
        is_enough = self._is_exact_needed and 2 * len(exact) >= len(self._of_others(deepest))
        if is_enough or all(depth == EXACT for depth in deepest.values()):
            return deepest, EXACT
        held = {update: self._state.held_depths(update, self._chunk) for update in deepest}
        layers = {u: max(set(held[u]) - {EXACT}, default=EXACT) for u in deepest}
        return layers, self._depth_for_downlinks(layers)

    def _manifest(self, update: UpdateId) -> Manifest:
        return self._state.registry[update].manifest

    def _of_others(self, updates: Iterable[UpdateId]) -> list[UpdateId]:
        return [update for update in updates if self._manifest(update).owner != self._state.local]

    # --- layers ------------------------------------------------------------------------------

    def _offered_layers(self, update: UpdateId) -> int:
        """Return the depth of an update's last layer; exact if it has no layers."""
        return self._manifest(update).deepest_layer(self._chunk)

    def _has_all_layers(self, update: UpdateId) -> bool:
        return update in self._ended and self._offered_layers(update) >= self._layout.num_layers

    def _usual_seconds(self, updates: Iterable[UpdateId]) -> float:
        """Return the time in which half of the other members have delivered all layers."""
        return usual_seconds(
            [
                self._ended[u] - self._began[u] if self._has_all_layers(u) else math.inf
                for u in self._of_others(updates)
            ]
        )

    def _has_enough_layers(self, updates: Collection[UpdateId], now: float) -> bool:
        """Whether each update has all its layers here, or has its first and has had its time."""
        slow = [update for update in updates if update not in self._ended]
        if not slow:
            return True
        if self._asked_depth is not None or any(update not in self._first for update in slow):
            return False
        seconds = max(self._spare, FAR_SLOWER * self._usual_seconds(updates))
        return self._state.has_passed(max(self._began[update] for update in slow) + seconds, now)

    # --- exact files -------------------------------------------------------------------------

    def _exact_while_waiting(self, updates: Collection[UpdateId], now: float) -> list[UpdateId]:
        """Return the updates whose exact files to fetch while the links would be idle."""
        if any(update not in self._ended for update in updates):
            return []
        longest = max(self._ended[update] - self._began[update] for update in updates)
        idle_at = max(self._ended.values()) + max(self._spare, longest)  # other leads may be slower
        if not self._state.has_passed(idle_at, now):
            return []
        full = self._with_exact_files(updates)
        is_cheap = self._asked_depth is None and self._are_links_fast(full)
        is_needed = self._asked_depth == EXACT or self._would_layers_lose_work(updates)
        return full if is_cheap or is_needed else []

    def _with_exact_files(self, updates: Collection[UpdateId]) -> list[UpdateId]:
        """Return the updates of other members that offer all layers, and an exact file."""
        return [
            update
            for update in self._of_others(updates)
            if self._offered_layers(update) >= self._layout.num_layers
            and self._state.offers(update, self._chunk, EXACT)
        ]

    def _plan_exact(self, updates: Collection[UpdateId], now: float, *, has_layers: bool) -> None:
        """Choose the updates whose exact files to fetch, and until when.

        Where they are needed, the manifests alone decide. The time that layers take here says
        nothing then, since they share the links with the exact files for other leads.
        """
        state, others = self._state, self._of_others(updates)
        full = self._with_exact_files(updates)
        seconds = EXACT_SHARE * state.clock.seconds_to_plan_for(now)
        is_possible = (
            2 * len(full) >= len(others) and self._download_seconds(updates, 1) < 2 * seconds
        )
        if self._asked_depth == EXACT:
            self._exact, self._exact_until = full, math.inf
        elif is_possible and self._would_layers_lose_work(updates):
            self._exact, self._exact_until, self._is_exact_needed = full, now + seconds, True
            self._planned_at = now
        elif has_layers:
            is_cheap = self._asked_depth is None and full == others and self._are_links_fast(full)
            self._exact, self._exact_until = full if is_cheap else [], now + self._exact_seconds

    def _are_links_fast(self, updates: Collection[UpdateId]) -> bool:
        """Whether most owners have left out their layers, or all layers came quickly.

        The time that layers take says little if they share the links with exact files.
        """
        without_layers = sum(self._offered_layers(update) == EXACT for update in updates)
        return 2 * without_layers > len(updates) or all(map(self._is_quick, updates))

    def _is_quick(self, update: UpdateId) -> bool:
        """Whether the layers after an update's first file came fast enough for its exact file."""
        offered = self._manifest(update).offered_depths(self._chunk)
        layers = [depth for depth in offered if depth != EXACT]
        shares = self._layout.compression.layers.shares
        share = shares[layers[-1]] - shares[layers[0]] if layers else 0.0
        seconds = self._ended.get(update, math.inf) - self._first[update]
        return seconds <= QUICK_SLACK * share * self._exact_seconds

    def _would_layers_lose_work(self, updates: Collection[UpdateId]) -> bool:
        manifests = [self._manifest(update) for update in updates]
        bases = {manifest.header.base_hash for manifest in manifests}
        return self._state.is_last or len(bases) > 1 or any(m.needs.is_jump for m in manifests)

    # --- the average -------------------------------------------------------------------------

    def _download_seconds(self, updates: Iterable[UpdateId], share: float) -> float:
        """Estimate how long the slowest owner needs for averages with this share of the bytes."""
        rates = (self._manifest(update).needs.downlink for update in updates)
        return (
            share * self._layout.averages.spec.nbytes / min(filter(None, rates), default=math.inf)
        )

    def _depth_for_downlinks(self, updates: Collection[UpdateId]) -> int:
        """Return the usual depth, or a lower one if a member's downlink would hold up the round."""
        depth = max(MIN_AVERAGE_DEPTH, self._layout.num_layers)
        if self._asked_depth is not None:
            return depth
        shares = self._layout.compression.layers.shares
        collecting = max(self._spare, self._usual_seconds(updates))
        seconds = min(SLOW_DOWNLOAD * collecting, self._state.spread_seconds / 2)
        while (
            depth > MIN_AVERAGE_DEPTH and self._download_seconds(updates, shares[depth]) > seconds
        ):
            depth -= 1
        return depth
