"""Decides how deep a lead fetches progressive updates, and when it has enough of them.

A lead first fetches the layers of all updates. It stops waiting for those of a member that is far
slower than the others, once it has the first. If all layers came quickly, it goes on with the exact
files for as long as the round can spare.
"""

from __future__ import annotations

import math
from collections.abc import Collection

from p2pfl_torrent.core.model.codecs.progressive import EXACT
from p2pfl_torrent.core.model.compression import Compression
from p2pfl_torrent.core.reduce.round_state import RoundState
from p2pfl_torrent.core.rounds.depths import FAR_SLOWER, spare_seconds, usual_seconds
from p2pfl_torrent.core.transfer.manifest import UpdateId

QUICK_SHARE = 0.2  # of the spare time, for an update's layers; its exact file is 11 times as large


class LayerCollector:
    """A lead's download of one chunk of all updates.

    If the settings ask for a depth, the lead waits for it from everybody.
    """

    def __init__(self, state: RoundState, chunk: int, compression: Compression) -> None:
        self._state = state
        self._chunk = chunk
        self._asked_depth = compression.asked_depth
        self._began: dict[UpdateId, float] = {}
        self._first: dict[UpdateId, float] = {}  # when its first layer was here
        self._ended: dict[UpdateId, float] = {}  # when all its layers were here

    def review(
        self, updates: Collection[UpdateId], now: float, *, has_all: bool
    ) -> tuple[dict[UpdateId, int], bool]:
        """Return the depth to fetch of each update, and whether enough of all of them is here.

        Args:
            updates: those that the lead waits for.
            has_all: whether they are those of all awaited members.
        """
        state, chunk = self._state, self._chunk
        offers = {u: state.registry[u].manifest.offered_depths(chunk) for u in updates}
        layers = {u: max(d for d in offered if d != EXACT) for u, offered in offers.items()}
        for update in updates:
            self._began.setdefault(update, now)
            if update not in self._first and state.holds(update, chunk, 1):
                self._first[update] = now
            if update not in self._ended and state.holds(update, chunk, layers[update]):
                self._ended[update] = now
        if not has_all or not updates:
            return layers, has_all
        spare = spare_seconds(max(self._began[u] for u in updates) - state.opened_at)
        if any(update not in self._ended for update in updates):
            return layers, self._has_waited_for_slow(layers, spare, now)
        if any(offered[-1] != EXACT for offered in offers.values()):
            return layers, True
        is_here = all(state.holds(update, chunk) for update in updates)
        if is_here or state.has_passed(self._exact_until(updates, spare), now):
            return layers, True
        return dict.fromkeys(updates, EXACT), False

    def _seconds(self, update: UpdateId) -> float:
        return self._ended.get(update, math.inf) - self._began[update]

    def _has_waited_for_slow(self, layers: dict[UpdateId, int], spare: float, now: float) -> bool:
        """Whether the updates that lack layers have their first one, and have had their time."""
        state = self._state
        slow = [update for update in layers if update not in self._ended]
        if self._asked_depth is not None or not all(state.holds(u, self._chunk, 1) for u in slow):
            return False
        others = [u for u in layers if state.registry.owner_of(u) != state.local]
        full = state.registry[slow[0]].manifest.num_layers
        usual = usual_seconds([self._seconds(u) if layers[u] == full else math.inf for u in others])
        seconds = max(spare, FAR_SLOWER * usual)
        return state.has_passed(max(self._began[update] for update in slow) + seconds, now)

    def _exact_until(self, updates: Collection[UpdateId], spare: float) -> float:
        """Until when to fetch exact files. They are tried only if the layers came quickly."""
        if self._asked_depth is not None:
            return math.inf
        is_fast = all(self._ended[u] - self._first[u] <= QUICK_SHARE * spare for u in updates)
        return max(self._ended[update] for update in updates) + spare if is_fast else -math.inf
