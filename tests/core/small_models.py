"""Random model specs and values for tests, and merging them."""

from typing import Any

import numpy as np
from hypothesis import strategies as st

from p2pfl_torrent.core.model.aggregation import AggregateResult, AggregationPlan
from p2pfl_torrent.core.model.chunk_values import BaseLookup, ChunkReader
from p2pfl_torrent.core.model.chunking import TensorSlice, slice_of
from p2pfl_torrent.core.model.server_optimizers import state_spec
from p2pfl_torrent.core.model.tensors import NUMPY_DTYPES, Array, Arrays, ModelSpec, TensorSpec

names = st.text(st.characters(codec="utf-8"), min_size=1, max_size=12).filter(
    lambda name: name != "__metadata__" and "[" not in name
)

tensors = st.builds(
    TensorSpec,
    name=names,
    dtype=st.sampled_from(sorted(NUMPY_DTYPES)),
    shape=st.lists(st.integers(0, 7), max_size=4).map(tuple),
)

specs = st.lists(tensors, min_size=1, max_size=8, unique_by=lambda tensor: tensor.name).map(
    lambda found: ModelSpec(tuple(found))
)


def finite_arrays(spec: ModelSpec, seed: int) -> dict[str, Array]:
    """Returns finite values for every tensor of a spec; the same seed gives the same values."""
    rng = np.random.default_rng(seed)
    return {tensor.name: _values(tensor, rng) for tensor in spec.tensors}


def _values(tensor: TensorSpec, rng: np.random.Generator) -> Array:
    dtype: np.dtype[Any] = NUMPY_DTYPES[tensor.dtype]
    if tensor.dtype == "BF16":
        bits = rng.standard_normal(tensor.shape).astype(np.float32).reshape(-1).view(np.uint32)
        return (bits >> np.uint32(16)).astype(np.uint16).reshape(tensor.shape)
    if tensor.is_float:
        return np.asarray(rng.standard_normal(tensor.shape), dtype=dtype)
    if tensor.dtype == "BOOL":
        return np.asarray(rng.integers(0, 2, tensor.shape), dtype=dtype)
    info = np.iinfo(dtype)
    return np.asarray(rng.integers(info.min, info.max, tensor.shape, dtype, endpoint=True))


def same_bits(a: Array, b: Array) -> bool:
    """Whether dtype, shape and bytes are equal."""
    return a.dtype == b.dtype and a.shape == b.shape and a.tobytes() == b.tobytes()


def merge_plan(
    plan: AggregationPlan, read: ChunkReader, start: Arrays, bases: BaseLookup = lambda _: None
) -> tuple[dict[str, Array], AggregateResult]:
    """Carry out a plan. Returns the merged tensors, and which chunks were not merged."""
    tensors = state_spec(plan.layout, plan.aggregator.optimizer).tensors
    merged = {name: np.empty_like(array) for name, array in start.items()}

    def write(part: TensorSlice, rows: Array) -> None:
        slice_of(merged[tensors[part.tensor].name], part)[...] = rows

    return merged, plan.merge(read, start, write, bases)
