"""Compiled kernels return the bits of the NumPy code, for any values, sizes and dtypes."""

import numpy as np
import pytest

from p2pfl_torrent.core.errors import RemoteProtocolError
from p2pfl_torrent.core.model.averaging import average_slice
from p2pfl_torrent.core.model.codecs import layer_passes
from p2pfl_torrent.core.model.codecs.codec import narrow, widen
from p2pfl_torrent.core.model.codecs.progressive import Progressive
from p2pfl_torrent.core.model.compression import Compression, slice_format
from p2pfl_torrent.core.model.importance import squared_sum
from p2pfl_torrent.core.model.kernels import using
from p2pfl_torrent.core.model.layered_files import add_change, find_change
from p2pfl_torrent.core.model.layered_mean import add_mean, add_mean_of, add_weighted
from p2pfl_torrent.core.model.rounding_errors import round_with_error
from p2pfl_torrent.core.model.server_optimizers import ServerOptimizer, step_slice
from p2pfl_torrent.core.model.tensors import NUMPY_DTYPES
from p2pfl_torrent.core.model.thresholds import make_thresholds, round_by_thresholds
from p2pfl_torrent.core.model.tiles import all_finite
from p2pfl_torrent.core.round.arithmetic_check import DTYPES, wrong_parts
from p2pfl_torrent.core.routes.reduce.check_sums import sum_columns

CODEC = Progressive()
FINITE = {
    "heavy tails": lambda rng, size: rng.standard_t(2, size),
    "ties": lambda rng, size: rng.choice([-1.0, -0.0, 0.0, 1.0], size),
    "zeros": lambda rng, size: rng.choice([-0.0, 0.0], size),
    "sparse": lambda rng, size: rng.normal(size=size) * (rng.random(size) < 0.01),
    "subnormal": lambda rng, size: rng.normal(size=size) * 1e-42,
    "huge": lambda rng, size: rng.uniform(-3.4e38, 3.4e38, size),
    "all magnitudes": lambda rng, size: rng.normal(size=size) * 10 ** rng.uniform(-44, 37, size),
}
KINDS = {**FINITE, "masks": lambda rng, size: rng.choice([1.0, -np.inf, np.inf, np.nan], size)}


def assert_same_bits(compiled, compute) -> None:
    results = []
    for replacements in ({}, compiled):
        with using(replacements):
            results.append(
                [np.asarray(each).tobytes() for each in compute(np.random.default_rng(0))]
            )
    assert results[0] == results[1]


def decoded(data, sizes):
    try:
        return [each for prefix in CODEC.decode(memoryview(data), sizes) for each in prefix]
    except RemoteProtocolError as error:
        return [error.reason]


@pytest.mark.parametrize("kind", FINITE)
@pytest.mark.parametrize("sizes", [[], [1], [2, 7, 8, 9], [127, 129, 2048], [70_001, 1, 4097]])
def test_layers(compiled, kind, sizes) -> None:
    def compute(rng):
        changes = [FINITE[kind](rng, size).astype(np.float32) for size in sizes]
        for layers in (CODEC.encode(changes, 12, 2), CODEC.encode_average(changes, 7)):
            yield from layers
            for depth in (1, 5, 6, len(layers)):
                yield from decoded(b"".join(layers[:depth]), sizes)

    assert_same_bits(compiled, compute)


def test_damaged_layers(compiled) -> None:
    def compute(rng):
        sizes = [300, 5]
        valid = b"".join(CODEC.encode([rng.normal(size=n).astype(np.float32) for n in sizes], 7))
        for _ in range(200):
            data = np.frombuffer(valid, np.uint8).copy()
            data[rng.integers(4, data.size, 10)] = rng.integers(0, 256, 10)
            yield from decoded(data.tobytes(), sizes)

    assert_same_bits(compiled, compute)


