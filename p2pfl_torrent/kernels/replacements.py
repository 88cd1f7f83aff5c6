"""Replaces each kernel by calls of compiled loops, and checks that the arrays fit them."""

import math
from collections.abc import Callable, Sequence
from itertools import pairwise
from typing import Any

import numpy as np

from p2pfl_torrent.core.model import (
    averaging,
    importance,
    layered_files,
    layered_mean,
    rounding_errors,
    server_optimizers,
    tensors,
    tiles,
)
from p2pfl_torrent.core.model.codecs import layer_passes
from p2pfl_torrent.core.model.codecs.codec import SliceFormat, Wide, largest_finite, narrow, widen
from p2pfl_torrent.core.model.codecs.layer_passes import (
    BIN_SHIFT,
    LOOKED_UP,
    RARE,
    SAMPLE,
    SMALLEST,
    Bytes,
    Layer,
)
from p2pfl_torrent.core.model.codecs.layered_codec import Vector
from p2pfl_torrent.core.model.kernels import Replacements, Unsupported
from p2pfl_torrent.core.model.layered_mean import Sums
from p2pfl_torrent.core.model.server_optimizers import LARGEST, ServerOptimizer
from p2pfl_torrent.core.model.tensors import DTYPE_NAMES, HALF_DTYPES, NUMPY_DTYPES, Array
from p2pfl_torrent.core.model.thresholds import Thresholds, round_by_thresholds
from p2pfl_torrent.core.round.arithmetic_check import wrong_parts
from p2pfl_torrent.core.routes.reduce import check_sums
from p2pfl_torrent.kernels.machine_code import Loops, address_of, link

TILE = 2048  # values at a time, which stay in the processor's fastest cache
CACHE_LINE = 64  # bytes
MAX_HALVINGS = 64  # of any size
_STORED_AS = {"F32": "f4", "BF16": "u2", "F16": "i2"}

_Parts = Sequence[tuple[float, Array]]  # weights and vectors


def checked_replacements(code: bytes) -> Replacements:
    """Return a replacement for every kernel, given the compiler's output.

    Raises:
        ArithmeticError: they fail the check of bits that a peer makes at its start.
    """
    compiled = _Compiled(link(code))
    replacements: Replacements = {
        tensors.widen_halves: compiled.widen_halves,
        tensors.narrow_floats: compiled.narrow_floats,
        rounding_errors.round_with_error: compiled.round_with_error,
        round_by_thresholds: compiled.round_by_thresholds,
        check_sums.sum_columns: compiled.sum_columns,
        importance.sum_squared_changes: compiled.sum_squared_changes,
        tiles.all_finite: compiled.all_finite,
        averaging.average_mapped: compiled.average_mapped,
        layered_files.finite_change: compiled.finite_change,
        layered_files.add_change: compiled.add_change,
        layered_mean.add_weighted: compiled.add_weighted,
        layered_mean.add_mean: compiled.add_mean,
        layered_mean.add_mean_of: compiled.add_mean_of,
        server_optimizers.step_slice: compiled.step_slice,
        layer_passes.measure_sizes: compiled.measure_sizes,
        layer_passes.divide_into: compiled.divide_into,
        layer_passes.slice_dots: compiled.slice_dots,
        layer_passes.coded_dots: compiled.coded_dots,
        layer_passes.pick_largest: compiled.pick_largest,
        layer_passes.best_magnitude: compiled.best_magnitude,
        layer_passes.subtract_picks: compiled.subtract_picks,
        layer_passes.sum_layers: compiled.sum_layers,
    }
    if wrong := wrong_parts(replacements):
        raise ArithmeticError(f"wrong bits in {', '.join(wrong)}")
    return replacements


def _require(condition: object) -> None:
    if not condition:
        raise Unsupported


