"""Loops that round, widen and check arrays of bfloat16 or float16."""

import numpy as np

from p2pfl_torrent.kernels.loops.elements import (
    SIGN,
    ZERO,
    Float,
    Floats,
    Halves,
    narrowed,
    rounded,
    widened,
)


def round_by_thresholds(
    values: Floats,
    out: Halves,
    size: int,
    table: Halves,
    period: int,
    offset: int,
    is_bfloat: int,
    limit: Float,
) -> int:
    """Write the rounded values, and return whether all are within the limit."""
    fits = True
    begin = 0
    while begin < size:
        for k in range(min(period, size - begin)):
            value = values[begin + k]
            out[begin + k] = rounded(value, table[k] + offset, is_bfloat)
            fits &= abs(value) <= limit
        begin += period
    return fits


def add_and_round(
    values: Halves,
    change: Floats,
    out: Halves,
    size: int,
    table: Halves,
    period: int,
    offset: int,
    is_bfloat: int,
    limit: Float,
) -> int:
    """Do ``add_change`` and ``round_by_thresholds`` in one pass."""
    fits = True
    begin = 0
    while begin < size:
        for k in range(min(period, size - begin)):
            value = widened(values[begin + k], is_bfloat) - (ZERO - change[begin + k])
            out[begin + k] = rounded(value, table[k] + offset, is_bfloat)
            fits &= abs(value) <= limit
        begin += period
    return fits


def halves_finite(halves: Halves, size: int, is_bfloat: int) -> int:
    """Return whether all values are finite."""
    largest = np.uint16(0)
    for k in range(size):
        largest = max(largest, np.uint16(halves[k] & ~SIGN))
    return bool(largest < narrowed(np.float32(np.inf), is_bfloat))


def widen_halves(halves: Halves, out: Floats, size: int, is_bfloat: int) -> None:
    """Write the values as float32. Those in float16 must be finite."""
    for k in range(size):
        out[k] = widened(halves[k], is_bfloat)


def narrow_floats(values: Floats, out: Halves, size: int, is_bfloat: int) -> int:
    """Write the rounded values, and return whether none is NaN."""
    are_numbers = True
    for k in range(size):
        out[k] = narrowed(values[k], is_bfloat)
        are_numbers &= not np.isnan(values[k])
    return are_numbers


def round_with_error(
    result: Floats,
    error: Floats,
    weights: Halves,
    lost: Floats,
    size: int,
    is_bfloat: int,
    limit: Float,
) -> int:
    """Write the rounded sums and their errors, and return whether all sums are within the limit."""
    fits = True
    for k in range(size):
        exact = result[k] - (ZERO - error[k])
        weights[k] = half = narrowed(exact, is_bfloat)
        lost[k] = exact - widened(half, is_bfloat)
        fits &= abs(exact) <= limit
    return fits
