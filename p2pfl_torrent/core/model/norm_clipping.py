"""Norm clipping: bounds how far one owner can move a chunk, whatever it sends and weighs.

An owner's change of a chunk is measured from the start of the round, and compared with the median
of all owners' changes. So the bound adapts as training goes on, and fewer than half of the owners
cannot shift it far. Sums are in float64 in a fixed order, so that all peers get the same bits.
"""

import math
from collections.abc import Iterable, Sequence
from dataclasses import replace

from p2pfl_torrent.core.model.chunk_values import (
    ChunkValues,
    replace_non_finite,
)
from p2pfl_torrent.core.model.chunking import ChunkLayout, Layout
from p2pfl_torrent.core.model.robust_rules import squared_distance
from p2pfl_torrent.core.model.tensors import Array, TensorSpec
from p2pfl_torrent.core.model.tiles import (
    map_tiles,
)


def clip_changes(
    layout: Layout,
    chunk: ChunkLayout,
    versions: Sequence[ChunkValues],
    start: Sequence[Array],
    max_ratio: float,
) -> list[ChunkValues]:
    """Shrink changes that are larger than ``max_ratio`` times the median change to that size.

    For an even number of owners, the lower middle change is the median. Values that are not clipped
    keep their exact bits.

    Parameters and buffers are measured and clipped separately: a running variance can change
    thousands of times more than weights, which would hide any change to these.

    Args:
        versions: finite values, with a delivered entry per owner.
        start: values of the chunk's slices at the start of the round.
    """
    spec = layout.spec
    tensors = [spec.tensors[part.tensor] for part in chunk.slices]
    float_positions = [position for position, tensor in enumerate(tensors) if tensor.is_float]
    parameters = [position for position in float_positions if spec.is_trained(tensors[position])]
    buffers = [position for position in float_positions if not spec.is_trained(tensors[position])]
    start_values = list(start)
    for position in float_positions:
        start_values[position] = replace_non_finite(tensors[position].dtype, start[position])
    result = _clip_slices(tensors, versions, start_values, max_ratio, parameters)
    return _clip_slices(tensors, result, start_values, max_ratio, buffers)


def _clip_slices(
    tensors: Sequence[TensorSpec],
    versions: Sequence[ChunkValues],
    start: Sequence[Array],
    max_ratio: float,
    positions: Sequence[int],
) -> list[ChunkValues]:
    """Do the same as ``clip_changes``, but only for the slices at these positions."""
    changes = [
        _squared_change([(tensors[k].dtype, version.arrays[k], start[k]) for k in positions])
        for version in versions
    ]
    delivered = sorted(c for c, version in zip(changes, versions, strict=True) if version.delivered)
    if not delivered:
        return list(versions)
    median = delivered[(len(delivered) - 1) // 2]
    result = []
    for change, version in zip(changes, versions, strict=True):
        if change <= max_ratio * max_ratio * median:
            result.append(version)
            continue
        factor = max_ratio * math.sqrt(median / change)
        arrays = list(version.arrays)
        for position in positions:
            arrays[position] = _scale_change(
                tensors[position].dtype, version.arrays[position], start[position], factor
            )
        result.append(replace(version, arrays=arrays))
    return result


def _squared_change(slices: Iterable[tuple[str, Array, Array]]) -> float:
    """Return the squared norm of the change, given the (dtype, values, start) of each slice."""
    total = 0.0  # not sum(): its rounding depends on the Python version
    for dtype, array, start_values in slices:
        total += squared_distance(dtype, array, start_values)
    return total


def _scale_change(dtype: str, array: Array, start_values: Array, factor: float) -> Array:
    """Return the start plus ``factor`` times the change, rounded once to the dtype."""
    # Scaled before subtracting: the difference of two float64 values may overflow.
    return map_tiles(dtype, lambda x, x0: x * factor + (x0 - factor * x0), array, start_values)
