"""Sums of fixed-point integers are exact."""

from fractions import Fraction

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfl_torrent.core.value_sums import exact


def summed(values):
    fields = exact.flatten({"x": np.array(values[0])})[0]
    total = sum(exact.to_digits(exact.flatten({"x": np.array(each)})[1]) for each in values)
    return exact.unpack(fields, exact.pack(fields, total))["x"].item()


@pytest.mark.thorough
@given(st.lists(st.floats(-1e25, 1e25), min_size=1, max_size=20))
def test_floats_are_rounded_only_at_the_end(values):
    expected = sum(map(Fraction, values))
    assert abs(Fraction(summed(values)) - expected) <= abs(expected) / 2**52 + len(values) / 2**96
    assert summed(values) == summed(values[::-1])


def test_the_largest_values_of_the_most_owners_do_not_wrap():
    for value in (2**53 - 1, 1 - 2**53, np.nextafter(2.0**84, 0), -np.nextafter(2.0**84, 0)):
        assert summed([value] * 1024) == value * 1024


def test_a_sum_just_above_a_tie_is_rounded_up():
    assert summed([2.0**53, 1.0, 2.0**-90]) == 2.0**53 + 2
