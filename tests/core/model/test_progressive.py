"""The codec ``progressive``: its layers, its files, and invalid ones from other peers."""

import json
from dataclasses import replace
from itertools import pairwise
from pathlib import Path

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pfl_torrent.core.errors import CompressionError, RemoteProtocolError
from p2pfl_torrent.core.model.chunk_files import decode_chunk_file, encode_average
from p2pfl_torrent.core.model.chunking import cut_model
from p2pfl_torrent.core.model.codecs.progressive import (
    EXACT,
    SHARES,
    decode_layers,
    depth_for,
    encode_layers,
    encode_stretched,
    layer_sizes,
)
from p2pfl_torrent.core.model.compression import Compression
from p2pfl_torrent.core.model.tensors import ModelSpec, TensorSpec
from tests.core.small_models import finite_arrays, same_bits, specs

VECTORS = json.loads((Path(__file__).parents[2] / "vectors/progressive.json").read_text("utf-8"))
CHANGE = np.random.default_rng(0).laplace(size=100_000).astype(np.float32)
MIXED = ModelSpec(
    (
        TensorSpec("weight", "F32", (40, 30)),
        TensorSpec("frozen", "F32", (500,)),
        TensorSpec("variance", "F32", (8,)),
        TensorSpec("steps", "I64", ()),
    ),
    buffers=frozenset({"variance"}),
)


def decoded(layers, size=CHANGE.size):
    return decode_layers(memoryview(b"".join(layers)), size)


def averages_of(spec):
    cut = cut_model(spec, num_chunks=1, block_size=1024)
    return replace(cut, compression=Compression("progressive")).averages


def there_and_back(spec, arrays, start, depth=7):
    layout = averages_of(spec)
    file = encode_average(layout, 0, layout.slices(arrays, 0), start, depth)
    assert len(file) <= layout.file_bounds(0)[1]
    return dict(zip(arrays, decode_chunk_file(layout, 0, file, start), strict=True))


def test_each_layer_leaves_less_of_the_change():
    layers = encode_layers(CHANGE, 12)

    left = [np.square(CHANGE - decoded(layers[:depth])).mean() for depth in range(1, 13)]

    assert all(later < earlier for earlier, later in pairwise(left))
    assert left[6] < 0.06 * np.square(CHANGE).mean()


def test_layers_have_the_bytes_that_their_depth_promises():
    sizes = [len(layer) for layer in encode_layers(CHANGE, 12)]

    assert sizes == layer_sizes(CHANGE.size)
    assert np.cumsum(sizes) / CHANGE.nbytes == pytest.approx(SHARES[1:], rel=0.02)


@pytest.mark.parametrize(
    ("share", "depth"), [(1e-6, 1), (0.01, 3), (0.1, 7), (0.9, 12), (1.0, EXACT)]
)
def test_a_share_gets_the_closest_depth(share, depth):
    assert depth_for(share) == depth


def test_stretched_layers_go_as_far_as_the_change():
    wide = CHANGE.astype(np.float64)

    assert decoded(encode_stretched(CHANGE, 5)) @ wide == pytest.approx(wide @ wide, rel=1e-5)


def test_layers_have_the_bytes_and_values_of_the_specification():
    change = np.array(VECTORS["change"], np.float32)

    layers = encode_layers(change, 12)

    assert [layer.hex() for layer in layers] == VECTORS["layers"]
    assert decoded(layers[:7], change.size).astype("<f4").tobytes().hex() == VECTORS["sum_of_7"]


def test_an_average_has_the_file_of_the_specification():
    change = np.array(VECTORS["change"], np.float32)
    layout = averages_of(ModelSpec((TensorSpec("w", "F32", change.shape),)))

    file = encode_average(layout, 0, [1 + change], {"w": np.ones_like(change)}, 5)

    assert file.hex() == VECTORS["average_of_depth_5"]


