"""Warns if BatchNorm's statistics are plainly averaged, and this site's are far from the mean."""

from collections import deque
from collections.abc import Iterator
from functools import partial

import numpy as np

from p2pfl_torrent.config import PeerConfig
from p2pfl_torrent.config.open_keys import NORM_KEY
from p2pfl_torrent.config.stages import conflicting_setting
from p2pfl_torrent.core.model.restated_norms import STATISTICS, NormValues, statistics_gap
from p2pfl_torrent.core.model.tensors import Array, Arrays, ModelSpec, is_changed
from p2pfl_torrent.core.run_length import rounds_in_view
from p2pfl_torrent.core.user_events import WarningIssued
from p2pfl_torrent.learning.norm_layers import exchanged_norms
from p2pfl_torrent.learning.state import Module

FAR = 0.3  # standard deviations in the median channel; chance gives a site of 30 samples about 0.2
LASTING = 3  # rounds; a gap that is due to noise changes its sign sooner
TURNS = 10  # a layer may rest for this part of the run, while the program trains another network

ADVICE_IF_FROZEN = (
    f"{NORM_KEY}: restate mends that if the layer's weight and bias are trained. Keep a "
    "pretrained layer that is frozen in evaluation mode."
)
ADVICE_IF_NO_STEP = (
    "The correction for that acts in the step of an optimizer of torch, and has seen none that it "
    "can correct. If this site has such an optimizer, pass it as optimizer=."
)
ADVICE_IF_ONE_STEP = (
    f"{NORM_KEY}: restate acts only from a round's second step on: take ten or more steps of the "
    "optimizer in each round."
)


class StatisticsCheck:
    """Compares the statistics in this site's updates with those in the aggregates."""

    def __init__(self, config: PeerConfig, model: Module, spec: ModelSpec) -> None:
        self._advice_if_trained = _advice_if_trained(config)
        # With overlap, each aggregate is a round older than the update.
        self._layers = {} if config.federate.overlap else exchanged_norms(model, spec, STATISTICS)
        # A moving average has both parameters frozen, and yet follows a restated layer.
        self._restatable = [
            prefix
            for prefix in exchanged_norms(model, spec, NormValues._fields)
            if (f"{prefix}weight" in spec.frozen) == (f"{prefix}bias" in spec.frozen)
        ]
        self._trainable = {each for each in self._restatable if f"{each}bias" not in spec.frozen}
        self._patience = max(LASTING, rounds_in_view(config.rounds) // TURNS)
        self._trained: deque[set[str]] = deque(maxlen=self._patience)  # layers, by round
        self._steps: deque[int] = deque(maxlen=self._patience)
        self._own: dict[str, Array] = {}
        self._rounds: deque[tuple[Arrays, Arrays]] = deque(maxlen=LASTING)  # the swarm's, and own

    def record_update(self, update: Arrays, start: Arrays, steps: int) -> None:
        """Record the statistics that this site shares, and which layers it has trained.

        Args:
            steps: the corrected steps that have led from ``start`` to the update.
        """
        self._steps.append(steps)
        self._own = self._statistics_in(update)
        self._trained.append(
            {
                prefix
                for prefix in self._restatable
                for name in (f"{prefix}weight", f"{prefix}bias")
                if is_changed(update[name], start[name])
            }
        )

    def _statistics_in(self, arrays: Arrays) -> dict[str, Array]:
        names = (prefix + name for prefix in self._layers for name in STATISTICS)
        return {name: np.array(arrays[name]) for name in names}

    def review(self, aggregate: Arrays) -> Iterator[WarningIssued]:
        """Yield a warning if a layer's statistics have been far from the swarm's for long."""
        if self._own:
            self._rounds.append((self._statistics_in(aggregate), self._own))
            self._own = {}
        layers = list(filter(self._advice, self._layers))
        if len(self._rounds) < LASTING or not layers:
            return
        distance, prefix = max((self._lasting_distance(prefix), prefix) for prefix in layers)
        if distance > FAR:
            message = (
                f"This site's statistics in the BatchNorm layer {prefix.removesuffix('.')!r} are "
                f"far from the swarm's, so the swarm's model may be "
                f"poor on this site's data. {self._advice(prefix)}"
            )
            yield WarningIssued("unlike statistics", message)

    def _advice(self, prefix: str) -> str:
        """Return what to do about a layer's unlike statistics; empty if they need no check."""
        is_trained = any(prefix in layers for layers in self._trained)
        if not is_trained and prefix in self._trainable and len(self._trained) < self._patience:
            return ""
        if not is_trained:
            return ADVICE_IF_FROZEN
        by_steps = {0: ADVICE_IF_NO_STEP, 1: ADVICE_IF_ONE_STEP}
        return self._advice_if_trained or by_steps.get(max(self._steps), "")

    def _lasting_distance(self, prefix: str) -> float:
        """Return the median channel's distance. Only the gap that all last rounds had counts.

        While the swarm's statistics move, a site with fewer steps lags behind, whatever its data.
        So their movement in a round is subtracted.
        """
        gap = partial(statistics_gap, prefix=prefix, eps=self._layers[prefix])
        gaps = np.array([gap(common, own) for common, own in self._rounds])
        lasting = np.clip(0, gaps.min(axis=0), gaps.max(axis=0))
        movement = gap(self._rounds[-1][0], self._rounds[0][0]) / (LASTING - 1)
        return float(np.median(np.hypot(*np.maximum(0, np.abs(lasting) - np.abs(movement)))))


def _advice_if_trained(config: PeerConfig) -> str:
    policy = config.chunk.norm_policy
    conflict = conflicting_setting(config, NORM_KEY)
    if policy == "average":
        without = f" That works only without {conflict}." if conflict else ""
        return f"Set {NORM_KEY}: restate at all sites.{without}"
    if policy == "auto" and conflict:
        return f"The correction for that works only without {conflict}."
    return ""
