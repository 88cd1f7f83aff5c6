"""Buffers in aggregation: statistics much larger than the weights, and masks of infinity."""

from collections.abc import Mapping, Sequence

import numpy as np
import pytest

from p2pfl_torrent.core.model.aggregation import AggregateResult, AggregationPlan
from p2pfl_torrent.core.model.aggregators import AggregationTerms, make_aggregator
from p2pfl_torrent.core.model.chunking import cut_model, encode_plain_chunk
from p2pfl_torrent.core.model.tensors import Array, ModelSpec, TensorSpec
from p2pfl_torrent.core.model.update_id import UpdateId
from p2pfl_torrent.core.peers import PeerId
from tests.core.small_models import merge_plan

SPEC = ModelSpec(
    (
        TensorSpec("weight", "F32", (16, 4)),
        TensorSpec("running_var", "F32", (16,)),
        TensorSpec("mask", "F32", (3, 3)),
    ),
    buffers=frozenset(["running_var", "mask"]),
)
MASK = np.triu(np.full((3, 3), -np.inf, np.float32), 1)
START: Mapping[str, Array] = {
    "weight": np.ones((16, 4), np.float32),
    "running_var": np.ones(16, np.float32),
    "mask": MASK,
}


def trained(owner: int, **changed: Array) -> dict[str, Array]:
    rng = np.random.default_rng(owner)
    values: dict[str, Array] = {
        "weight": (1 + rng.standard_normal((16, 4)) / 100).astype(np.float32),
        "running_var": (3000 + 300 * rng.standard_normal(16)).astype(np.float32),
        "mask": MASK,
    }
    return {**values, **changed}


def merge(
    updates: Sequence[Mapping[str, Array]],
    aggregator: str = "fedavg",
    clip_norm: float = 0.0,
    chunks: int = 1,
) -> tuple[dict[str, Array], AggregateResult]:
    layout = cut_model(SPEC, num_chunks=chunks, block_size=64)
    owners = [(PeerId(f"p{i}"), UpdateId(bytes([i])), 1.0) for i in range(len(updates))]
    rule = make_aggregator(aggregator, AggregationTerms(byzantine=1))
    sources = dict.fromkeys(range(len(layout.chunks)), owners)
    return merge_plan(
        AggregationPlan(layout, sources, rule, clip_norm=clip_norm),
        lambda update, chunk: encode_plain_chunk(layout, chunk, updates[update[0]]),
        START,
    )


BOUNDED = [("krum", 0.0), ("multi_krum", 0.0), ("fedavg", 3.0)]


@pytest.mark.parametrize(("aggregator", "clip_norm"), BOUNDED)
@pytest.mark.parametrize(
    ("name", "bad_value", "expected", "margin"),
    [("weight", -20.0, 1.0, 0.1), ("running_var", 1e7, 3000.0, 4000.0)],
)
def test_large_buffers_do_not_hide_bad_weights_or_the_reverse(
    aggregator: str, clip_norm: float, name: str, bad_value: float, expected: float, margin: float
) -> None:
    dishonest = trained(0, **{name: np.full_like(START[name], bad_value)})
    merged, _ = merge([dishonest, *map(trained, range(1, 6))], aggregator, clip_norm)
    assert np.abs(merged[name].astype(float) - expected).max() < margin


@pytest.mark.parametrize("chunks", [1, 3])
@pytest.mark.parametrize(
    ("aggregator", "clip_norm"), [*BOUNDED, ("fedavg", 0.0), ("fedmedian", 0.0)]
)
def test_masks_stay_and_an_update_that_changes_one_is_refused(
    aggregator: str, clip_norm: float, chunks: int
) -> None:
    honest = [trained(owner) for owner in range(5)]
    changed_mask = trained(5, mask=np.full_like(MASK, np.inf))
    merged, result = merge([*honest, changed_mask], aggregator, clip_norm, chunks)
    assert merged["mask"].tobytes() == MASK.tobytes()
    assert [refused.owner for refused in result.refused] == ["p5"]
    assert np.isfinite(merged["running_var"]).all()
    assert np.isfinite(merged["weight"]).all()


def test_statistic_that_becomes_infinite_is_refused() -> None:
    diverged = trained(0, running_var=np.full(16, np.nan, np.float32))
    merged, result = merge([diverged, trained(1), trained(2)])
    assert [refused.reason for refused in result.refused] == [
        "chunk 0 holds NaN or infinity in 'running_var'"
    ]
    assert np.isfinite(merged["running_var"]).all()
