"""Clipping and noise of an update."""

import math
from random import Random

import numpy as np
import pytest

from p2pfl_torrent.core.model.chunking import cut_model
from p2pfl_torrent.core.model.tensors import Array, Arrays, ModelSpec, TensorSpec
from p2pfl_torrent.core.model.tiles import TILE, widened
from p2pfl_torrent.core.privacy.private_change import (
    MAX_DEVIATIONS,
    PrivacyTerms,
    changed_buffer,
    privatize,
    standard_normal,
)
from p2pfl_torrent.core.secure_sums.fixed_point import TRAILING_WORDS, FixedPoint

SIZE = TILE + 7
SPEC = ModelSpec(
    (
        TensorSpec("weight", "F32", (SIZE,)),
        TensorSpec("scale", "BF16", ()),
        TensorSpec("variance", "F32", (2,)),
        TensorSpec("steps", "I64", ()),
    ),
    buffers=frozenset({"variance", "steps"}),
)
BF16_ONE, BF16_FIVE = 0x3F80, 0x40A0


def model(**changed: Array) -> dict[str, Array]:
    start: dict[str, Array] = {
        "weight": np.zeros(SIZE, np.float32),
        "scale": np.array(BF16_ONE, np.uint16),
        "variance": np.array([1.0, np.nan], np.float32),
        "steps": np.array(3),
    }
    return {**start, **changed}


def trained() -> dict[str, Array]:
    """A model whose change has the norm 5: 3 in the last weight, and 4 in the scale."""
    weight = np.zeros(SIZE, np.float32)
    weight[-1] = 3.0
    return model(weight=weight, scale=np.array(BF16_FIVE, np.uint16))


def shared(arrays: Arrays, terms: PrivacyTerms, *, as_change: bool = False) -> dict[str, Array]:
    return privatize(SPEC, arrays, model(), terms, Random(0).randbytes, as_change=as_change)


@pytest.mark.parametrize(("clip_norm", "factor"), [(2.5, 0.5), (5.0, 1.0), (100.0, 1.0)])
def test_the_change_of_all_parameters_is_clipped_together(clip_norm: float, factor: float) -> None:
    result = shared(trained(), PrivacyTerms(clip_norm, 0.0, 1))
    assert result["weight"][-1] == 3 * factor
    assert not result["weight"][:-1].any()
    assert widened(result["scale"]) == 1 + 4 * factor
    assert [array.dtype for array in result.values()] == [a.dtype for a in model().values()]


@pytest.mark.parametrize(("shares", "deviation"), [(1, 3.0), (4, 1.5)])
def test_the_noise_is_this_members_share(shares: int, deviation: float) -> None:
    noise = widened(shared(model(), PrivacyTerms(2.0, 1.5, shares))["weight"])
    assert noise.std() == pytest.approx(deviation, rel=0.01)
    assert len(np.unique(noise)) > 0.98 * SIZE  # no tile repeats another's noise


def test_a_small_share_of_noise_survives_in_a_change() -> None:
    terms = PrivacyTerms(1.0, 1e-4, 1)
    assert widened(shared(model(), terms)["scale"]) == 1.0
    assert 0 < abs(shared(model(), terms, as_change=True)["scale"].item()) < 1e-3


def test_huge_start_weights_cannot_round_the_noise_away() -> None:
    start, terms = model(weight=np.full(SIZE, 1.5 * 2**53, np.float32)), PrivacyTerms(1.0, 1.34, 32)
    change = privatize(SPEC, start, start, terms, Random(0).randbytes, as_change=True)
    assert widened(change["weight"]).std() == pytest.approx(terms.deviation, rel=0.01)
    fixed = FixedPoint(cut_model(SPEC, num_chunks=1, block_size=1024), 48, terms.largest_change)
    steps = fixed.encode(0, change, None, 1).view("<i4")[:-TRAILING_WORDS]
    assert steps.std() * fixed.step == pytest.approx(terms.deviation, rel=0.01)
    assert not any(change[buffer].any() for buffer in SPEC.buffers)


def test_buffers_keep_their_start_values() -> None:
    arrays = model(variance=np.array([7.0, 7.0], np.float32), steps=np.array(9))
    result = shared(arrays, PrivacyTerms(1.0, 1.0, 1))
    assert changed_buffer(SPEC, result, model()) is None
    assert changed_buffer(SPEC, arrays, model()) == "variance"
    assert changed_buffer(SPEC, model(steps=np.array(4)), model()) == "steps"
    assert changed_buffer(SPEC, trained(), model()) is None


def test_values_that_are_not_finite_cannot_escape_the_clipping() -> None:
    arrays = trained()
    arrays["weight"][:2] = np.nan, np.inf
    result = shared(arrays, PrivacyTerms(2.5, 0.0, 1))
    assert result["weight"][[0, 1, -1]].tolist() == [0.0, 0.0, 1.5]


def test_the_noise_is_normal() -> None:
    values = standard_normal(200_001, Random(1).randbytes)
    assert len(values) == 200_001
    for x in (-3.0, -1.0, 0.0, 0.5, 2.0):
        assert (values < x).mean() == pytest.approx(math.erfc(-x / math.sqrt(2)) / 2, abs=0.003)
    assert abs(np.corrcoef(values[:100_000] ** 2, values[100_001:] ** 2)[0, 1]) < 0.01


@pytest.mark.parametrize("byte", [b"\x00", b"\xff"])
def test_extreme_random_bytes_give_bounded_noise(byte: bytes) -> None:
    assert np.abs(standard_normal(4, lambda count: byte * count)).max() < MAX_DEVIATIONS
