"""Checks that this machine computes the same bits as all others, before a peer joins.

Members compute averages and decode updates each for itself. One whose NumPy or processor rounds
otherwise would hold another model after every round. So a peer runs each kind of arithmetic on a
small vector, and compares the hashes with ``arithmetic_hashes``. Compiled kernels must pass the
same check before they are used.
"""

import sys
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import get_args

import numpy as np
from blake3 import blake3

from p2pfl_torrent.core.errors import JoinError
from p2pfl_torrent.core.model.averaging import average_slice
from p2pfl_torrent.core.model.chunking import cut_model
from p2pfl_torrent.core.model.codecs import CODECS
from p2pfl_torrent.core.model.codecs.codec import narrow
from p2pfl_torrent.core.model.codecs.layered_codec import LayeredCodec
from p2pfl_torrent.core.model.compression import (
    Compression,
    decode_slice,
    encode_slice,
    slice_format,
)
from p2pfl_torrent.core.model.importance import sum_squared_changes
from p2pfl_torrent.core.model.kernels import Replacements, using
from p2pfl_torrent.core.model.layered_files import add_change, find_change
from p2pfl_torrent.core.model.layered_mean import add_mean, add_mean_of, add_weighted
from p2pfl_torrent.core.model.line_scales import encode_scales, enlarge_small_lines
from p2pfl_torrent.core.model.robust_rules import squared_distance, trimmed_mean
from p2pfl_torrent.core.model.rounding_errors import round_with_error
from p2pfl_torrent.core.model.server_optimizers import Kind, ServerOptimizer, step_slice
from p2pfl_torrent.core.model.tensors import HALF_DTYPES, Array, ModelSpec, TensorSpec
from p2pfl_torrent.core.model.thresholds import make_thresholds, round_by_thresholds
from p2pfl_torrent.core.model.tiles import all_finite
from p2pfl_torrent.core.round.arithmetic_hashes import HASHES
from p2pfl_torrent.core.routes.reduce.check_sums import COLUMNS, NUM_SUMS, sum_columns
from p2pfl_torrent.core.secure_sums.fixed_point import FixedPoint
from p2pfl_torrent.core.secure_sums.masks import apply_mask

DTYPES = ("F32", "F64", "F16", "BF16")
SHAPE = (7, 149)  # long enough for vector instructions, with a rest for the others
DEPTH = 7  # layers
SIZE = SHAPE[0] * SHAPE[1]


def check_arithmetic() -> None:
    """Raise JoinError if the calling thread computes other bits than it must."""
    if flushes_to_zero():
        raise JoinError(
            "This process rounds very small numbers to zero, so its model would differ from the "
            "others': do not load libraries that were compiled with -ffast-math."
        )
    if wrong := wrong_parts({}):
        raise JoinError(
            f"With NumPy {np.__version__}, this machine computes other bits than it must "
            f"({', '.join(wrong)}), so its model would differ from the others': install another "
            "version of NumPy, and report this with the output of `p2pfl-torrent doctor`."
        )


def wrong_parts(replacements: Replacements) -> list[str]:
    """Return the kinds of arithmetic that give wrong bits with these replacements of kernels."""
    with using(replacements):
        computed = compute_hashes()
    return [part for part, expected in HASHES.items() if computed.get(part) != expected]


def compute_hashes() -> dict[str, str]:
    """Return a hash of the results of each kind of arithmetic."""
    parts: dict[str, Callable[[str], Iterable[Array]]] = {
        **{
            name: partial(_layers, codec)
            if isinstance(codec, LayeredCodec)
            else partial(_coded, name)
            for name, codec in CODECS.items()
        },
        "averages": _averages,
        "means of layers": _means_of_layers,
        "rounding errors": _rounding_errors,
        "thresholds": _thresholds,
        "check sums": _check_sums,
        "changes": _changes,
        "robust rules": _robust_rules,
        "server optimizers": _server_optimizers,
        "secure sums": _secure_sums,
    }
    hashes = {}
    with np.errstate(all="ignore"):  # whatever the program has chosen with np.seterr
        for name, compute in parts.items():
            hasher = blake3()
            for array in (array for dtype in DTYPES for array in compute(dtype)):
                hasher.update(array.tobytes())
            hashes[name] = hasher.hexdigest(8)
    return hashes


def flushes_to_zero() -> bool:
    """Return whether the calling thread rounds subnormal numbers to zero."""
    return sys.float_info.min / 2 == 0


def _values(dtype: str, seed: int) -> Array:
    """Return values from 2**-16 to 1 of both signs, with zeros, subnormals and equal magnitudes."""
    random = np.frombuffer(blake3(bytes([seed])).digest(4 * SIZE), "<u4")
    bits = (random & np.uint32(0x87FF_FFFF)) + np.uint32(111 << 23)
    bits[::5] &= np.uint32(0xFF80_0000)
    bits[1::31] &= np.uint32(0x807F_FFFF)
    bits[2::37] = 0
    return narrow(dtype, bits.view(np.float32)).reshape(SHAPE)