def test_sums_keep_their_order(compiled) -> None:
    """Files hold these sums rounded, which would hide most differences."""

    def compute(rng):
        for size in (*range(2, 300), 4099, 100_003):
            first, second, *buffers = rng.normal(size=(4, size)).astype(np.float32)
            yield layer_passes.slice_dots(first, second, [0, 1 + size // 7], buffers[0])
            yield layer_passes.measure_sizes(first, *buffers)
            yield layer_passes.coded_dots(first, second, buffers[0])

    assert_same_bits(compiled, compute)


def unaligned(array):
    """Return the values as in a mapped file: read-only, and at an odd address."""
    return np.ndarray(array.shape, array.dtype, b"\0" + array.tobytes(), 1)


def strided(array):
    return np.stack([array, array], axis=-1)[..., 0]


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("dtype", DTYPES)
def test_changes_and_means(compiled, kind, dtype) -> None:
    def compute(rng):
        for shape, stored in (((), np.asarray), ((3, 11_001), unaligned), ((77,), strided)):
            form, size = slice_format(Compression(), dtype, shape), int(np.prod(shape))
            start, *updates = (
                stored(narrow(dtype, KINDS[kind](rng, size)).reshape(shape)) for _ in range(4)
            )
            parts = [(rng.uniform(0.1, 1e6), update.reshape(-1)) for update in updates]
            out, sums = np.empty(shape, start.dtype), np.zeros((2, size))
            yield all_finite(dtype, start)
            yield average_slice(dtype, parts, out.reshape(-1)) and out
            for weight, update in parts:
                yield (change := find_change(form, update, start))
                yield add_change(form, start, change)
                yield squared_sum(dtype, update, start)
                add_weighted(change, weight, *sums)
            add_mean(form, start, *sums, 1e6, out)
            yield (streamed := out.tobytes())
            held = [(weight, find_change(form, update, start)) for weight, update in parts]
            add_mean_of(form, start, held, 1e6, out)
            assert out.tobytes() == streamed

    assert_same_bits(compiled, compute)


def test_the_mean_of_more_changes_than_the_table_of_weights_has(compiled) -> None:
    def compute(rng):
        start, *changes = FINITE["ties"](rng, (12, 500)).astype(np.float32)
        parts = [(rng.uniform(0.1, 1e6), change) for change in changes]
        out = np.empty_like(start)
        add_mean_of(slice_format(Compression(), "F32", start.shape), start, parts, 1e6, out)
        yield out

    assert_same_bits(compiled, compute)


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("dtype", DTYPES)
def test_the_step_of_nesterov(compiled, kind, dtype) -> None:
    optimizer = ServerOptimizer("nesterov", 0.7, 0.9, 0.99, 1e-3)

    def compute(rng):
        for shape, stored in (((), np.asarray), ((3, 1001), unaligned), ((77,), strided)):
            start, mean, momentum = (
                stored(narrow(each, KINDS[kind](rng, int(np.prod(shape)))).reshape(shape))
                for each in (dtype, dtype, "F64" if dtype == "F64" else "F32")
            )
            out = np.empty(shape, start.dtype)
            with np.errstate(invalid="ignore"):
                yield from step_slice(optimizer, dtype, start, mean, [momentum], out)
            yield out

    assert_same_bits(compiled, compute)


@pytest.mark.parametrize("dtype", ["BF16", "F16"])
def test_every_value_of_16_bits_and_every_tie_between_two(compiled, dtype) -> None:
    halves = np.arange(1 << 16, dtype=np.uint16).view(NUMPY_DTYPES[dtype])
    ties = np.arange(1 << 20, dtype=np.uint32) << 12
    floats = np.concatenate([ties - 1, ties, ties + 1]).view(np.float32)

    def compute(rng):
        with np.errstate(invalid="ignore"):
            yield (wide := widen(dtype, halves))
            yield widen(dtype, halves[np.isfinite(wide)])
            yield [all_finite(dtype, row) for row in halves.reshape(-1, 128)]
            yield narrow(dtype, floats)
            yield narrow(dtype, floats[~np.isnan(floats)])
            fitting = floats[np.abs(floats) <= wide[np.isfinite(wide)].max()]
            yield round_by_thresholds(dtype, fitting, make_thresholds(0, 1, "w", 9))

    assert_same_bits(compiled, compute)


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("dtype", ["BF16", "F16"])
def test_wide_means_and_their_rounding_errors(compiled, kind, dtype) -> None:
    def compute(rng):
        for shape, stored in (((), np.asarray), ((3, 44_001), unaligned), ((77,), strided)):
            size = int(np.prod(shape))
            result, error = (
                stored(narrow("F32", KINDS[kind](rng, size)).reshape(shape)) for _ in range(2)
            )
            with np.errstate(over="ignore", invalid="ignore"):
                yield from round_with_error(dtype, result, error)
            updates = [stored(narrow(dtype, each.reshape(-1))) for each in (result, error)]
            parts = [(rng.uniform(0.1, 1e6), update) for update in updates]
            mean = np.empty(size, np.float32)
            yield average_slice(dtype, parts, mean) and mean

    assert_same_bits(compiled, compute)


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("dtype", ["BF16", "F16"])
def test_wide_means_and_thresholds(compiled, kind, dtype) -> None:
    thresholds = make_thresholds(0, 1, "w", 9)

    def compute(rng):
        for shape, stored in (((), np.asarray), ((3, 22_001), unaligned), ((77,), strided)):
            form = slice_format(Compression(), dtype, shape)
            start, mean = (
                stored(narrow(each, KINDS[kind](rng, int(np.prod(shape)))).reshape(shape))
                for each in (dtype, "F32")
            )
            yield round_by_thresholds(dtype, mean, thresholds)
            yield (change := find_change(form, mean, start))
            yield add_change(form, start, change, thresholds)
            out = np.empty(shape, np.float32)
            add_mean_of(form, start, [(0.3, change), (2.0, change)], 7.0, out)
            yield out.copy()
            optimizer = ServerOptimizer("nesterov", 0.7, 0.9, 0.99, 1e-3)
            with np.errstate(invalid="ignore"):
                yield from step_slice(optimizer, dtype, start, mean, [mean], out)
            yield out

    assert_same_bits(compiled, compute)


@pytest.mark.parametrize("dtype", DTYPES)
def test_the_sums_of_a_check_differ_only_by_their_order(compiled, dtype) -> None:
    rng = np.random.default_rng(0)
    rows = unaligned(narrow(dtype, rng.normal(size=(300, 256))))
    factors = rng.uniform(-1, 1, (300, 4))
    with using({}):
        expected = sum_columns(rows, factors)
    with using(compiled):
        np.testing.assert_allclose(sum_columns(rows, factors), expected, rtol=0, atol=1e-11)


def test_arrays_of_unequal_sizes_never_reach_a_loop(compiled) -> None:
    with using(compiled), pytest.raises(ValueError, match="broadcast"):
        add_weighted(np.ones(100, np.float32), 1.0, np.zeros(10), np.zeros(10))


def test_the_check_of_bits_runs_every_replacement(compiled) -> None:
    finished = set()

    def watched(kernel):
        def call(*arguments):
            result = compiled[kernel](*arguments)
            finished.add(kernel)
            return result

        return call

    assert not wrong_parts({kernel: watched(kernel) for kernel in compiled})
    assert finished == set(compiled)