def _aligned(size: int, dtype: str) -> Any:
    """Return an empty vector that begins at a cache line, so that no store is split in two."""
    itemsize = np.dtype(dtype).itemsize
    room = np.empty(size + CACHE_LINE // itemsize, dtype)
    return room[-room.ctypes.data % CACHE_LINE // itemsize :][:size]


def _with_size(*arrays: Array) -> tuple[Array | int, ...]:
    """Return the arrays and then their size; Unsupported if they are empty or differ in size."""
    size = arrays[0].size
    _require(size and all(array.size == size for array in arrays))
    return *arrays, size


def _table_of(parts: _Parts, size: int, dtype: str = "F32") -> tuple[Array, Array, int]:
    """Return the addresses, weights and number of vectors that must have this size and dtype."""
    _require(all(values.size == size for _, values in parts))
    vectors = np.array([address_of(values, NUMPY_DTYPES[dtype]) for _, values in parts], np.uintp)
    return vectors, np.array([weight for weight, _ in parts], np.float64), len(parts)


def _bits_of(dtype: str, halves: Array) -> Array:
    """Return a view of the bits; Unsupported unless the array has this dtype of half precision."""
    _require(dtype in HALF_DTYPES and halves.dtype == NUMPY_DTYPES[dtype])
    return halves.view(np.uint16)


def _values_of(dtype: str, array: Array) -> Array:
    """Return a view for an argument of the type ``Values``; Unsupported for another dtype."""
    _require(dtype in _STORED_AS and array.dtype == NUMPY_DTYPES[dtype])
    return array.view(_STORED_AS[dtype])


class _Compiled:
    """Each method does what the kernel of its name does."""

    def __init__(self, loops: Loops) -> None:
        self._loops = loops

    def _loop_for(self, dtype: str, name: str) -> Callable[..., Any]:
        _require(dtype in _STORED_AS)
        return self._loops[f"{name}:{dtype}"]

    def widen_halves(self, dtype: str, values: Array) -> Array:
        _require(dtype == "BF16" or self.all_finite(dtype, values))
        out = np.empty(values.shape, np.float32)
        self._loops["widen_halves"](*_with_size(_bits_of(dtype, values), out), dtype == "BF16")
        return out

    def narrow_floats(self, dtype: str, values: Array) -> Array:
        out = np.empty(values.shape, NUMPY_DTYPES[dtype])
        arrays = _with_size(values, _bits_of(dtype, out))
        _require(self._loops["narrow_floats"](*arrays, dtype == "BF16"))
        return out

    def round_with_error(self, dtype: str, result: Array, error: Array) -> tuple[Array, Array]:
        weights = np.empty(result.shape, NUMPY_DTYPES[dtype])
        lost = np.empty(result.shape, np.float32)
        arrays = _with_size(result, error, _bits_of(dtype, weights), lost)
        _require(self._loops["round_with_error"](*arrays, dtype == "BF16", largest_finite(dtype)))
        return weights, lost

    def round_by_thresholds(self, dtype: str, values: Array, thresholds: Thresholds) -> Array:
        return self._round("round_by_thresholds", dtype, thresholds, values)

    def _round(self, loop: str, dtype: str, thresholds: Thresholds, *inputs: Array) -> Array:
        out = np.empty(inputs[0].shape, NUMPY_DTYPES[dtype])
        arrays = *_with_size(*inputs, _bits_of(dtype, out)), *_with_size(thresholds.table)
        settings = thresholds.offset, dtype == "BF16", largest_finite(dtype)
        _require(self._loops[loop](*arrays, *settings))
        return out

    def sum_columns(self, rows: Array, factors: Sums) -> Sums:
        _require(rows.shape[1:] == (256,) and factors.shape == (len(rows), 4) and not len(rows) % 4)
        dtype = DTYPE_NAMES[rows.dtype]
        sums = np.zeros((5, 256))
        self._loop_for(dtype, "sum_columns")(_values_of(dtype, rows), factors, sums, len(rows))
        return sums

    def all_finite(self, dtype: str, array: Array) -> bool:
        if dtype in HALF_DTYPES:
            bits = _bits_of(dtype, array)
            return bool(self._loops["halves_finite"](bits, bits.size, dtype == "BF16"))
        return bool(self._loops["all_finite"](array, array.size))

    def average_mapped(self, dtype: str, parts: _Parts, out: Array, *buffers: Sums) -> bool:
        _require(len(parts) > 1 and out.dtype == np.float32)
        arguments = *_table_of(parts, out.size, dtype), out, out.size, _aligned(TILE, "f8"), TILE
        return bool(self._loop_for(dtype, "weighted_mean")(*arguments))

    def finite_change(self, form: SliceFormat, values: Array, base: Array) -> Wide | None:
        if values.dtype == base.dtype:
            loop = self._loop_for(form.dtype, "finite_change")
            values = _values_of(form.dtype, values)
        else:
            loop = self._loop_for(form.dtype, "finite_change_of_mean")
        out: Wide = _aligned(values.size, "f4")
        return out if loop(*_with_size(values, _values_of(form.dtype, base), out)) else None

    def sum_squared_changes(self, dtype: str, values: Array, before: Array) -> Wide:
        arrays = _with_size(_values_of(dtype, values), _values_of(dtype, before))
        sums = np.zeros(importance.COLUMNS, np.float32)
        self._loop_for(dtype, "sum_squared_changes")(*arrays, sums, sums.size)
        _require(np.isfinite(sums).all())
        return sums

    def add_change(
        self, form: SliceFormat, values: Array, change: Wide, thresholds: Thresholds | None = None
    ) -> Array:
        _require(change.dtype == np.float32)
        if thresholds is not None:
            halves = _bits_of(form.dtype, values).reshape(form.shape)
            return self._round("add_and_round", form.dtype, thresholds, halves, change)
        out = np.empty(form.shape, np.float32)
        arguments = _with_size(widen(form.dtype, values), change, out)
        _require(self._loops["add_change"](*arguments, largest_finite(form.dtype)))
        return np.asarray(narrow(form.dtype, out))

    def add_weighted(self, change: Wide, weight: float, changes: Sums, weights: Sums) -> None:
        self._loops["add_weighted"](*_with_size(change, changes, weights), weight)

    def add_mean(
        self, form: SliceFormat, start: Array, sums: Sums, weights: Sums, total: float, out: Array
    ) -> None:
        _require(out.dtype == np.float32)
        _require(
            self._loops["add_mean"](
                *_with_size(widen(form.dtype, start), sums, weights, out), total
            )
        )

    def add_mean_of(
        self, form: SliceFormat, start: Array, parts: _Parts, total: float, out: Array
    ) -> None:
        arguments = (
            *_table_of(parts, out.size),
            *_with_size(_values_of(form.dtype, start), out),
            total,
        )
        _require(
            self._loop_for(form.dtype, "add_mean_of")(
                *arguments, *_aligned(TILE, "f8").reshape(2, -1), TILE // 2
            )
        )

    def step_slice(
        self,
        optimizer: ServerOptimizer,
        dtype: str,
        start: Array,
        mean: Array,
        moments: Sequence[Array],
        out: Array,
    ) -> Sequence[Array]:
        _require(not optimizer.is_adaptive and not np.may_share_memory(mean, out))
        if dtype == "BF16":  # it has the range of float32
            start = widen(dtype, start)
        momentum = np.empty(start.shape, np.float32)
        arrays = _with_size(start, mean, moments[0], momentum, out)
        settings = optimizer.learning_rate, optimizer.beta1, math.sqrt(LARGEST)
        _require(self._loops["nesterov_step"](*arrays, *settings))
        return [momentum, *moments[1:]]

    def measure_sizes(self, change: Vector, *buffers: Vector) -> tuple[float, float, float]:
        sizes, squares = (buffer[: change.size] for buffer in buffers)
        largest = self._loops["measure_sizes"](*_with_size(change, sizes, squares))
        return largest, float(squares[0]), float(sizes[0])

    def divide_into(self, change: Vector, scale: np.float32, first: Vector, second: Vector) -> None:
        self._loops["divide_into"](*_with_size(change, first, second), scale)

    def slice_dots(
        self, first: Vector, second: Vector, starts: Sequence[int], buffer: Vector
    ) -> Vector:
        stacks = np.empty(MAX_HALVINGS, np.int64), np.empty(MAX_HALVINGS, np.float32)
        dots = [
            self._loops["pairwise_dot"](*_with_size(first[begin:end], second[begin:end]), *stacks)
            for begin, end in pairwise([*starts, first.size])
        ]
        return np.array(dots, np.float32)

    def coded_dots(self, change: Vector, rest: Vector, buffer: Vector) -> tuple[float, ...]:
        half = (change.size + 1) // 2
        sums = buffer if buffer.size >= 3 * half else np.empty(3 * half, np.float32)
        self._loops["coded_dots"](*_with_size(change, rest), sums)
        return tuple(sums[: 3 * half : half].tolist())

    def pick_largest(self, matrix: Vector, buffer: Vector) -> tuple[Vector, Bytes]:
        rows, columns = matrix.shape
        _require(rows % 4 == 3)
        largest = _aligned(columns, "i4")
        picks = np.empty(columns, np.uint8)
        tile = TILE // 2
        self._loops["pick_largest"](
            matrix, rows, columns, largest, picks, _aligned(tile, "i4"), tile
        )
        return largest.view(np.float32), picks

    def best_magnitude(self, largest: Vector) -> np.float32:
        counts, stride = np.zeros(1 << (31 - BIN_SHIFT), np.int64), largest.size // SAMPLE | 1
        words = np.zeros(-(-largest.size // 8), np.uint64)
        buffers = counts, words.view(np.uint8), words
        arguments = *_with_size(largest.view(np.int32)), *buffers, BIN_SHIFT, stride, RARE
        return np.float32(max(SMALLEST, self._loops["best_magnitude"](*arguments)))

    def subtract_picks(
        self, matrix: Vector, largest: Vector, picks: Bytes, magnitude: np.float32
    ) -> Bytes:
        rows, columns = matrix.shape
        kept = np.zeros(-(-columns // 8), np.uint64)
        by_column = _with_size(largest, picks, kept.view(np.uint8)[:columns])
        self._loops["subtract_picks"](matrix, rows, *by_column, magnitude)
        planes = np.empty((rows.bit_length() + 1, kept.size), np.uint8)
        self._loops["pack_planes"](kept, planes, *planes.shape)
        return planes

    def sum_layers(
        self, layers: Sequence[Layer], sizes: Sequence[int], scales: Vector
    ) -> list[Vector] | None:
        _require(layers and scales.size == len(sizes))
        firsts = np.cumsum([0, *(layer.planes.shape[1] for layer in layers)], dtype=np.int64)
        picks = np.zeros(firsts[-1], np.uint64)
        for layer, first in zip(layers, firsts, strict=False):
            _require(0 < layer.columns <= 8 * layer.planes.shape[1])
            self._loops["unpack_planes"](picks[first:], layer.planes, *layer.planes.shape)
        columns = np.array([layer.columns for layer in layers], np.int64)
        magnitudes = np.array([layer.magnitude for layer in layers], np.float32)
        out = _aligned(sum(sizes), "f4")
        by_layer = picks.view(np.uint8), 8 * firsts, columns, magnitudes, len(layers)
        by_slice = out, np.cumsum(sizes, dtype=np.int64), scales, len(sizes)
        looked_up = layers[:LOOKED_UP]
        table = layer_passes.possible_sums(looked_up), len(looked_up)
        self._loops["sum_layers"](*by_layer, *table, *by_slice, _aligned(2 * TILE, "u1"), TILE)
        slices = layer_passes.split(out, sizes)
        return slices if layer_passes.are_sums_finite(layers, scales, slices) else None
