"""Shares chosen metrics as tensors of the model, and finds the best round from their means.

As tensors they are averaged, masked, stored and handed to newcomers with the weights. So all peers
that have the same model have the same means, and decide alike (docs/specs/state.md).
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Annotated

import msgspec
import numpy as np

from p2pfl_torrent.core.model.tensors import Array, Arrays, ModelSpec, TensorSpec

MAX_METRICS, MAX_METRIC_NAME = 32, 64
MEANS, BEST_VALUE, BEST_ROUND = ":metrics", ":best_value", ":best_round"
MIN_SHARE = 1e-3  # of the weight, from which a metric counts as shared; secure sums round
MIN_GAIN = 1e-6  # relative improvement that counts; the mean of equal values is rounded, too

_Name = Annotated[str, msgspec.Meta(max_length=MAX_METRIC_NAME)]


class MetricTerms(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The part of a genesis about shared metrics, as the keys of these names in ``federate``."""

    shared_metrics: Annotated[tuple[_Name, ...], msgspec.Meta(max_length=MAX_METRICS)]
    best_metric: _Name
    greater_is_better: bool
    patience: Annotated[int, msgspec.Meta(ge=0, le=1 << 31)]


@dataclass(frozen=True, slots=True)
class Standing:
    """What the swarm knows after a round.

    Attributes:
        means: of the metrics that were shared in the round.
        best_round: the round that ended with the best model so far; None if none was scored.
        should_stop: whether the run ends with this round.
    """

    means: dict[str, float]
    best_round: int | None = None
    best_value: float = 0.0
    should_stop: bool = False


def with_metrics(spec: ModelSpec, terms: MetricTerms) -> ModelSpec:
    """Return a model's spec with the tensors for shared metrics, which are buffers."""
    added = (
        TensorSpec(MEANS, "F64", (len(terms.shared_metrics), 2)),
        TensorSpec(BEST_VALUE, "F64", (1,)),
        TensorSpec(BEST_ROUND, "I32", (1,)),
    )
    buffers = spec.buffers | {tensor.name for tensor in added}
    return msgspec.structs.replace(spec, tensors=(*spec.tensors, *added), buffers=buffers)


def encode_metrics(
    terms: MetricTerms, metrics: Mapping[str, float], before: Standing
) -> dict[str, Array]:
    """Return the tensors of an update. A metric that is missing or not finite has no weight.

    Args:
        before: the standing at the start of the round, which updates pass on to its end.
    """
    values = (metrics.get(name, math.nan) for name in terms.shared_metrics)
    rows = [(value, 1.0) if math.isfinite(value) else (0.0, 0.0) for value in values]
    return {
        MEANS: np.array(rows, np.float64),
        BEST_VALUE: np.array([before.best_value], np.float64),
        BEST_ROUND: np.array([0 if before.best_round is None else before.best_round + 1], np.int32),
    }


def read_standing(terms: MetricTerms, round: int, state: Arrays) -> Standing:
    """Return the standing from the tensors that a round ended with.

    The round's ``best_metric`` scores the model that it started from, that of the round before.
    """
    rows = zip(terms.shared_metrics, state[MEANS].tolist(), strict=True)
    means = {name: total / share for name, (total, share) in rows if share >= MIN_SHARE}
    means = {name: mean for name, mean in means.items() if math.isfinite(mean)}
    stored, best = int(state[BEST_ROUND][0]) - 1, float(state[BEST_VALUE][0])
    best_round = stored if 0 <= stored < round and math.isfinite(best) else None
    value = means.get(terms.best_metric)
    if value is None:
        return Standing(means, best_round, 0.0 if best_round is None else best)
    gain = value - best if terms.greater_is_better else best - value
    if best_round is None or gain > MIN_GAIN * abs(best):
        return Standing(means, round - 1, value)
    return Standing(means, best_round, best, 0 < terms.patience <= round - 1 - best_round)
