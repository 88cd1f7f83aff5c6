"""Rounding by thresholds follows its specification, and is right in the mean."""

import json
from pathlib import Path

import numpy as np
import pytest
from blake3 import blake3

from p2pfl_torrent.core.model.codecs.codec import largest_finite, widen
from p2pfl_torrent.core.model.tensors import NUMPY_DTYPES
from p2pfl_torrent.core.model.thresholds import make_thresholds, round_by_thresholds

VECTORS = Path(__file__).parents[2] / "vectors" / "thresholds.json"
both_dtypes = pytest.mark.parametrize("dtype", ["BF16", "F16"])


def rounded(dtype, values, seed=0, round=1, name="w", first=0):
    thresholds = make_thresholds(seed, round, name, first)
    return round_by_thresholds(dtype, np.asarray(values, np.float32), thresholds)


def all_values(dtype):
    halves = np.arange(1 << 16, dtype=np.uint16).view(NUMPY_DTYPES[dtype])
    with np.errstate(invalid="ignore"):
        return halves[~np.isnan(widen(dtype, halves))]


def specified_thresholds(seed, round, name, indices):
    context = b"p2pfl-torrent thresholds 1"
    table = np.frombuffer(blake3(context).digest(2 * 65521), "<u2").astype(np.int64)
    digest = blake3(context + seed.to_bytes(8, "little") + name.encode()).digest(4)
    a, b = np.frombuffer(digest, "<u2").tolist()
    return (table[(a + indices) % 65521] + b + 40503 * round) % 65536


@both_dtypes
def test_values_of_all_sizes_are_rounded_as_specified(dtype):
    grid = widen(dtype, all_values(dtype)).astype(np.float64)
    grid = grid[np.isfinite(grid) & ~np.signbit(grid)]
    rng = np.random.default_rng(0)
    below = rng.integers(len(grid) - 1, size=200_000)
    low = grid[below]
    high = grid[below + 1]
    sizes = rng.uniform(low, high).astype(np.float32)
    signs = rng.choice([-1, 1], len(sizes))
    thresholds = specified_thresholds(7, 5, "é", 123_456 + np.arange(len(sizes)))

    found = widen(dtype, rounded(dtype, signs * sizes, 7, 5, "é", 123_456))

    positions = np.floor(65536 * (sizes - low) / (high - low))
    assert np.array_equal(found, signs * np.where(positions > thresholds, high, low))


def test_vectors():
    for case in json.loads(VECTORS.read_text()):
        key = case["seed"], case["round"], case["name"]
        indices = case["first"] + np.arange(len(case["values"]), dtype=np.int64)
        assert specified_thresholds(*key, indices).tolist() == case["thresholds"]
        for dtype in ("BF16", "F16"):
            assert (
                rounded(dtype, case["values"], *key, case["first"]).tobytes().hex() == case[dtype]
            )


@both_dtypes
def test_every_value_that_the_dtype_holds_keeps_its_bits(dtype):
    halves = np.tile(all_values(dtype), 3)
    assert rounded(dtype, widen(dtype, halves)).tobytes() == halves.tobytes()


@both_dtypes
def test_finite_values_stay_finite_and_nan_stays_nan(dtype):
    largest = largest_finite(dtype)
    found = widen(dtype, rounded(dtype, 100 * [1.003 * largest, -3.4e38, np.nan]))
    np.testing.assert_array_equal(found, 100 * [largest, -largest, np.nan])


@pytest.mark.parametrize(("dtype", "step"), [("BF16", 2.0**-7), ("F16", 2.0**-10)])
def test_each_single_value_follows_a_steady_small_change(dtype, step):
    values = np.full(1000, 1.5, np.float32)
    for round in range(1, 101):
        values = widen(dtype, rounded(dtype, values - step / 10, round=round))
    assert np.abs((1.5 - values) / step - 10).max() <= 2
