"""Shares chosen metrics as tensors of the model, and finds the best round from their means.

As tensors they are averaged, masked, stored and handed to newcomers with the weights. So all peers
that have the same model have the same means, and decide alike (docs/specs/state.md).
"""

import hashlib
import math
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import chain, combinations, islice
from typing import Annotated

import msgspec
import numpy as np

from p2pfl_torrent.core.model.tensors import BEST_ROUND as BEST_ROUND
from p2pfl_torrent.core.model.tensors import Array, Arrays, ModelSpec, TensorSpec
from p2pfl_torrent.core.peers import PeerId

MAX_METRICS, MAX_METRIC_NAME = 32, 64
MEANS = ":metrics"
BEST_VALUE = ":best_value"
SCORERS = ":scorers"
METRIC_TENSORS = (MEANS, BEST_VALUE, BEST_ROUND, SCORERS)
MARKS = 6  # numbers from 0 to 1 that stand for a site
MARK_SCALE = 16  # lifts them above the steps of a secure sum
SAME_MARKS = 2e-3  # distance of fingerprints that rounding explains; one site in 100 makes 7e-3
MAX_CHOICES = 2048  # to try for each guess: all among 11 sites, or any two changes among 63
GRACE = 2  # rounds in a row in which other sites may score before that counts as lasting
COUNT_UNIT = 8  # divides the count of such rounds, so that it fits a secure sum like the marks
MIN_SHARE = 1e-12  # of the weight, from which a metric counts as shared
MIN_MASKED_SHARE = 1e-3  # the same with secure sums, whose rounding leaves a trace of old values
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
        best_scorers: the fingerprint of the sites that have scored the best round.
        changed_for: for how many rounds in a row other sites have scored, up to ``GRACE`` + 1.
        is_restarted: whether the best round was replaced without a comparison, because no site
            has its score any more.
    """

    means: dict[str, float]
    best_round: int | None = None
    best_value: float = 0.0
    should_stop: bool = False
    best_scorers: tuple[float, ...] = (0.0,) * MARKS
    changed_for: int = 0
    is_restarted: bool = False


@dataclass(frozen=True, slots=True)
class Scorer:
    """A site that may pass ``best_metric``.

    Attributes:
        weight: of its update in the average, unless the round is short.
        at_best: its own score of the best round, if it has one.
        weight_factor: by which a short round has raised that weight.
    """

    peer: str
    weight: float
    at_best: float | None
    weight_factor: float = 1.0


def with_metrics(spec: ModelSpec, terms: MetricTerms) -> ModelSpec:
    """Return a model's spec with the tensors for shared metrics, which are buffers."""
    added = [
        TensorSpec(MEANS, "F64", (len(terms.shared_metrics), 2)),
        TensorSpec(BEST_VALUE, "F64", (1,)),
        TensorSpec(BEST_ROUND, "I32", (1,)),
    ]
    if terms.best_metric:
        added.append(TensorSpec(SCORERS, "F64", (5 + 2 * MARKS,)))
    buffers = spec.buffers | {tensor.name for tensor in added}
    return msgspec.structs.replace(spec, tensors=(*spec.tensors, *added), buffers=buffers)


def encode_metrics(
    terms: MetricTerms, metrics: Mapping[str, float], before: Standing, scorer: Scorer
) -> dict[str, Array]:
    """Return the tensors of an update. A metric that is missing or not finite has no weight.

    Args:
        before: the standing at the start of the round, which updates pass on to its end.
    """
    values = (metrics.get(name, math.nan) for name in terms.shared_metrics)
    rows = [(value, 1.0) if math.isfinite(value) else (0.0, 0.0) for value in values]
    # Dividing by the factor keeps the means weighted by the sites' true samples.
    own = np.divide(_own_entries(metrics.get(terms.best_metric), scorer), scorer.weight_factor)
    return {
        MEANS: np.array(rows, np.float64) / scorer.weight_factor,
        BEST_VALUE: np.array([before.best_value], np.float64),
        BEST_ROUND: np.array([0 if before.best_round is None else before.best_round + 1], np.int32),
        SCORERS: np.array(
            [*own, before.changed_for / COUNT_UNIT, *before.best_scorers], np.float64
        ),
    }


def _own_entries(value: float | None, scorer: Scorer) -> list[float]:
    """Return a site's part of ``SCORERS``, in the order in which ``_Scores`` reads it."""
    if value is None or not math.isfinite(value):
        has_failed = value is not None and scorer.at_best is not None
        return [0.0, 0.0, float(has_failed), *[0.0] * (1 + MARKS)]
    paired = [0.0, 0.0] if scorer.at_best is None else [value - scorer.at_best, 1.0]
    marks = _marks(scorer.peer)
    # Dividing by the weight makes the fingerprint independent of the sites' numbers of samples.
    return [*paired, 0.0, *(MARK_SCALE * each / scorer.weight for each in (1.0, *marks))]


