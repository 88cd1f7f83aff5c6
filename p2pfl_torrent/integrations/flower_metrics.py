"""Averages the metrics of Flower's evaluations over all sites. No metric ends a training."""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from typing import Any

import numpy as np

from p2pfl_torrent.core.errors import SumError
from p2pfl_torrent.core.value_sums.messages import MAX_NAME
from p2pfl_torrent.peer import DistributedPeer, Peer

COUNT = "num-examples"
MAX_TERM = 1.9e25  # the most that a sum takes; a larger weighted value counts as infinite
FILTER_SIZE = 2048
FILTER_HASHES = 6  # among 100 metrics, 3 in 10,000 missing ones go unnoticed

Metrics = dict[str, Any]


def weighted_means(
    peer: Peer | DistributedPeer, count: int, metrics: Metrics, warn: Callable[[str], None]
) -> Metrics:
    """Average numbers and lists over all sites, weighted by their numbers of examples."""
    if peer.config.privacy.noise_multiplier:  # epsilon would not cover a sum
        return metrics
    try:
        common = _common_names(peer, metrics if count else None)
        terms = {name: _finite_terms(metrics[name], count) for name in common}
        sums = dict(peer.sum({**terms, COUNT: count} if count else {}))
    except SumError as error:
        warn(f"An evaluation is empty, because its metrics cannot be averaged. {error}")
        return {}
    if count and (others := sorted(metrics.keys() - common)):
        warn(
            f"The evaluations leave out {', '.join(map(repr, others))}. To average a metric, "
            f"return it at every site, with one length and a name of up to {MAX_NAME} characters."
        )
    total = sums.pop(COUNT, 0)
    return {name: _mean(np.asarray(summed), total) for name, summed in sums.items()}


def _common_names(peer: Peer | DistributedPeer, metrics: Metrics | None) -> list[str]:
    """Return the metrics that all evaluating sites have, from a sum of their Bloom filters."""
    places = {
        name: _places(name, value)
        for name, value in (metrics or {}).items()
        if 0 < len(name) <= MAX_NAME
    }
    own = np.zeros(FILTER_SIZE, int)
    for each in places.values():
        own[each] = 1
    total = peer.sum({} if metrics is None else {"names": own, "sites": 1}, name="names of metrics")
    return [name for name, each in places.items() if all(total["names"][each] == total["sites"])]


def _places(name: str, metric: Any) -> Any:
    digest = hashlib.sha256(f"{name} {np.shape(metric)}".encode()).digest()
    return np.frombuffer(digest, "<u2", FILTER_HASHES) % FILTER_SIZE


def _finite_terms(metric: Any, count: int) -> Any:
    """Return a metric's weighted values, and flags for each infinity; NaN sets both."""
    values = np.asarray(metric, float)
    limit = MAX_TERM / count
    finite = np.where(np.abs(values) < limit, values, 0)
    return np.stack([count * finite, ~(values < limit), ~(values > -limit)])


def _mean(summed: Any, total: int) -> Any:
    above, below = summed[1:] > 0
    cases = [above & below, above, below]
    return np.select(cases, [np.nan, np.inf, -np.inf], summed[0] / total).tolist()
