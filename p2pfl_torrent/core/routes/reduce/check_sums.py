"""Checks a weighted mean without the values that it was computed from.

The checker draws random factors after the average was signed. Each owner multiplies its own values
by them, and sends the sums. Their weighted mean must be the same sum of the average, up to
rounding. This is Freivalds' check of a matrix product (1977).

Values are read as rows of ``COLUMNS``, and each factor is the product of one for its row and one
for its column. So few random numbers are needed, and all sums are one matrix product.
"""

import math
from collections.abc import Collection, Sequence

import numpy as np
import numpy.typing as npt
from blake3 import blake3

from p2pfl_torrent.core.model.chunking import Layout
from p2pfl_torrent.core.model.kernels import kernel
from p2pfl_torrent.core.model.tensors import DTYPE_NAMES, FLOAT_DTYPES, Array, array_bytes
from p2pfl_torrent.core.model.tiles import widened

NUM_SUMS = 4  # of each slice, with independent factors
SLICE_BYTES = 8 * NUM_SUMS  # as float64; a hash has the same size
COLUMNS = 256
BLOCK = 4  # rows that the compiled kernel adds at once
TILE = 128  # rows at a time; for more, BLAS wakes threads that then spin
ROUNDING = {"BF16": 2.0**-8, "F16": 2.0**-11, "F32": 2.0**-24, "F64": 2.0**-40}
"""The largest relative error of a value in an average. For float64, that of the sums is larger.

A sum may be wrong by this times the slice's Euclidean norm, which is about seven standard
deviations of its error. A false alarm only makes the checker compute the average itself.
"""
INTEGER_ROUNDING = 0.75  # for each square root of a slice's size; four deviations at least
SHORT_HASH = 8  # bytes, in place of the last sum of a slice of integers
SMALLEST = {"F16": 2.0**-14}  # below it, the error of a value is no longer relative

Matrix = npt.NDArray[np.float64]


class RandomSums:
    """Computes sums of chunks with the factors that a seed gives."""

    def __init__(self, layout: Layout, seed: bytes) -> None:
        most_values = layout.largest_chunk_bytes // 2
        count = COLUMNS + most_values // COLUMNS + BLOCK
        random = np.frombuffer(blake3(seed).digest(length=2 * NUM_SUMS * count), "<i2")
        factors = (random.reshape(count, NUM_SUMS) + 0.5) / 2**15  # from -1 to 1, and never 0
        self._of_columns = factors[:COLUMNS]
        self._of_rows = factors[COLUMNS:]

    def of_chunk(self, slices: Sequence[Array]) -> bytes:
        """Return the sums of each slice, or its hash if it has booleans, NaN or infinity."""
        return b"".join(map(self._of_slice, slices))

    def _of_slice(self, values: Array) -> bytes:
        sums, _ = self._sums(values)
        if sums is None:
            return _hash(values)
        data = sums.astype("<f8").tobytes()
        if DTYPE_NAMES[values.dtype] in FLOAT_DTYPES:
            return data
        return data[:-SHORT_HASH] + _hash(values)[:SHORT_HASH]

    def is_mean(
        self,
        average: Sequence[Array],
        owners: Sequence[tuple[float, bytes]],
        by_thresholds: Collection[int] = (),
    ) -> bool:
        """Whether a chunk's slices are the weighted mean of the owners' values.

        A slice of booleans must be that of one of the owners. A slice with infinities, such as a
        mask, must be that of all. So must a slice of integers that is equal at all owners.

        Args:
            owners: the weight of each, and what ``of_chunk`` returned there.
            by_thresholds: the positions of the slices that were rounded by thresholds. Their values
                may be wrong by a whole step, instead of half of one.
        """
        if not owners or any(len(sums) != SLICE_BYTES * len(average) for _, sums in owners):
            return False
        shares = np.array([weight for weight, _ in owners])
        shares /= shares.sum()
        for index, values in enumerate(average):
            dtype = DTYPE_NAMES[values.dtype]
            theirs = [sums[SLICE_BYTES * index : SLICE_BYTES * (index + 1)] for _, sums in owners]
            ours, squares = self._sums(values)
            if ours is None:
                agree = all if dtype in FLOAT_DTYPES else any
                if not agree(sums == _hash(values) for sums in theirs):
                    return False
                continue
            is_integer = dtype not in FLOAT_DTYPES
            hashes = {sums[-SHORT_HASH:] for sums in theirs}
            if is_integer and len(hashes) == 1:
                if hashes != {_hash(values)[:SHORT_HASH]}:
                    return False
                continue
            with np.errstate(over="ignore", invalid="ignore"):
                mean = shares @ np.frombuffer(b"".join(theirs), "<f8").reshape(-1, NUM_SUMS)
                errors = np.abs(mean - ours)[: NUM_SUMS - is_integer]
                tolerance = _tolerance(dtype, values.size, squares)
                tolerance *= 2 if index in by_thresholds else 1
                if not (math.isfinite(tolerance) and (errors <= tolerance).all()):
                    return False
        return True

    def _sums(self, values: Array) -> tuple[Matrix | None, float]:
        """Return the sums of one slice, and the sum of its squares.

        The former are None if they are not finite, or if the values are booleans.
        """
        if DTYPE_NAMES[values.dtype] == "BOOL":
            return None, 0.0
        flat = values.reshape(-1)
        rest = flat.size % (BLOCK * COLUMNS)
        rows = flat[: flat.size - rest].reshape(-1, COLUMNS)
        last = np.zeros((BLOCK, COLUMNS), values.dtype)
        last.reshape(-1)[:rest] = flat[rows.size :]
        with np.errstate(over="ignore", invalid="ignore"):
            columns = sum_columns(rows, self._of_rows[: len(rows)])
            columns += sum_columns(last, self._of_rows[len(rows) :][:BLOCK])
            sums = np.einsum("ji,ij->j", columns[:NUM_SUMS], self._of_columns)
            return sums if np.isfinite(sums).all() else None, float(columns[NUM_SUMS].sum())


@kernel
def sum_columns(rows: Array, factors: Matrix) -> Matrix:
    """Return ``factors.T @ rows`` in float64, and below it the sum of each column's squares.

    The terms may be added in any order, since these sums are only compared within a tolerance.
    """
    sums = np.zeros((NUM_SUMS + 1, rows.shape[1]))
    for begin in range(0, len(rows), TILE):
        tile = widened(rows[begin : begin + TILE])
        sums[:NUM_SUMS] += factors[begin : begin + TILE].T @ tile
        sums[NUM_SUMS] += np.einsum("ij,ij->j", tile, tile)
    return sums


def _tolerance(dtype: str, size: int, squares: float) -> float:
    """Return by how much rounding may change a sum of a slice with this sum of squares."""
    if dtype not in FLOAT_DTYPES:
        return INTEGER_ROUNDING * math.sqrt(size) + ROUNDING["F64"] * math.sqrt(squares)
    return ROUNDING[dtype] * math.sqrt(squares + size * SMALLEST.get(dtype, 0.0) ** 2)


def _hash(values: Array) -> bytes:
    return blake3(array_bytes(values)).digest()
