"""The codec ``progressive``: its files, and invalid ones from other peers."""

import json
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pfl_torrent.core.errors import CompressionError, RemoteProtocolError
from p2pfl_torrent.core.model.chunk_files import decode_chunk_file, encode_average
from p2pfl_torrent.core.model.chunking import cut_model
from p2pfl_torrent.core.model.compression import Compression
from p2pfl_torrent.core.model.depths import EXACT
from p2pfl_torrent.core.model.tensors import ModelSpec, TensorSpec
from tests.core.small_models import finite_arrays, same_bits, specs
from tests.example_counts import scaled

VECTORS = json.loads((Path(__file__).parents[2] / "vectors/progressive.json").read_text("utf-8"))
MIXED = ModelSpec(
    (
        TensorSpec("weight", "F32", (40, 30)),
        TensorSpec("frozen", "F32", (500,)),
        TensorSpec("variance", "F32", (8,)),
        TensorSpec("steps", "I64", ()),
    ),
    buffers=frozenset({"variance"}),
)


def averages_of(spec):
    cut = cut_model(spec, num_chunks=1, block_size=1024)
    return replace(cut, compression=Compression("progressive")).averages


def there_and_back(spec, arrays, start, depth=7):
    layout = averages_of(spec)
    file = encode_average(layout, 0, layout.slices(arrays, 0), start, depth)
    assert len(file) <= layout.file_bounds(0)[1]
    return dict(zip(arrays, decode_chunk_file(layout, 0, file, start), strict=True))


@pytest.mark.parametrize(
    ("share", "depth"), [(1e-6, 1), (0.01, 3), (0.1, 7), (0.9, 12), (1.0, EXACT)]
)
def test_a_share_gets_the_closest_depth(share, depth):
    assert Compression("progressive").layers.depth_for(share) == depth


def test_an_average_has_the_file_of_the_specification():
    change = np.array(VECTORS["change"], np.float32)
    layout = averages_of(ModelSpec((TensorSpec("w", "F32", change.shape),)))

    file = encode_average(layout, 0, [1 + change], {"w": np.ones_like(change)}, 5)

    assert file.hex() == VECTORS["average_of_depth_5"]


def test_an_average_with_layers_of_version_1_is_read():
    old, size = VECTORS["version_1"], len(VECTORS["change"])
    layout = averages_of(ModelSpec((TensorSpec("w", "F32", (size,)),)))
    file = bytes.fromhex(old["average_of_depth_5"])

    (values,) = decode_chunk_file(layout, 0, file, {"w": np.ones(size, np.float32)})

    assert values.astype("<f4").tobytes().hex() == old["values_of_the_average"]


@given(specs, st.sampled_from([1, 5, 12, EXACT]))
@settings(max_examples=scaled(40))
def test_any_model_keeps_its_dtypes_and_shapes(spec, depth):
    layout = averages_of(spec)
    arrays, start = finite_arrays(spec, 1), finite_arrays(spec, 2)
    for chunk in layout.chunks:
        slices = layout.slices(arrays, chunk.index)

        file = encode_average(layout, chunk.index, slices, start, depth)

        back = decode_chunk_file(layout, chunk.index, file, start)
        assert [(a.dtype, a.shape) for a in back] == [(a.dtype, a.shape) for a in slices]
        assert depth != EXACT or all(map(same_bits, back, slices, strict=True))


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


def test_a_negative_zero_that_has_not_changed_keeps_its_sign():
    spec = ModelSpec((TensorSpec("w", "F32", (64,)),))
    start = {"w": np.full(64, -0.0, np.float32)}

    back = there_and_back(spec, {"w": np.where(np.arange(64) < 8, 1, start["w"])}, start)["w"]

    assert same_bits(back[8:], start["w"][8:])


@pytest.mark.thorough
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
