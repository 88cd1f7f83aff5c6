"""Loops that find the changes of weights, average them, and take a server's step."""

from typing import Any

import numpy as np
from numba import njit

from p2pfl_torrent.kernels.loops.elements import (
    LARGEST,
    ZERO,
    Doubles,
    Float,
    Floats,
    Values,
    ValueVectors,
    Vectors,
    as_float,
    inlined,
)

_COLUMNS = 256  # of the rows in ``check_sums``


def all_finite(values: Floats, size: int) -> int:
    """Return whether all values are finite."""
    is_finite = True
    for k in range(size):
        is_finite &= abs(values[k]) <= LARGEST
    return is_finite


def finite_change(values: Values, base: Values, out: Floats, size: int) -> int:
    """Write the differences, and return whether all are finite."""
    return _finite_change(values, base, out, size)


def finite_change_of_mean(mean: Floats, base: Values, out: Floats, size: int) -> int:
    """Do ``finite_change`` for values in float32."""
    return _finite_change(mean, base, out, size)


@inlined
def _finite_change(values: Values, base: Values, out: Floats, size: int) -> bool:
    is_finite = True
    for k in range(size):
        out[k] = change = as_float(values[k]) - as_float(base[k])
        is_finite &= bool(abs(change) <= LARGEST)
    return is_finite


def sum_squared_changes(
    values: Values, base: Values, size: int, sums: Floats, columns: int
) -> None:
    """Add the squares of ``find_change``, row by row, to the sums."""
    begin = 0
    while begin < size:
        for k in range(min(columns, size - begin)):
            before = as_float(base[begin + k])
            change = as_float(values[begin + k]) - before
            sums[k] += change * change if abs(before) <= LARGEST else ZERO
        begin += columns


def add_change(values: Floats, change: Floats, out: Floats, size: int, limit: Float) -> int:
    """Write the sums, and return whether all are within the limit."""
    fits = True
    for k in range(size):
        out[k] = after = values[k] - (ZERO - change[k])
        fits &= abs(after) <= limit
    return fits


def add_weighted(change: Floats, sums: Doubles, weights: Doubles, size: int, weight: float) -> None:
    """Add a weighted change to the sums, and its weight where it is not 0."""
    _add_weighted(change, 0, sums, weights, size, weight)


@inlined
def _add_weighted(
    change: Floats, begin: int, sums: Doubles, weights: Doubles, size: int, weight: float
) -> None:
    for k in range(size):
        term = np.float64(change[begin + k])
        weights[k] += weight if term != 0 else 0.0
        sums[k] += term * weight


def add_mean(
    start: Floats, sums: Doubles, weights: Doubles, out: Floats, size: int, total: float
) -> int:
    """Write the start plus the mean change, and return whether all of that fits into float32."""
    return _add_mean(start, 0, sums, weights, out, size, total)


@inlined
def _add_mean(
    start: Values, begin: int, sums: Doubles, weights: Doubles, out: Floats, size: int, total: float
) -> bool:
    fits = True
    for k in range(size):
        weight = weights[k]
        mean = sums[k] / (weight if weight > total else total)
        out[begin + k] = after = as_float(start[begin + k]) - (0.0 - mean)
        fits &= abs(after) <= LARGEST
    return fits


def add_mean_of(
    vectors: Vectors,
    factors: Doubles,
    count: int,
    start: Values,
    out: Floats,
    size: int,
    total: float,
    sums: Doubles,
    weights: Doubles,
    tile: int,
) -> int:
    """Do ``add_weighted`` for all vectors and then ``add_mean``, with the sums of only one tile."""
    fits, begin = True, 0
    while begin < size:
        width = min(tile, size - begin)
        for k in range(width):
            sums[k] = weights[k] = 0.0
        for index in range(count):
            _add_weighted(vectors[index], begin, sums, weights, width, factors[index])
        fits &= _add_mean(start, begin, sums, weights, out, width, total)
        begin += width
    return fits


def weighted_mean(
    vectors: ValueVectors,
    weights: Doubles,
    count: int,
    out: Floats,
    size: int,
    sums: Doubles,
    tile: int,
) -> int:
    """Write the weighted mean, and return whether it is finite. ``sums`` has room for a tile."""
    is_finite, begin = True, 0
    while begin < size:
        width, values, total = min(tile, size - begin), vectors[0], weights[0]
        for k in range(width):
            sums[k] = as_float(values[begin + k]) * total
        for index in range(1, count):
            values, weight = vectors[index], weights[index]
            for k in range(width):
                sums[k] += as_float(values[begin + k]) * weight
            total += weight
        for k in range(width):
            out[begin + k] = mean = sums[k] / total
            is_finite &= abs(mean) < np.inf
        begin += width
    return is_finite


def sum_columns(values: Values, factors: Doubles, sums: Doubles, rows: int) -> None:
    """Add each row times each of its four factors, and its squares, to five rows of sums.

    The number of rows must be a multiple of four: so many are added before a sum is stored.
    """
    for block in range(rows >> 2):
        begin = 4 * block * _COLUMNS
        first = _four(factors, 16 * block, 4)
        second = _four(factors, 16 * block + 1, 4)
        third = _four(factors, 16 * block + 2, 4)
        fourth = _four(factors, 16 * block + 3, 4)
        for k in range(_COLUMNS):
            column = _four(values, begin + k, _COLUMNS)
            sums[k] += _dot_of_four(first, column)
            sums[_COLUMNS + k] += _dot_of_four(second, column)
            sums[2 * _COLUMNS + k] += _dot_of_four(third, column)
            sums[3 * _COLUMNS + k] += _dot_of_four(fourth, column)
            sums[4 * _COLUMNS + k] += _dot_of_four(column, column)


@inlined
def _four(values: Values, begin: int, stride: int) -> Any:
    return (
        np.float64(as_float(values[begin])),
        np.float64(as_float(values[begin + stride])),
        np.float64(as_float(values[begin + 2 * stride])),
        np.float64(as_float(values[begin + 3 * stride])),
    )


@njit(forceinline=True, fastmath={"contract"})
def _dot_of_four(x: Any, y: Any) -> Any:
    return x[0] * y[0] + x[1] * y[1] + x[2] * y[2] + x[3] * y[3]


def nesterov_step(
    start: Floats,
    mean: Floats,
    before: Floats,
    after: Floats,
    out: Floats,
    size: int,
    rate: float,
    beta: float,
    bound: float,
) -> int:
    """Write the new momentum and weights. Returns whether weights and changes are in the bound."""
    fits = True
    for k in range(size):
        weight = np.float64(start[k])
        change = mean[k] - weight
        after[k] = momentum = before[k] * beta + change
        out[k] = stepped = weight + rate * (change + beta * momentum)
        fits &= (abs(change) <= bound) & (abs(stepped) <= bound)
    return fits
