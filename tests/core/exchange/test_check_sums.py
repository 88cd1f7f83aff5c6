"""Random sums accept a true weighted mean, and notice a slightly wrong one."""

import numpy as np
import pytest

from p2pfl_torrent.core.model.averaging import average_slice
from p2pfl_torrent.core.model.chunking import cut_model
from p2pfl_torrent.core.model.tensors import NUMPY_DTYPES, ModelSpec, TensorSpec
from p2pfl_torrent.core.model.thresholds import make_thresholds, round_by_thresholds
from p2pfl_torrent.core.model.tiles import write_rounded
from p2pfl_torrent.core.routes.reduce.check_sums import RandomSums

SIZE, WEIGHTS = 3000, (10.0, 25.0, 1000.0, 3.0)
SEEDS = [number.to_bytes(16, "big") for number in range(100)]


def layout_of(dtype, size=SIZE):
    return cut_model(ModelSpec((TensorSpec("w", dtype, (size,)),)), num_chunks=1, block_size=1024)


def as_dtype(dtype, values):
    array = np.empty(len(values), NUMPY_DTYPES[dtype])
    write_rounded(array, values)
    return array


def mean_of(dtype, updates):
    mean = np.empty_like(updates[0])
    average_slice(dtype, list(zip(WEIGHTS, updates, strict=True)), mean)
    return mean


def passes(dtype, average, updates, seed=SEEDS[0], by_thresholds=()):
    sums = RandomSums(layout_of(dtype, len(average)), seed)
    owners = [(w, sums.of_chunk([update])) for w, update in zip(WEIGHTS, updates, strict=True)]
    return sums.is_mean([average], owners, by_thresholds)


def trained(dtype, scale=1.0, size=SIZE):
    """Return start weights, and updates that have changed them by about 3 %."""
    rng = np.random.default_rng(0)
    start = scale * rng.standard_normal(size)
    return start, [as_dtype(dtype, start * (1 + 0.03 * rng.standard_normal(size))) for _ in WEIGHTS]


@pytest.mark.parametrize("dtype", ["F64", "F32", "F16", "BF16"])
@pytest.mark.parametrize("scale", [1e-6, 1.0])
def test_a_true_mean_passes_with_any_seed(dtype, scale):
    _, updates = trained(dtype, scale)
    mean = mean_of(dtype, updates)
    assert all(passes(dtype, mean, updates, seed) for seed in SEEDS)


@pytest.mark.parametrize("dtype", ["F16", "BF16"])
@pytest.mark.parametrize("size", [1, SIZE])
def test_a_mean_that_is_rounded_by_thresholds_passes(dtype, size):
    _, updates = trained(dtype, size=size)
    mean = np.empty(size, np.float32)
    average_slice(dtype, list(zip(WEIGHTS, updates, strict=True)), mean)
    for round, seed in enumerate(SEEDS):
        rounded = round_by_thresholds(dtype, mean, make_thresholds(0, round, "w", 0))
        assert passes(dtype, rounded, updates, seed, by_thresholds={0})
    assert not passes(dtype, as_dtype(dtype, 1.2 * mean), updates, by_thresholds={0})


def test_a_ten_thousandth_of_the_rounds_change_is_noticed():
    start, updates = trained("F32")
    mean = mean_of("F32", updates)
    shifted = as_dtype("F32", mean + 1e-4 * (mean - start))
    assert not any(passes("F32", shifted, updates, seed) for seed in SEEDS)


@pytest.mark.parametrize("wrong", [0.01, np.nan, np.inf, 3e38])
def test_one_wrong_value_in_a_large_tensor_is_noticed(wrong):
    _, updates = trained("F32", size=300_000)
    mean = mean_of("F32", updates)
    assert passes("F32", mean, updates)
    mean[-1] += wrong
    assert not passes("F32", mean, updates)


@pytest.mark.parametrize("size", [1, SIZE])
def test_counters_must_be_their_rounded_mean(size):
    counters = list(np.random.default_rng(0).integers(0, 1000, (len(WEIGHTS), size)))
    mean = mean_of("I64", counters)
    assert all(passes("I64", mean, counters, seed) for seed in SEEDS)
    assert not any(passes("I64", mean + 100, counters, seed) for seed in SEEDS)


def test_equal_integers_must_stay_exact():
    equal = [np.array([2**62 + 1, 7])] * len(WEIGHTS)
    assert passes("I64", equal[0], equal)
    assert not passes("I64", np.array([2**62, 7]), equal)


def test_a_mask_must_be_that_of_all_owners():
    masks = [np.array([0.0, -np.inf], np.float32)] * 4
    assert passes("F32", masks[0], masks)
    assert not passes("F32", masks[0], [masks[0], *[np.zeros(2, np.float32)] * 3])
    assert not passes("F32", np.array([1.0, -np.inf], np.float32), masks)


@pytest.mark.parametrize("answer", [b"", b"\xff" * 32, b"\0" * 33])
def test_a_malformed_answer_fails_the_check(answer):
    sums = RandomSums(layout_of("F32"), SEEDS[0])
    assert not sums.is_mean([np.ones(SIZE, np.float32)], [(1.0, answer)])
