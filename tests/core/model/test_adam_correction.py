"""The formulas of the correction for Adam, for unusual tensors and values."""

import numpy as np
import pytest

from p2pfl_torrent.core.model.adam_correction import (
    HAS_SIZES,
    MAX_SIZE,
    SIZES,
    ScaledWeights,
    count_sizes,
    next_sizes,
    sizes_to_send,
    with_sizes,
)
from p2pfl_torrent.core.model.control_variates import SHARES
from p2pfl_torrent.core.model.drift_correction import WHOLE_SHARE
from p2pfl_torrent.core.model.own_tensors import OWN_SUFFIX
from p2pfl_torrent.core.model.server_optimizers import first_state
from p2pfl_torrent.core.model.tensors import NUMPY_DTYPES, ModelSpec, TensorSpec


def scaled(trained, *, own, means, dtype="F32", weight=10):
    """Return the update of one of two sites with a total weight of 40. The weights begin at 1."""
    trained = np.array(trained, NUMPY_DTYPES[dtype])
    model = ModelSpec((TensorSpec("w", dtype, trained.shape),))
    start = first_state(with_sizes(model, "F32"), {"w": np.ones_like(trained)})
    sizes = np.full(count_sizes(trained.shape), own, np.float32)
    update = {"w": trained, **next_sizes(model, start, lambda name: sizes)}
    start |= {SIZES + OWN_SUFFIX: update[SIZES], HAS_SIZES: update[HAS_SIZES]}
    start[SIZES] = sizes_to_send(update, 20)
    start[SIZES][:-1] = means / MAX_SIZE
    start[SHARES][:] = WHOLE_SHARE
    return ScaledWeights(model, start, update, weight, sites=2).get("w", trained)


@pytest.mark.parametrize("shape", [(), (3,), (3, 1), (2, 3, 4), (2, 70_000), (0, 3)])
def test_a_change_is_scaled_by_the_ratio_of_the_sizes(shape):
    result = scaled(np.full(shape, 2), own=1, means=0.5)

    assert result.shape == shape
    np.testing.assert_allclose(result, 3, rtol=2e-3)


def test_no_factor_exceeds_the_inverse_of_the_sites_share():
    np.testing.assert_allclose(scaled([[2, 2]], own=1, means=0.01), 5)


def test_a_tiny_site_is_scaled_at_most_tenfold():
    np.testing.assert_allclose(scaled([[2, 2]], own=1, means=0.01, weight=1), 11)


@pytest.mark.parametrize("sizes", [None, np.float32([1000, 0, 1])])
@pytest.mark.parametrize("share", [0, WHOLE_SHARE])
def test_a_secure_sum_never_cuts_sizes_which_would_show_the_sites_weights(sizes, share):
    model = ModelSpec((TensorSpec("w", "F32", (3,)),))
    start = {SIZES: np.float32([0, 1, 0.5, 0.01]), SHARES: np.int32([share])}

    change = next_sizes(model, start, lambda name: sizes)[SIZES] - start[SIZES]

    assert np.abs(change).max() == (1 if share and sizes is not None else 0)


def test_a_value_that_matters_to_no_site_is_not_scaled():
    np.testing.assert_allclose(scaled([[2, 2]], own=0, means=0), 2)


def test_zeros_and_values_that_would_overflow_stay_as_they_were_trained():
    trained = [0, 60_000, -np.inf]

    assert scaled(trained, own=1, means=0.5, dtype="F16").tolist() == trained


@pytest.mark.parametrize("means", [np.nan, np.inf, -1.0, 3e38])
def test_the_means_of_a_dishonest_site_keep_a_change_within_its_limit(means):
    result = scaled([[2, 2], [2, 2]], own=1, means=means)

    assert ((result >= 1) & (result <= 5)).all()
