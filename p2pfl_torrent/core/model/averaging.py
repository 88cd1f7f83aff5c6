"""The weighted mean of a chunk, computed in one of two ways that give the same bits.

Values in mapped files are summed tile by tile over all updates, so that the sums stay in the
processor's cache. Values that must be decoded are added one update after another, so that memory
holds only one of them beside float64 sums of the chunk.
"""

from collections.abc import Iterable, Sequence
from functools import partial

import numpy as np
import numpy.typing as npt

from p2pfl_torrent.core.model.chunk_values import ChunkValues
from p2pfl_torrent.core.model.chunking import ChunkLayout, Layout
from p2pfl_torrent.core.model.integer_mean import (
    add_differences,
    add_mean_difference,
    average_integers,
)
from p2pfl_torrent.core.model.kernels import kernel
from p2pfl_torrent.core.model.tensors import (
    FLOAT_DTYPES,
    NUMPY_DTYPES,
    Array,
)
from p2pfl_torrent.core.model.tiles import (
    TILE,
    all_finite,
    as_floats,
    weighted_mean,
    weighted_mean_float64,
    write_rounded,
)

ALIGNMENT = 16  # bytes; slices of a chunk start at multiples of this, enough for every dtype

Vector = npt.NDArray[np.float64]


class Averager:
    """Computes the weighted means of chunks, with buffers that are reused for every chunk.

    Args:
        round, is_total: as in ``integer_offsets``.
    """

    def __init__(self, layout: Layout, round: int = 0, *, is_total: bool = False) -> None:
        self._offsets = partial(layout.integer_offsets, round=round, is_total=is_total)
        self._layout = layout
        self._means = layout.means
        self._merged = np.empty(0, np.uint8)
        size = min(TILE, layout.largest_chunk_bytes)
        self._accumulator = np.empty(size, np.float64)
        self._term = np.empty(size, np.float64)
        self._sums: Vector | None = None

    def slices(self, chunk: ChunkLayout) -> list[Array]:
        """Return uninitialised arrays for a chunk's merged slices. The next call reuses them."""
        needed = self._means.chunks[chunk.index].payload_bytes + ALIGNMENT * len(chunk.slices)
        if self._merged.size < needed:
            self._merged = np.empty(needed, np.uint8)
        arrays: list[Array] = []
        offset = 0
        for part in chunk.slices:
            shape = self._layout.slice_shape(part)
            dtype = NUMPY_DTYPES[self._means.spec.tensors[part.tensor].dtype]
            array: Array = np.ndarray(shape, dtype, buffer=self._merged.data, offset=offset)
            arrays.append(array)
            offset += -(-array.nbytes // ALIGNMENT) * ALIGNMENT
        return arrays

    def average(
        self,
        chunk: ChunkLayout,
        versions: Iterable[ChunkValues],
        merged: Sequence[Array],
        *,
        is_mapped: bool,
    ) -> bool | None:
        """Write the weighted mean to ``merged``.

        Args:
            is_mapped: whether memory can hold the values of all updates, because they are views of
                mapped files.

        Returns:
            Whether any values were delivered; None if some are NaN or infinite. If ``is_mapped`` is
            False, finite values can also give None, if their sum overflows float64.
        """
        if not is_mapped:
            return self._average_streaming(chunk, versions, merged)
        versions = list(versions)
        for position, (part, out) in enumerate(zip(chunk.slices, merged, strict=True)):
            parts = [(version.weight, version.arrays[position].reshape(-1)) for version in versions]
            tensor = self._layout.spec.tensors[part.tensor]
            buffers = self._accumulator, self._term
            if parts and tensor.takes_maximum:
                _write_maximum(parts, out.reshape(-1))
            elif parts and not tensor.is_float:
                average_integers(parts, out.reshape(-1), self._offsets(part))
            elif parts and not average_mapped(tensor.dtype, parts, out.reshape(-1), *buffers):
                return None
        return any(version.delivered for version in versions)

    def _average_streaming(
        self, chunk: ChunkLayout, versions: Iterable[ChunkValues], merged: Sequence[Array]
    ) -> bool | None:
        """Average while holding the values of only one update at a time."""
        sums = self._sums_for(merged)
        tensors = [self._layout.spec.tensors[part.tensor] for part in chunk.slices]
        count, total, delivered = 0, 0.0, False
        for version in versions:
            for tensor, values, out, acc in zip(tensors, version.arrays, merged, sums, strict=True):
                flat, target = values.reshape(-1), out.reshape(-1)
                if not count:
                    _copy(tensor.dtype, flat, target)  # a single update keeps its exact bits
                if tensor.is_float:
                    _add(tensor.dtype, version.weight, flat, acc, self._term, is_first=not count)
                elif not count:
                    acc.fill(0)
                elif tensor.takes_maximum:
                    np.maximum(target, flat, out=target)
                else:
                    add_differences(version.weight, flat, target, acc)
            total = total + version.weight if count else version.weight  # as in ``weighted_mean``
            count, delivered = count + 1, delivered or version.delivered
        if not count:
            return False
        for part, tensor, out, acc in zip(chunk.slices, tensors, merged, sums, strict=True):
            if tensor.is_float and not _divide(acc, total, out.reshape(-1), count == 1):
                return None
            if not (tensor.is_float or tensor.takes_maximum):
                add_mean_difference(acc, total, out.reshape(-1), self._offsets(part))
        return delivered

    def _sums_for(self, merged: Sequence[Array]) -> list[Vector]:
        """Return uninitialised arrays for a float64 sum of each value."""
        needed = sum(array.size for array in merged)
        if self._sums is None or self._sums.size < needed:
            self._sums = np.empty(needed, np.float64)
        sums, offset = [], 0
        for array in merged:
            sums.append(self._sums[offset : offset + array.size])
            offset += array.size
        return sums


def _add(
    dtype: str, weight: float, values: Array, acc: Vector, term: Vector, *, is_first: bool
) -> None:
    """Add the weighted values to the sums in ``acc``, or replace these if ``is_first``."""
    for begin in range(0, acc.size, TILE):
        sums = acc[begin : begin + TILE]
        scaled = sums if is_first else term[: sums.size]
        np.copyto(scaled, as_floats(dtype, values[begin : begin + TILE]))
        with np.errstate(over="ignore", invalid="ignore"):  # infinities of both signs
            np.multiply(scaled, weight, out=scaled)
            if not is_first:
                np.add(sums, scaled, out=sums)


def _copy(dtype: str, values: Array, out: Array) -> None:
    """Copy values to ``out``, which may have a wider dtype."""
    out[...] = values if out.dtype == values.dtype else as_floats(dtype, values)


def _write_maximum(parts: Sequence[tuple[float, Array]], out: Array) -> None:
    out[...] = parts[0][1]
    for _, values in parts[1:]:
        np.maximum(out, values, out=out)


def _divide(acc: Vector, total: float, out: Array, is_only: bool) -> bool:
    """Divide the sums by the total weight. Returns False if one is not finite."""
    for begin in range(0, acc.size, TILE):
        sums = acc[begin : begin + TILE]
        with np.errstate(over="ignore", invalid="ignore"):
            np.divide(sums, total, out=sums)
        if not np.isfinite(sums).all():
            return False
        if not is_only:
            write_rounded(out[begin : begin + TILE], sums)
    return True


def average_slice(dtype: str, parts: Sequence[tuple[float, Array]], out: Array) -> bool:
    """Write the weighted mean of 1-d arrays to ``out``. Booleans take the maximum.

    A single array is copied exactly, whatever its weight.

    Returns:
        False if a value is NaN or infinite; ``out`` is undefined then.
    """
    size = min(TILE, out.size)
    return average_mapped(dtype, parts, out, np.empty(size, np.float64), np.empty(size, np.float64))


@kernel
def average_mapped(
    dtype: str,
    parts: Sequence[tuple[float, Array]],
    out: Array,
    accumulator: npt.NDArray[np.float64],
    term: npt.NDArray[np.float64],
) -> bool:
    """Do the same as ``average_slice``, with buffers for the sum and one of its terms."""
    if dtype not in FLOAT_DTYPES:
        (_write_maximum if dtype == "BOOL" else average_integers)(parts, out)
        return True
    if len(parts) == 1:
        _copy(dtype, parts[0][1], out)
        return all_finite(dtype, parts[0][1])
    if dtype == "F64" and not all(all_finite(dtype, values) for _, values in parts):
        return False  # checked before summing: finite float64 values may overflow in their sum
    for begin in range(0, out.size, TILE):
        end = min(begin + TILE, out.size)
        acc, scratch = accumulator[: end - begin], term[: end - begin]
        tiles = [(weight, as_floats(dtype, values[begin:end])) for weight, values in parts]
        if dtype == "F64":
            weighted_mean_float64(tiles, acc, scratch)
        else:
            with np.errstate(invalid="ignore"):  # infinities of both signs
                weighted_mean(tiles, acc, scratch)
            # Finite values of smaller dtypes cannot overflow in float64 (see MAX_WEIGHT), and NaN
            # or infinity in one update stays in the sum: checking the sum checks all updates.
            if not np.isfinite(acc).all():
                return False
        write_rounded(out[begin:end], acc)
    return True
