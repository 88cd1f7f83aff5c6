"""Norm clipping: unusually large changes of a chunk are shrunk, and others keep their bits."""

from collections.abc import Sequence

import numpy as np
import numpy.typing as npt
import pytest

from p2pfl_torrent.core.model.aggregation import AggregationPlan
from p2pfl_torrent.core.model.aggregators import make_aggregator
from p2pfl_torrent.core.model.chunk_values import ChunkSource
from p2pfl_torrent.core.model.chunking import cut_model, encode_plain_chunk
from p2pfl_torrent.core.model.tensors import NUMPY_DTYPES, Array, ModelSpec, TensorSpec
from p2pfl_torrent.core.model.update_id import UpdateId
from p2pfl_torrent.core.peers import PeerId
from tests.core.small_models import merge_plan, same_bits

SHAPE = (12, 5)


def merge(
    changes: Sequence[npt.NDArray[np.float64]],
    clip_norm: float,
    *,
    dtype: str = "F32",
    weights: Sequence[float] | None = None,
    aggregator: str = "fedavg",
) -> Array:
    """Merge owners that changed a start of ones by these amounts."""
    layout = cut_model(ModelSpec((TensorSpec("w", dtype, SHAPE),)), num_chunks=3, block_size=64)
    start = {"w": np.ones(SHAPE, NUMPY_DTYPES[dtype])}
    updates = [{"w": (1 + change).astype(NUMPY_DTYPES[dtype])} for change in changes]
    weighed = weights or [1.0] * len(changes)
    sources: dict[int, list[ChunkSource]] = {
        chunk.index: [
            (PeerId(f"p{i}"), UpdateId(bytes([i])), weight) for i, weight in enumerate(weighed)
        ]
        for chunk in layout.chunks
    }
    merged, _ = merge_plan(
        AggregationPlan(layout, sources, make_aggregator(aggregator), clip_norm=clip_norm),
        lambda update, chunk: encode_plain_chunk(layout, chunk, updates[update[0]]),
        start,
    )
    return merged["w"]


def noise(count: int) -> list[npt.NDArray[np.float64]]:
    rng = np.random.default_rng(1)
    return [0.1 * rng.standard_normal(SHAPE) for _ in range(count)]


@pytest.mark.parametrize("boost", [1e3, 1e30])
@pytest.mark.parametrize("weight", [1.0, 1e7])
def test_one_large_change_moves_the_model_little(boost: float, weight: float) -> None:
    honest = noise(5)
    hostile = -boost * honest[0]
    weights = [*[1.0] * 5, weight]
    unbounded = merge([*honest, hostile], 0.0, weights=weights)
    assert np.abs(unbounded - 1).max() > 1
    bounded = merge([*honest, hostile], 3.0, weights=weights)
    largest_honest = max(np.linalg.norm(change) for change in honest)
    assert np.linalg.norm(np.float64(bounded) - 1) <= 3 * largest_honest


@pytest.mark.parametrize("aggregator", ["fedavg", "trimmed_mean", "multi_krum"])
def test_usual_changes_keep_their_bits(aggregator: str) -> None:
    honest = noise(6)
    plain = merge(honest, 0.0, aggregator=aggregator)
    assert same_bits(merge(honest, 100.0, aggregator=aggregator), plain)


def test_clipped_change_keeps_its_direction() -> None:
    change = np.zeros(SHAPE)
    change[:, 0] = 1.0
    merged = merge([change, change, 1000 * change], 2.0, dtype="F64")
    assert np.abs(np.asarray(merged, np.float64) - (1 + 4 / 3 * change)).max() < 1e-12


def test_chunk_that_most_owners_did_not_change_stays() -> None:
    untouched = np.zeros(SHAPE)
    assert (merge([untouched, untouched, noise(1)[0]], 3.0) == 1).all()


def test_float64_changes_that_overflow_are_clipped() -> None:
    honest = noise(3)
    merged = merge([*honest, np.full(SHAPE, 1e308)], 3.0, dtype="F64")
    assert np.linalg.norm(np.asarray(merged, np.float64) - 1) < 3