def _marks(site: str) -> list[float]:
    return [byte / 255 for byte in hashlib.sha256(site.encode()).digest()[:MARKS]]


def sites_without_score(
    fingerprint: Sequence[float], sites: Collection[PeerId], counted: Iterable[Collection[str]] = ()
) -> list[PeerId]:
    """Return those of the sites that a fingerprint lacks; none if that cannot be worked out.

    Args:
        sites: all that may have scored.
        counted: guesses of the sites that have. Only choices near these, or near all sites, are
            tried, since there are too many.
    """
    if not any(fingerprint):
        return []
    order = sorted(sites)
    marks = np.array([_marks(site) for site in order])
    for guess in (*filter(None, counted), order):
        guessed = np.array([site in guess for site in order])
        choices = (combinations(range(len(order)), count) for count in range(len(order)))
        for wrong in islice(chain.from_iterable(choices), MAX_CHOICES):
            has_scored = guessed.copy()
            has_scored[list(wrong)] ^= True
            if has_scored.any() and math.dist(marks[has_scored].mean(0), fingerprint) <= SAME_MARKS:
                return [site for site, scored in zip(order, has_scored, strict=True) if not scored]
    return []


def round_scorers(state: Arrays) -> tuple[float, ...]:
    """Return the fingerprint of the sites that have shared ``best_metric`` in a round."""
    return _Scores(state, MIN_SHARE).scorers


class _Scores:
    """The averaged tensor ``SCORERS``.

    Attributes:
        change, paired: the sum of the changes since the best round, and the share of the weight
            that has scored both rounds.
        has_failed: whether a site has a score of the best round, and one that is not finite now.
        scorers: the fingerprint of the sites that have scored: the mean of their marks.
        changed_for, best_scorers: as in the standing at the start of the round.
    """

    def __init__(self, state: Arrays, least: float) -> None:
        entries = np.nan_to_num(state[SCORERS]).tolist() if SCORERS in state else []
        self.change, self.paired, failed, count, *rest = entries or [0.0] * (5 + 2 * MARKS)
        self.has_failed = failed >= least
        self.scorers = tuple(_unit(each / count) if count > 0 else 0.0 for each in rest[:MARKS])
        self.changed_for = min(GRACE + 1, round(_unit(rest[MARKS]) * COUNT_UNIT))
        self.best_scorers = tuple(map(_unit, rest[MARKS + 1 :]))

    @property
    def are_the_same(self) -> bool:
        """Whether the sites that have scored are those that have scored the best round."""
        return math.dist(self.scorers, self.best_scorers) <= SAME_MARKS


def _unit(value: float) -> float:
    return min(1.0, max(0.0, value))


def read_standing(terms: MetricTerms, round: int, state: Arrays, *, is_masked: bool) -> Standing:
    """Return the standing from the tensors that a round ended with.

    The round's ``best_metric`` scores the model that it started from, that of the round before.
    If other sites have scored it than the best round, it is not compared. After ``GRACE`` such
    rounds, the change of sites counts as lasting, and the sites that have scored both decide.

    Args:
        is_masked: whether the swarm has secure sums.
    """
    least = MIN_MASKED_SHARE if is_masked else MIN_SHARE
    rows = dict(zip(terms.shared_metrics, state[MEANS].tolist(), strict=True))
    means = {name: total / share for name, (total, share) in rows.items() if share >= least}
    means = {name: mean for name, mean in means.items() if math.isfinite(mean)}
    stored, best = int(state[BEST_ROUND][0]) - 1, float(state[BEST_VALUE][0])
    value, scores = means.get(terms.best_metric), _Scores(state, least)
    if not (0 <= stored < round and math.isfinite(best)):
        if value is None:
            return Standing(means)
        return Standing(means, round - 1, value, best_scorers=scores.scorers)
    kept = Standing(means, stored, best, False, scores.best_scorers, scores.changed_for)
    is_over = 0 < terms.patience <= round - 1 - stored
    if scores.has_failed:
        return replace(kept, should_stop=is_over)
    if value is None:
        return kept
    changed_for = 0 if scores.are_the_same else min(GRACE + 1, scores.changed_for + 1)
    kept = replace(kept, changed_for=changed_for)
    if 0 < changed_for <= GRACE:
        return kept
    better = replace(kept, best_round=round - 1, best_value=value, best_scorers=scores.scorers)
    needed = least if changed_for else max(least, rows[terms.best_metric][1] - least)
    if scores.paired < needed and changed_for:
        return replace(better, is_restarted=True)
    # The sites' own changes do not depend on how their weights have changed since the best round.
    change = scores.change / scores.paired if scores.paired >= needed else value - best
    if (change if terms.greater_is_better else -change) > MIN_GAIN * abs(best):
        return better
    return replace(kept, should_stop=is_over)
