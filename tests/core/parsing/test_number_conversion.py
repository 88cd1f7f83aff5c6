"""Converting numbers of other libraries' types."""

import math
from decimal import Decimal
from fractions import Fraction

import numpy as np
import pytest
import torch

from p2pfl_torrent.core.parsing.number_conversion import as_float, as_int


@pytest.mark.parametrize(
    "value",
    [50, 50.0, np.int64(50), np.uint8(50), np.float32(50), np.array([50]), torch.tensor(50),
     torch.tensor([50.0], requires_grad=True), Decimal(50), Fraction(100, 2)],
    ids=repr,
)  # fmt: skip
def test_whole_numbers_of_any_type_are_converted(value: object) -> None:
    count = as_int(value)
    assert type(count) is int
    assert count == 50
    number = as_float(value)
    assert type(number) is float
    assert number == 50.0


@pytest.mark.parametrize(
    "value",
    [50.5, True, np.True_, "50", b"50", None, math.nan, math.inf, 1j, np.array([50, 50]),
     np.array([]), torch.tensor([1, 2]), [50], {50}, Decimal("0.5"), torch.tensor(1.5)],
    ids=repr,
)  # fmt: skip
def test_other_values_are_not_whole_numbers(value: object) -> None:
    assert as_int(value) is None


def test_large_whole_numbers_are_exact() -> None:
    assert as_int(np.int64(2**53 + 1)) == 2**53 + 1
    assert as_int(10**400) == 10**400


def test_other_values_are_not_numbers() -> None:
    assert [as_float(value) for value in ("1", None, 1j, [1.0], torch.tensor([1.0, 2.0]))] == [
        None
    ] * 5
    assert as_float(10**400) is None
    assert as_float(np.True_) == 1.0
