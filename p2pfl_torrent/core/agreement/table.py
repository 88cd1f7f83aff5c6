"""Reduces a table to numbers that can be summed, and derives pooled statistics from their sums."""

from fractions import Fraction
from typing import NamedTuple

import numpy as np

from p2pfl_torrent.core.agreement.messages import STATISTICS
from p2pfl_torrent.core.value_sums.exact import (
    DIGIT_BITS,
    DIGITS,
    FLOAT,
    FRACTION_DIGITS,
    Digits,
    Floats,
    carried,
)

SUMMANDS = 10  # numbers that a site sends for each column
LEAST_VARIANCE = 1e-27  # the sums are cut off at 1e-29
LEAST_RELATIVE_VARIANCE = 1e-29  # times the squared mean: the rounding of the summands


class Statistics(NamedTuple):
    """One number for each column, of a site or of several. Missing values count nowhere.

    Attributes:
        rows: the number of values.
        nonzero: the number of values other than 0.
        logs, squared_logs: the sums of the logarithms of their magnitudes, and of the squares of
            these. Unlike a mean, they show a unit in spite of outliers and of zeros for "unknown".
        labelled: the number of values at sites where both the column and the label vary.
        correlations: each such site's correlation with the label, times its number of values.
    """

    rows: Floats
    mean: Floats
    variance: Floats
    nonzero: Floats
    logs: Floats
    squared_logs: Floats
    labelled: Floats
    correlations: Floats

    @classmethod
    def decode(cls, data: bytes) -> Statistics:
        """Read ``Result.statistics``."""
        return cls(*np.frombuffer(data, FLOAT).reshape(-1, STATISTICS).T)

    def without(self, part: Statistics) -> Statistics:
        """Return the statistics of the other sites."""
        rest = Statistics(*np.subtract(self, part))
        rows = np.maximum(rest.rows, 1)
        shift = part.mean - self.mean
        rest_shift = -part.rows * shift / rows
        squares = self.rows * self.variance - part.rows * (part.variance + shift**2)
        variance = np.maximum(squares / rows - rest_shift**2, 0)
        return rest._replace(mean=self.mean + rest_shift, variance=variance)


def describe(columns: list[Floats], label: Floats | None) -> Statistics:
    """Return a site's statistics, in which NaN counts as missing. The rows' order has no effect."""
    rows = [_describe_column(column, label) for column in columns]
    return Statistics(*np.array(rows, FLOAT).reshape(-1, STATISTICS).T)


def _describe_column(column: Floats, label: Floats | None) -> list[float]:
    values = np.sort(column[~np.isnan(column)])
    if not len(values):
        return [0.0] * STATISTICS
    is_constant = values[0] == values[-1]
    moments = (values[0], 0.0) if is_constant else (values.mean(), values.var())
    logs = np.log(np.abs(values[values != 0]))
    count, value = (0, 0.0) if label is None else correlation(column, label)
    return [len(values), *moments, len(logs), logs.sum(), (logs**2).sum(), count, count * value]


def correlation(x: Floats, y: Floats) -> tuple[int, float]:
    """Return the number of complete pairs and their correlation; zeros if a side is constant."""
    pairs = np.stack([x, y])[:, ~(np.isnan(x) | np.isnan(y))]
    if not pairs.size or not (spans := np.ptp(pairs, axis=1, keepdims=True)).all():
        return 0, 0.0
    matrix = np.asarray(np.corrcoef(pairs[:, np.lexsort(pairs)] / spans))
    return pairs.shape[1], float(matrix[0, 1])


def summands(own: Statistics) -> Floats:
    """Return the numbers that a site adds to the sum, column after column.

    The sums of the values and of their squares take two floats each. With one, a deviation that is
    small beside its mean would be lost.
    """
    numbers: list[float] = []
    for rows, mean, variance, *rest in np.transpose(own).tolist():
        total = int(rows) * Fraction(mean)
        squares = total * Fraction(mean) + int(rows) * Fraction(variance)
        numbers += [rows, *_two_floats(total), *_two_floats(squares), *rest]
    return np.array(numbers, FLOAT)


def _two_floats(value: Fraction) -> tuple[float, float]:
    nearest = float(value)
    return nearest, float(value - Fraction(nearest))


def pool(total: Digits) -> bytes:
    """Return ``Result.statistics`` for the sum of all sites' summands."""
    data = carried(total).T.astype("<u4").tobytes()
    width = DIGITS * DIGIT_BITS // 8
    unit = 1 << DIGIT_BITS * FRACTION_DIGITS
    sums = [
        int.from_bytes(data[start : start + width], "little", signed=True)
        for start in range(0, len(data), width)
    ]
    numbers: list[float] = []
    for start in range(0, len(sums), SUMMANDS):
        rows, high, low, squares_high, squares_low, *rest = sums[start : start + SUMMANDS]
        divisor = max(rows, unit)
        mean = Fraction(high + low, divisor)
        variance = float(Fraction(squares_high + squares_low, divisor) - mean**2)
        if variance < LEAST_VARIANCE + LEAST_RELATIVE_VARIANCE * float(mean) ** 2:
            variance = 0.0
        numbers += [rows / unit, float(mean), variance, *(each / unit for each in rest)]
    return np.array(numbers, FLOAT).tobytes()
