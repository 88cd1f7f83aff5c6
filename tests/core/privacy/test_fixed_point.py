"""Changes of weights as 32-bit words, and the masks and shares that hide them."""

from dataclasses import replace
from random import Random

import numpy as np
import pytest
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes

from p2pfl_torrent.core.model.chunking import cut_model, encode_plain_chunk
from p2pfl_torrent.core.model.tensors import NUMPY_DTYPES, Array, ModelSpec, TensorSpec
from p2pfl_torrent.core.model.tiles import widened, write_rounded
from p2pfl_torrent.core.secure_sums.fixed_point import FixedPoint, Rounding
from p2pfl_torrent.core.secure_sums.masked_files import HEADER
from p2pfl_torrent.core.secure_sums.masks import TILE_WORDS, WORD, apply_mask
from p2pfl_torrent.core.secure_sums.secret_sharing import (
    FIELD,
    MAX_ROUND_SUBSETS,
    SecretFinder,
    combine_shares,
    split_secret,
)


def encoding(dtype: str, shape: tuple[int, ...], members: int, largest: float) -> FixedPoint:
    spec = ModelSpec((TensorSpec("w", dtype, shape),))
    layout = replace(cut_model(spec, num_chunks=1, block_size=1024), is_masked=True)
    return FixedPoint(layout, members, largest)


def average(fixed: FixedPoint, start: Array, *updates: tuple[Array, int]) -> Array | None:
    words = [fixed.encode(0, {"w": array}, {"w": start}, weight) for array, weight in updates]
    slices = fixed.decode(0, np.sum(words, axis=0, dtype=WORD), {"w": start}, len(updates))
    return None if slices is None else slices[0]


def floats(dtype: str, values: Array) -> Array:
    array = np.empty(values.shape, NUMPY_DTYPES[dtype])
    write_rounded(array, values.astype(np.float64))
    return array


