"""Adds a peer's latest progress to an aggregate that arrives one round late.

A peer publishes x and trains on to y while the round is exchanged. Then it gets the aggregate a,
and continues from a + (y - x). This is CoCoD-SGD (Shen et al. 2019), or DaSGD with a delay of one
round (Zhou et al. 2020).
"""

import numpy as np

from p2pfl_torrent.core.model.tensors import Array, Arrays, ModelSpec, TensorSpec
from p2pfl_torrent.core.model.tiles import map_tiles


def apply_delayed_average(
    spec: ModelSpec, aggregate: Arrays, start: Arrays, trained: Arrays
) -> dict[str, Array]:
    """Return ``aggregate + (trained - start)`` for trained tensors, and ``trained`` for others.

    Buffers are measured, not learned: with this sum, a running variance could become negative.

    Args:
        start: the weights that ``trained`` was trained from.

    Returns:
        New arrays, computed in float64 and rounded once. Values too large for the dtype become
        infinite.
    """
    return {
        t.name: _add_progress(spec, t, aggregate[t.name], start[t.name], trained[t.name])
        for t in spec.tensors
    }


def _add_progress(
    spec: ModelSpec, tensor: TensorSpec, aggregate: Array, start: Array, trained: Array
) -> Array:
    """Do the same as ``apply_delayed_average`` for values of one tensor."""
    if not spec.is_trained(tensor):
        return np.array(trained)
    return map_tiles(tensor.dtype, lambda a, x, y: (y - x) + a, aggregate, start, trained)