def _coded(codec: str, dtype: str) -> Iterator[Array]:
    form = slice_format(Compression(codec, delta=True, topk_share=0.1), dtype, SHAPE)
    base = _values(dtype, 0)
    fields = encode_slice(form, _values(dtype, 1), base) or []
    yield from fields
    yield decode_slice(form, fields, base)


def _layers(codec: LayeredCodec, dtype: str) -> Iterator[Array]:
    if dtype != "F32":  # changes of all types are coded as float32
        return
    rows = np.asarray(_values(dtype, 1), np.float32).reshape(-1)
    scales = np.arange(1, 49, dtype=np.float32)[:, None]  # so many that a histogram is sampled
    changes = [(scales * rows).reshape(-1), rows[:37] * np.float32(1e-20), rows[3:4]]
    for encode in (codec.encode, codec.encode_average):
        coded = memoryview(b"".join(encode(changes, DEPTH)))
        yield np.frombuffer(coded, np.uint8)
        for prefix in codec.decode(coded, [change.size for change in changes]):
            yield from (prefix.values, np.array(prefix.factor))
    shapes = [(len(scales), len(rows))]
    table = encode_scales(enlarge_small_lines(changes[:1], shapes), shapes)
    yield from (np.frombuffer(table, np.uint8), changes[0])


def _averages(dtype: str) -> Iterator[Array]:
    parts = [(weight, _values(dtype, k).reshape(-1)) for k, weight in enumerate((3.0, 0.7, 11.0))]
    mean = np.empty_like(parts[0][1])
    average_slice(dtype, parts, mean)
    yield mean


def _means_of_layers(dtype: str) -> Iterator[Array]:
    form, start = slice_format(Compression(), dtype, SHAPE), _values(dtype, 0)
    changes, weights, mean = np.zeros(SIZE), np.zeros(SIZE), np.empty_like(start)
    parts = []
    for k, weight in enumerate((3.1, 0.7, 11.3), 1):
        change = find_change(form, _values(dtype, k), start)
        change[:: k + 1] = 0
        parts.append((weight, change))
        add_weighted(change, weight, changes, weights)
        yield from (add_change(form, start, change), changes.copy())
    add_mean_of(form, start, parts, 9.0, mean)
    yield mean
    add_mean(form, start, changes, weights, 9.0, mean)
    infinite = narrow(dtype, np.append(np.float32(np.inf), change))
    yield from (mean, np.array([all_finite(dtype, mean), all_finite(dtype, infinite)]))


def _rounding_errors(dtype: str) -> Iterator[Array]:
    if dtype in HALF_DTYPES:
        yield from round_with_error(dtype, _values("F32", 0), _values("F32", 1))


def _thresholds(dtype: str) -> Iterator[Array]:
    if dtype not in HALF_DTYPES:
        return
    form = slice_format(Compression(), dtype, SHAPE)
    thresholds = make_thresholds(seed=1, round=2, name="w", first=3)
    start = _values(dtype, 0)
    mean = np.empty(SIZE, np.float32)
    average_slice(dtype, [(3.0, start.reshape(-1)), (0.7, _values(dtype, 1).reshape(-1))], mean)
    yield round_by_thresholds(dtype, mean, thresholds)
    change = find_change(form, mean, start)
    yield add_change(form, start, change, thresholds)
    add_mean_of(form, start, [(3.1, change)], 9.0, mean)
    yield mean


def _check_sums(dtype: str) -> Iterator[Array]:
    """Sum small integers, whose sums are the same in any order."""
    rows = (np.arange(8 * COLUMNS) % 101 - 50.0).reshape(8, COLUMNS)
    yield sum_columns(narrow(dtype, rows), rows[:, :NUM_SUMS].astype(np.float64))


def _changes(dtype: str) -> Iterator[Array]:
    yield sum_squared_changes(dtype, _values(dtype, 1).reshape(-1), _values(dtype, 0).reshape(-1))


def _robust_rules(dtype: str) -> Iterator[Array]:
    yield np.array(squared_distance(dtype, _values(dtype, 0), _values(dtype, 1)))
    if dtype == "F64":
        yield trimmed_mean(np.asarray(_values(dtype, 2), np.float64), 0.2)


def _server_optimizers(dtype: str) -> Iterator[Array]:
    start, mean = _values(dtype, 0), _values(dtype, 1)
    moments = [np.abs(_values("F64" if dtype == "F64" else "F32", k)) for k in (2, 3)]
    for kind in get_args(Kind):
        optimizer, out = ServerOptimizer(kind, 0.3, 0.9, 0.99, 1e-3), np.empty_like(start)
        yield from step_slice(optimizer, dtype, start, mean, moments, out)
        yield out


def _secure_sums(dtype: str) -> Iterator[Array]:
    spec = ModelSpec((TensorSpec("w", dtype, SHAPE),))
    coding = FixedPoint(cut_model(spec, num_chunks=1, block_size=1 << 14), members=3, range=100.0)
    start = {"w": _values(dtype, 0)}
    words = coding.encode(0, {"w": _values(dtype, 1)}, start, weight=7)
    yield from coding.decode(0, words, start, owners=1) or []
    apply_mask(words, bytes(32), add=True)
    yield words
