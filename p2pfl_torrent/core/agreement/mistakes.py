"""Finds signs of ordinary mistakes, by comparing a site's table with those of the other sites.

A correct site can see the same difference, so each warning gives both figures and blames nobody.
"""

import math
from collections.abc import Iterator, Sequence
from itertools import combinations
from typing import NamedTuple

import numpy as np

from p2pfl_torrent.core.agreement.combining import MAX_LISTED, listed
from p2pfl_torrent.core.agreement.messages import Column
from p2pfl_torrent.core.agreement.table import Statistics, correlation
from p2pfl_torrent.core.errors import quoted
from p2pfl_torrent.core.value_sums.exact import Floats

LEAST_ROWS = 8  # on each side of a comparison
STANDARD_ERRORS = 2.5  # of a ratio, which are put down to chance
UNIT_RATIO = 5.0  # healthy and ill patients can differ fourfold
NARROW_RATIO = 1.8  # suffices if the values are far apart, as with inches or degrees Fahrenheit
NARROW_DEVIATIONS = 8.0  # how far
LEAST_LOG_VARIANCE = 1e-12  # less is an error of rounding
SWAP_DEVIATIONS = 2.0  # between the means of a column that may hold another column's values
MAX_SWAPPED = 64  # columns that are compared in pairs
OPPOSITE_COSINE = -0.5
OPPOSITE_SCORE = -1.96  # standard errors: one in forty sites whose labels alone are random
CHANCE = 0.02  # at most, that random labels at the other sites pass for a pattern


def table_warnings(
    names: Sequence[Column],
    columns: Sequence[Floats],
    label: Floats | None,
    own: Statistics,
    others: Statistics,
) -> list[str]:
    """Return a sentence for each sign of a mistake. All arguments have one order of columns."""
    with np.errstate(all="ignore"):  # a column without values gives NaN, which passes no test
        found = [*_swapped_columns(names, own, others), *_other_units(names, own, others)]
        if label is not None and names:
            found += _reversed_labels(names, columns, label, own, others)
    return found


class _Moments(NamedTuple):
    rows: Floats
    mean: Floats
    variance: Floats


def _of_values(statistics: Statistics) -> _Moments:
    return _Moments(statistics.rows, statistics.mean, statistics.variance)


def _of_logarithms(statistics: Statistics) -> _Moments:
    mean = statistics.logs / statistics.nonzero
    variance = statistics.squared_logs / statistics.nonzero - mean**2
    return _Moments(statistics.nonzero, mean, variance.clip(LEAST_LOG_VARIANCE))


def _swapped_pairs(own: _Moments, others: _Moments) -> list[tuple[int, int]]:
    """Return the pairs of columns in which each is unlike its namesake, and like the other's."""
    spread = np.sqrt(np.maximum(own.variance, others.variance))
    is_known = np.minimum(own.rows, others.rows) >= LEAST_ROWS
    is_apart = is_known & (np.abs(own.mean - others.mean) > SWAP_DEVIATIONS * spread)

    def fits(here: int, there: int) -> bool:
        is_near = abs(own.mean[here] - others.mean[there]) < np.sqrt(others.variance[there])
        return bool(is_near and 1 / 3 < own.variance[here] / others.variance[there] < 3)

    apart = np.flatnonzero(is_apart)[:MAX_SWAPPED].tolist()
    pairs = [(a, b) for a, b in combinations(apart, 2) if fits(a, b) and fits(b, a)]
    # If swaps leave several columns unexplained, the site has other cases, and pairs fit by chance.
    return pairs if len(set(apart).difference(*pairs)) <= 1 else []


def _swapped_columns(names: Sequence[Column], own: Statistics, others: Statistics) -> Iterator[str]:
    pairs = _swapped_pairs(_of_values(own), _of_values(others))
    pairs += _swapped_pairs(_of_logarithms(own), _of_logarithms(others))
    for a, b in pairs[:1]:
        yield (
            f"The columns {quoted(names[a])} and {quoted(names[b])} have the means "
            f"{own.mean[a]:.3g} and {own.mean[b]:.3g} here, but {others.mean[a]:.3g} and "
            f"{others.mean[b]:.3g} at the other sites: a site may have them in another order."
        )


def _other_units(names: Sequence[Column], own: Statistics, others: Statistics) -> Iterator[str]:
    _, here, own_variance = _of_logarithms(own)
    _, there, other_variance = _of_logarithms(others)
    spread = np.sqrt(np.maximum(own_variance, other_variance))
    error = spread * np.sqrt(1 / own.nonzero + 1 / others.nonzero)
    gap = np.abs(here - there) - STANDARD_ERRORS * error
    limit = np.clip(NARROW_DEVIATIONS * spread, math.log(NARROW_RATIO), math.log(UNIT_RATIO))
    is_known = (np.minimum(own.nonzero, others.nonzero) >= LEAST_ROWS) & (own.variance > 0)
    found = np.flatnonzero(is_known & (gap > limit)).tolist()
    for index in found[:MAX_LISTED]:
        yield (
            f"The column {quoted(names[index])} has values around {np.exp(here[index]):.3g} here, "
            f"and around {np.exp(there[index]):.3g} at the other sites: a site may use another "
            "unit."
        )
    if rest := [names[index] for index in found[MAX_LISTED:]]:
        yield f"A site may also use another unit in {listed(rest)}."


def _cosine(one: Floats, other: Floats) -> float:
    return float(one @ other / np.linalg.norm(one) / np.linalg.norm(other))


def _reversed_labels(
    names: Sequence[Column],
    columns: Sequence[Floats],
    label: Floats,
    own: Statistics,
    others: Statistics,
) -> Iterator[str]:
    is_known = np.minimum(own.labelled, others.labelled) >= LEAST_ROWS
    here = np.where(is_known, own.correlations / own.labelled, 0)
    there = np.where(is_known, others.correlations / others.labelled, 0)
    weights = np.sqrt(own.labelled)  # a column with few values has a correlation by chance
    has_pattern = np.max(there**2 * others.labelled) > 2 * math.log(len(names) / CHANCE)
    cosine = _cosine(weights * here, weights * there)
    if not (has_pattern and cosine < OPPOSITE_COSINE):
        return
    # Related columns give a large cosine by chance. So test the others' pattern on the rows.
    predicted = np.zeros(len(label))
    for index in np.flatnonzero(is_known).tolist():
        scaled = (columns[index] - own.mean[index]) / np.sqrt(own.variance[index])
        predicted += there[index] * np.nan_to_num(scaled)
    count, value = correlation(predicted, label)
    if value * math.sqrt(count) < OPPOSITE_SCORE:
        index = int(np.argmin(here * there))
        yield (
            f"The label's correlation with {quoted(names[index])} is {here[index]:+.2f} here, and "
            f"{there[index]:+.2f} at the other sites: a site may have reversed labels."
        )