@pytest.mark.parametrize("shape", [(), (0,), (3, TILE_WORDS // 2)])
@pytest.mark.parametrize(
    ("dtype", "rounding"), [("F64", 0), ("F32", 2**-24), ("F16", 2**-11), ("BF16", 2**-8)]
)
def test_the_average_of_floats_is_within_half_a_step(
    dtype: str, rounding: float, shape: tuple[int, ...]
) -> None:
    rng, fixed, weights = np.random.default_rng(0), encoding(dtype, shape, 3, 1e5), [1, 700, 9000]
    start, *arrays = (floats(dtype, rng.normal(size=shape)) for _ in range(4))
    result = average(fixed, start, *zip(arrays, weights, strict=True))
    assert result is not None
    assert (result.dtype, result.shape) == (start.dtype, shape)
    expected = sum(w * widened(a) for a, w in zip(arrays, weights, strict=True)) / sum(weights)
    steps = 3 * fixed.step / 2 / sum(weights)
    np.testing.assert_allclose(widened(result), expected, rtol=rounding, atol=steps + 2**-24)


@pytest.mark.parametrize("members", [3, 48])
def test_changes_beyond_the_range_are_cut_and_their_sum_does_not_overflow(members: int) -> None:
    fixed, start = encoding("F64", (3,), members, 8.0), np.zeros(3)
    array = np.array([1e308, -5.0, 4.0])
    rounding = Rounding()
    fixed.encode(0, {"w": array}, {"w": start}, 2, rounding)
    assert rounding.cut == {"w": 2}
    result = average(fixed, start, *[(array, 2)] * members)
    assert result is not None
    np.testing.assert_allclose(widened(result), [4.0, -4.0, 4.0])


def test_values_that_nobody_changes_keep_their_bits() -> None:
    start = np.array([0.1, -np.inf, np.nan, 3e38], np.float32)
    result = average(encoding("F32", (4,), 3, 1.0), start, *[(start, 5)] * 3)
    assert result is not None
    assert result.tobytes() == start.tobytes()


def test_an_average_that_is_not_finite_is_refused() -> None:
    fixed, start = encoding("F16", (1,), 3, 1e6), np.zeros(1, np.float16)
    assert average(fixed, start, *[(np.array([1e5]), 1)] * 3) is None


def test_integers_take_the_weighted_mean_and_booleans_the_majority() -> None:
    start = np.array([2**40, 7])
    updates = [(start + np.array([change, -1]), 10**change) for change in (1, 2, 5)]
    result = average(encoding("I64", (2,), 3, 1.0), start, *updates)
    assert result is not None
    assert result.tolist() == [2**40 + 5, 6]
    votes = [(np.array([vote, not vote]), 1) for vote in (True, True, False)]
    result = average(encoding("BOOL", (2,), 3, 1.0), np.array([False, True]), *votes)
    assert result is not None
    assert result.tolist() == [True, False]


@pytest.mark.parametrize("dtype", NUMPY_DTYPES)
def test_masked_and_plain_files_are_within_the_bounds_of_the_layout(dtype: str) -> None:
    fixed = encoding(dtype, (10_000,), 3, 1.0)
    least, most = fixed.layout.file_bounds(0)
    plain = encode_plain_chunk(fixed.layout, 0, {"w": np.zeros(10_000, NUMPY_DTYPES[dtype])})
    for size in (len(plain), HEADER.size + WORD.itemsize * fixed.count_words(0)):
        assert least <= size <= most


def test_a_mask_is_one_key_stream_across_its_tiles() -> None:
    seed, words = bytes(range(32)), np.zeros(2 * TILE_WORDS + 3, WORD)
    apply_mask(words, seed, add=True)
    stream = Cipher(algorithms.AES(seed), modes.CTR(bytes(16))).encryptor()
    assert words.tobytes() == stream.update(bytes(words.nbytes))
    apply_mask(words, seed, add=False)
    assert not words.any()


@pytest.mark.parametrize(("needed", "members"), [(3, 3), (4, 5), (33, 48)])
def test_enough_shares_give_the_secret_and_one_fewer_does_not(needed: int, members: int) -> None:
    rng, secret = Random(0), FIELD - 1
    shares = list(enumerate(split_secret(secret, needed, members, rng.randrange)))
    assert combine_shares(dict(rng.sample(shares, needed))) == secret
    assert combine_shares(dict(rng.sample(shares, needed - 1))) != secret
    assert SecretFinder(needed).find(dict(shares[: needed - 1]), lambda _: True) is None


def test_false_shares_are_searched_for_once() -> None:
    finder, tried = SecretFinder(22), []

    def is_five(secret: int) -> bool:
        tried.append(secret)
        return secret == 5

    for seed in (0, 1):
        tried.clear()
        shares = dict(enumerate(split_secret(5, 22, 32, Random(seed).randrange)))
        assert finder.find(shares | {0: 0, 1: 0, 8: 0}, is_five) == 5
    assert tried == [5]


def test_secrets_that_no_shares_give_have_one_budget_of_subsets() -> None:
    finder, tried = SecretFinder(4), []

    def is_five(secret: int) -> bool:
        tried.append(secret)
        return secret == 5

    false_deal = dict(enumerate(split_secret(6, 4, 48, Random(0).randrange)))
    holders = range(4, 49)
    for count in holders:
        assert finder.find({member: false_deal[member] for member in range(count)}, is_five) is None
    assert len(tried) <= MAX_ROUND_SUBSETS + len(holders)
    true_deal = dict(enumerate(split_secret(5, 4, 48, Random(0).randrange)))
    assert finder.find(true_deal, is_five) == 5


def test_false_shares_of_many_chunks_do_not_use_up_the_budget() -> None:
    finder = SecretFinder(11)
    shares = dict(enumerate(split_secret(5, 11, 14, Random(0).randrange))) | {0: 0, 1: 0, 2: 0}
    too_few = {member: shares[member] for member in range(13)}
    for _ in range(40):  # 78 subsets each
        assert finder.find(too_few, lambda secret: secret == 5) is None
    assert finder.find(shares, lambda secret: secret == 5) == 5


@pytest.mark.parametrize("change", [1, -1, (2**31 - 1) // 48])
def test_integers_get_the_weighted_mean_over_many_rounds(change: int) -> None:
    fixed = encoding("I64", (50,), 48, 1e5)
    start = np.full(50, 2**60)
    updates = [(start + change, 10**6), (start, 9 * 10**6)]
    words = sum(fixed.encode(0, {"w": each}, {"w": start}, weight) for each, weight in updates)
    results = [fixed.decode(0, words, {"w": start}, 2, round)[0] - start for round in range(100)]
    np.testing.assert_allclose(np.mean(results, axis=0), change / 10, rtol=0, atol=0.03)
