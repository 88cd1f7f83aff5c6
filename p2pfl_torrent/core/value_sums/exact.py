"""Adds values as fixed-point integers of 192 bits, so that their order does not matter.

An integer is a column of six digits of 32 bits, the lowest first; the lower three are the fraction.
Digits are held in int64, so that many integers can be added before the carries are resolved.
"""

import math
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import numpy.typing as npt

from p2pfl_torrent.core.errors import SumError, quoted
from p2pfl_torrent.core.parsing.user_input import is_printable_name
from p2pfl_torrent.core.value_sums.messages import (
    MAX_DIMENSIONS,
    MAX_NAME,
    MAX_NAMES,
    MAX_VALUES,
    Field,
)

DIGITS, FRACTION_DIGITS, DIGIT_BITS = 6, 3, 32
FLOAT_LIMIT = 2.0**84  # the values of 1,024 owners then fit beside the sign
WHOLE_LIMIT = 2.0**53  # float64 holds these exactly, and int64 the sum of 1,024
FLOAT, WHOLE = np.dtype("<f8"), np.dtype("<i8")

Digits = npt.NDArray[np.int64]
Floats = npt.NDArray[np.float64]
NamedArrays = Mapping[str, npt.NDArray[Any]]

_UNITS = [2.0 ** (DIGIT_BITS * (digit - FRACTION_DIGITS)) for digit in range(DIGITS)]


def check_size(sizes: Sequence[int]) -> None:
    """Raise SumError if one sum cannot have arrays with these numbers of values."""
    if len(sizes) > MAX_NAMES or sum(sizes) > MAX_VALUES:
        raise SumError(
            f"This sum has {sum(sizes):,} values under {len(sizes)} names, but can have "
            f"{MAX_VALUES:,} under {MAX_NAMES}: divide it into several calls."
        )


def flatten(arrays: NamedArrays) -> tuple[tuple[Field, ...], Floats]:
    """Return the fields of a member's arrays, sorted by name, and all their values in a row.

    Raises:
        SumError: there are too many, or a value cannot be summed exactly.
    """
    check_size([array.size for array in arrays.values()])
    fields = tuple(_field(name, arrays[name]) for name in sorted(arrays))
    rows = [arrays[field.name].astype(FLOAT).reshape(-1) for field in fields]
    for field, row in zip(fields, rows, strict=True):
        limit = WHOLE_LIMIT if field.is_whole else FLOAT_LIMIT
        if not is_within(row, limit):
            raise SumError(
                f"{field.name!r} contains {row[~(np.abs(row) < limit)][0]:g}, but a sum takes only "
                f"finite values between -{limit:.1e} and {limit:.1e}: leave it out, or scale it."
            )
    return fields, np.concatenate([np.empty(0), *rows])


def _field(name: str, array: npt.NDArray[Any]) -> Field:
    if not 0 < len(name) <= MAX_NAME or not is_printable_name(name):
        raise SumError(f"{quoted(name)} cannot name a value: use 1 to {MAX_NAME} characters.")
    try:
        if array.ndim <= MAX_DIMENSIONS:
            return Field(name, array.shape, array.dtype.kind != "f")
    except ValueError:
        pass  # an empty array with a huge dimension
    raise SumError(f"{name!r} has the shape {array.shape}, which a sum cannot have: flatten it.")


def is_within(values: Floats, limit: float = FLOAT_LIMIT) -> bool:
    """Whether all values are finite, and smaller than the limit in magnitude."""
    return bool((np.abs(values) < limit).all())


def to_digits(values: Floats) -> Digits:
    """Convert values within ``FLOAT_LIMIT``. Only what is below 2**-96 is cut off."""
    digits, rest = np.empty((DIGITS, len(values)), np.int64), values
    for digit in reversed(range(DIGITS)):
        whole = np.trunc(rest / _UNITS[digit])
        digits[digit], rest = whole, rest - whole * _UNITS[digit]
    return digits


def carried(digits: Digits) -> Digits:
    """Return the same integers modulo 2**192, with each digit from 0 to 2**32 - 1."""
    result = digits.copy()
    for digit in range(1, DIGITS):
        result[digit] += result[digit - 1] >> DIGIT_BITS
    return result & ((1 << DIGIT_BITS) - 1)


def pack(fields: Sequence[Field], total: Digits) -> bytes:
    """Return a sum as ``Result.data``."""
    digits = carried(total)
    is_negative = digits[-1] >> (DIGIT_BITS - 1) == 1
    magnitude = np.where(is_negative, carried(-digits), digits)
    # Each digit is exact as a float, and fsum rounds only their total.
    floats = np.fromiter(map(math.fsum, magnitude.T * _UNITS), FLOAT, total.shape[1])
    floats = np.where(is_negative, -floats, floats).astype(FLOAT)
    wholes = (digits[FRACTION_DIGITS + 1] << DIGIT_BITS | digits[FRACTION_DIGITS]).astype(WHOLE)
    is_whole = np.repeat([each.is_whole for each in fields], [each.size for each in fields] or 0)
    return np.where(is_whole, wholes, floats.view(WHOLE)).astype(WHOLE).tobytes()


def unpack(fields: Sequence[Field], data: bytes) -> dict[str, npt.NDArray[Any]]:
    """Return the arrays in ``Result.data``, as copies."""
    arrays, offset = {}, 0
    for field in fields:
        values = np.frombuffer(data, WHOLE if field.is_whole else FLOAT, field.size, offset)
        arrays[field.name], offset = values.reshape(field.shape).copy(), offset + values.nbytes
    return arrays