def test_the_vectors_follow_from_the_text_of_the_specification():
    size = len(VECTORS["change"])
    total = np.zeros(size + 256, np.float32)
    for bits, text in zip((7, 6, 5, 4, 3, 2, 1), VECTORS["layers"], strict=False):
        layer, columns = bytes.fromhex(text), -(-size // 2**bits) | 1
        planes = np.unpackbits(np.frombuffer(layer[4:], np.uint8)).reshape(bits + 1, -1)
        for column in range(columns):
            row = sum(int(planes[1 + bit, column]) << bit for bit in range(bits))
            magnitude = np.frombuffer(layer[:4], "<f4")[0]
            total[row * columns + column] += -magnitude if planes[0, column] else magnitude

    assert total[:size].astype("<f4").tobytes().hex() == VECTORS["sum_of_7"]


@given(specs, st.sampled_from([1, 5, 12, EXACT]))
@settings(max_examples=40)
def test_any_model_keeps_its_dtypes_and_shapes(spec, depth):
    layout = averages_of(spec)
    arrays, start = finite_arrays(spec, 1), finite_arrays(spec, 2)
    for chunk in layout.chunks:
        slices = layout.slices(arrays, chunk.index)

        file = encode_average(layout, chunk.index, slices, start, depth)

        back = decode_chunk_file(layout, chunk.index, file, start)
        assert [(a.dtype, a.shape) for a in back] == [(a.dtype, a.shape) for a in slices]
        assert depth != EXACT or all(map(same_bits, back, slices))


def test_buffers_integers_and_unchanged_parameters_stay_exact():
    start = finite_arrays(MIXED, 1)
    arrays = {**finite_arrays(MIXED, 2), "frozen": start["frozen"]}

    back = there_and_back(MIXED, arrays, start, depth=12)

    assert all(same_bits(back[name], arrays[name]) for name in ("frozen", "variance", "steps"))
    assert not same_bits(back["weight"], start["weight"])


def test_infinities_of_a_mask_stay_where_they_are():
    spec = ModelSpec((TensorSpec("w", "F32", (64,)),))
    start = {"w": np.where(np.arange(64) < 8, -np.inf, 0).astype(np.float32)}

    back = there_and_back(spec, {"w": start["w"] + 1}, start)["w"]

    assert np.isneginf(back[:8]).all()
    assert np.isfinite(back[8:]).all()


def test_float16_near_its_limit_stays_finite():
    spec = ModelSpec((TensorSpec("w", "F16", (64,)),))
    start = {"w": np.where(np.arange(64) % 2, 65504, 0).astype(np.float16)}

    back = there_and_back(spec, {"w": np.full(64, 65504, np.float16)}, start, depth=12)

    assert np.isfinite(back["w"]).all()


def test_a_change_beyond_float32_is_refused():
    spec = ModelSpec((TensorSpec("w", "F64", (64,)),))

    with pytest.raises(CompressionError, match="lower the learning rate"):
        there_and_back(spec, {"w": np.full(64, 1e200)}, {"w": np.zeros(64)})


@pytest.mark.parametrize("magnitude", [-1.0, np.inf, np.nan])
def test_an_invalid_magnitude_is_refused(magnitude):
    (layer,) = encode_layers(CHANGE, 1)

    with pytest.raises(RemoteProtocolError, match="magnitude"):
        decoded([np.float32(magnitude).tobytes(), layer[4:]])


@given(st.data())
def test_a_damaged_file_is_refused_or_has_the_right_shapes(data):
    layout, start = averages_of(MIXED), finite_arrays(MIXED, 1)
    slices = layout.slices(finite_arrays(MIXED, 2), 0)
    file = bytearray(encode_average(layout, 0, slices, start, 5))
    cut = data.draw(st.integers(0, len(file)))
    file[cut : cut + data.draw(st.sampled_from([1, 4, len(file)]))] = data.draw(
        st.binary(max_size=4)
    )

    try:
        back = decode_chunk_file(layout, 0, bytes(file), start)
    except RemoteProtocolError:
        return
    assert [a.shape for a in back] == [a.shape for a in slices]
