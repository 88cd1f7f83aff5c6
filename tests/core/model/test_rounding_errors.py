"""Swarms that were started with layers and without thresholds keep their rounding errors."""

import numpy as np
import pytest

from p2pfl_torrent.core.model.codecs.codec import largest_finite, narrow, widen
from p2pfl_torrent.core.model.rounding_errors import round_with_error


@pytest.mark.parametrize("dtype", ["BF16", "F16"])
def test_weights_and_error_are_the_exact_result_and_stay_without_a_change(dtype):
    result = np.random.default_rng(0).standard_normal(100_000).astype(np.float32)
    result[:2] = -0.0, 1 + (2.0**-8 if dtype == "BF16" else 2.0**-11)  # a sign and a tie

    weights, error = round_with_error(dtype, result, np.zeros_like(result))
    again = round_with_error(dtype, widen(dtype, weights), error)

    assert weights.tobytes() == narrow(dtype, result).tobytes()
    assert np.array_equal(widen(dtype, weights) + error, result)
    assert [each.tobytes() for each in again] == [weights.tobytes(), error.tobytes()]


@pytest.mark.parametrize("dtype", ["BF16", "F16"])
def test_a_rounding_error_neither_causes_nor_removes_infinity(dtype):
    largest = largest_finite(dtype)
    result = np.array([largest, -np.inf], np.float32)

    weights, error = round_with_error(dtype, result, np.full(2, largest / 300, np.float32))

    assert widen(dtype, weights).tolist() == [largest, -np.inf]
    assert not error.any()
