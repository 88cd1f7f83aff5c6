"""Weighted means of tiles: parts of arrays that are small enough for the processor's cache.

Element-wise float64 arithmetic in a fixed order gives every peer the same bits.
"""

import math
from collections.abc import Callable, Sequence

import numpy as np
import numpy.typing as npt

from p2pfl_torrent.core.model.kernels import kernel
from p2pfl_torrent.core.model.tensors import (
    NUMPY_DTYPES,
    Array,
    ModelSpec,
    TensorSpec,
    float64_to_bfloat16,
    widen_halves,
)

TILE = 1 << 18  # elements; two float64 buffers of this size (4 MiB) stay in the L2 cache

Tiles = Sequence[tuple[float, npt.NDArray[np.floating]]]


def weighted_mean(
    tiles: Tiles, acc: npt.NDArray[np.float64], term: npt.NDArray[np.float64]
) -> None:
    """Write sum(w x) / sum(w) to ``acc``, always adding in this order."""
    # Widening first and multiplying in place is 1.6 times faster than numpy's single call for both.
    total, values = tiles[0]
    np.copyto(acc, values)
    np.multiply(acc, total, out=acc)  # starting from 0 instead would turn -0.0 into 0.0
    for weight, values in tiles[1:]:
        np.copyto(term, values)
        np.multiply(term, weight, out=term)
        np.add(acc, term, out=acc)
        total += weight
    np.divide(acc, total, out=acc)


def weighted_mean_float64(
    tiles: Tiles, acc: npt.NDArray[np.float64], term: npt.NDArray[np.float64]
) -> None:
    """Do the same as ``weighted_mean``, even if values times weights overflow float64."""
    with np.errstate(over="ignore", invalid="ignore"):
        weighted_mean(tiles, acc, term)
    overflowed = ~np.isfinite(acc)
    if not overflowed.any():
        return
    # Scaling the weights by a power of two, so that their sum is at most 1, changes no digit.
    shift = -math.frexp(math.fsum(weight for weight, _ in tiles))[1]
    limit = np.finfo(np.float64).max
    scaled = np.empty_like(acc)
    with np.errstate(over="ignore"):
        weighted_mean(
            [(math.ldexp(weight, shift), values) for weight, values in tiles], scaled, term
        )
    np.clip(scaled, -limit, limit, out=scaled)  # dividing may round up to infinity
    # Replace only what overflowed, so that a value never depends on others in its tile.
    np.copyto(acc, scaled, where=overflowed)


def sum_in_place(values: npt.NDArray[np.floating]) -> float:
    """Return the sum. Overwrites the values: adds the second half to the first, repeatedly."""
    size = values.size
    while size > 1:
        half = (size + 1) // 2
        values[: size - half] += values[half:size]
        size = half
    return float(values[0]) if size else 0.0


def as_floats(dtype: str, values: Array) -> npt.NDArray[np.floating]:
    """Return the values of a float array: bfloat16 as float32, others as they are."""
    if dtype == "BF16":
        return widen_halves(dtype, values)
    return values  # type: ignore[return-value]  # a float dtype by the spec


@kernel
def all_finite(dtype: str, array: Array) -> bool:
    """Whether a float array contains neither NaN nor infinity."""
    flat = array.reshape(-1)
    return all(
        np.isfinite(as_floats(dtype, flat[begin : begin + TILE])).all()
        for begin in range(0, flat.size, TILE)
    )


def widened(values: Array) -> npt.NDArray[np.float64]:
    """Return a float64 copy of an array of any exchanged dtype."""
    is_bfloat16 = values.dtype == NUMPY_DTYPES["BF16"]
    return np.array(as_floats("BF16", values) if is_bfloat16 else values, np.float64)


def change_spec(spec: ModelSpec) -> ModelSpec:
    """Return the tensors that can store a change of each parameter: float32, or float64."""
    trained = filter(spec.is_trained, spec.tensors)
    return ModelSpec(
        tuple(TensorSpec(t.name, "F64" if t.dtype == "F64" else "F32", t.shape) for t in trained)
    )


def float64_change(values: Array, before: Array) -> npt.NDArray[np.float64]:
    """Return ``values - before`` in float64, with 0 where that is not finite, as in a mask."""
    change = widened(values)
    with np.errstate(over="ignore", invalid="ignore"):
        change -= widened(before)
    change[~np.isfinite(change)] = 0.0
    return change


def is_mean_of(values: Array, mean: Array) -> bool:
    """Whether ``mean`` is what averaging copies of ``values`` gives, perhaps in a wider dtype."""
    tolerance = 2.0**-45 if values.dtype == np.float64 else 0.0  # only float64 sums are rounded
    flat, means = values.reshape(-1), mean.reshape(-1)
    if values.dtype == mean.dtype == np.float32 and np.less(flat[:64], means[:64]).any():
        return False  # as for nearly all trained values, and much faster than the rest
    return all(
        np.allclose(widened(means[tile]), widened(flat[tile]), tolerance, 0.0, equal_nan=True)
        for tile in (slice(0, 64), *(slice(k, k + TILE) for k in range(0, flat.size, TILE)))
    )


def write_rounded(out: Array, values: npt.NDArray[np.float64]) -> None:
    """Write float64 values to an array of any float dtype, rounding each once."""
    out[...] = _bfloat16_bits(values) if out.dtype == NUMPY_DTYPES["BF16"] else values


def _bfloat16_bits(values: npt.NDArray[np.float64]) -> Array:
    """Return the same values as ``float64_to_bfloat16``, several times faster.

    Rounding to float32 first is wrong only where that lands on a tie, or for NaN.
    """
    flat = values.reshape(-1)
    with np.errstate(over="ignore"):
        nearest = flat.astype(np.float32)
    if not flat.size or np.isnan(nearest.max()):
        return float64_to_bfloat16(values)
    bits = nearest.view(np.uint32)
    lower = bits.astype(np.uint16)
    ties = np.flatnonzero(lower == 0x8000)
    doubtful = ties[nearest[ties] != flat[ties]]  # means often are exact ties
    bits >>= 16
    upper = bits.astype(np.uint16)
    lower |= upper & 1  # ties go to the even neighbour
    upper += lower > 0x8000
    upper[doubtful] = float64_to_bfloat16(flat[doubtful])
    return upper.reshape(values.shape)


def map_tiles(
    dtype: str, function: Callable[..., npt.NDArray[np.float64]], *arrays: Array
) -> Array:
    """Return an element-wise function of arrays of one dtype, computed in float64 tile by tile.

    The result has the same dtype. Values that are too large for it become infinite.
    """
    out: Array = np.empty(arrays[0].shape, NUMPY_DTYPES[dtype])
    flat, *inputs = (array.reshape(-1) for array in (out, *arrays))
    for begin in range(0, flat.size, TILE):
        tile = slice(begin, begin + TILE)
        with np.errstate(over="ignore", invalid="ignore"):
            values = (as_floats(dtype, array[tile]).astype(np.float64) for array in inputs)
            write_rounded(flat[tile], function(*values))
    return out
