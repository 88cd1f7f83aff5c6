"""All codecs: decoded values, their errors, and refused files from other peers."""

import tracemalloc
from dataclasses import replace

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pfl_torrent.core.errors import CompressionError, ConfigError, RemoteProtocolError
from p2pfl_torrent.core.model import zstd_frames
from p2pfl_torrent.core.model.aggregation import AggregationPlan
from p2pfl_torrent.core.model.chunk_files import decode_chunk_file, encode_chunk_file
from p2pfl_torrent.core.model.chunking import Layout, TensorSlice, cut_model, slice_of
from p2pfl_torrent.core.model.codecs import CODECS
from p2pfl_torrent.core.model.codecs.codec import narrow
from p2pfl_torrent.core.model.compression import (
    Compression,
    decode_slice,
    encode_slice,
    slice_format,
    unsent_change,
    widen,
)
from p2pfl_torrent.core.model.tensors import Array, Arrays, ModelSpec, TensorSpec
from p2pfl_torrent.core.model.update_id import UpdateId
from p2pfl_torrent.core.peers import PeerId
from tests.core.model.zstd_forgery import zeros
from tests.core.small_models import finite_arrays, same_bits, specs
from tests.example_counts import scaled

SLICE_CODECS = [name for name, codec in CODECS.items() if not codec.is_layered]
COMPRESSIONS = [
    *(Compression(codec) for codec in SLICE_CODECS),
    *(Compression(codec, delta=True) for codec in SLICE_CODECS),
    *(Compression(codec, topk_share=0.1) for codec in ("topk",)),
    *(Compression(codec, zstd_level=3) for codec in SLICE_CODECS),
    Compression("int8", delta=True, zstd_level=19),
    Compression("int8", one_scale=True),
]
compressions = st.sampled_from(COMPRESSIONS)


def cut(spec: ModelSpec, compression: Compression, *, chunks: int = 3) -> Layout:
    return replace(cut_model(spec, num_chunks=chunks, block_size=64), compression=compression)


def file_of(layout: Layout, index: int, arrays: Arrays, base: Arrays | None = None) -> bytes:
    return b"".join(encode_chunk_file(layout, index, arrays, base))


def there_and_back(layout: Layout, arrays: Arrays, base: Arrays | None = None) -> dict[str, Array]:
    """Encode and decode a model, as every peer does."""
    found: dict[str, list[Array]] = {tensor.name: [] for tensor in layout.spec.tensors}
    for chunk in layout.chunks:
        file = file_of(layout, chunk.index, arrays, base)
        values = decode_chunk_file(layout, chunk.index, file, base)
        for part, rows in zip(chunk.slices, values, strict=True):
            found[layout.spec.tensors[part.tensor].name].append(rows)
    return {
        name: np.concatenate(parts) if parts[0].ndim else parts[0] for name, parts in found.items()
    }


def one(dtype: str, *shape: int) -> ModelSpec:
    return ModelSpec((TensorSpec("w", dtype, shape),))


@pytest.mark.thorough
@given(specs, compressions, st.integers(1, 5), st.integers(0, 99))
@settings(max_examples=scaled(80))
def test_decoded_model_has_its_dtypes_and_shapes(
    spec: ModelSpec, compression: Compression, chunks: int, seed: int
) -> None:
    layout = cut(spec, compression, chunks=chunks)
    arrays, base = finite_arrays(spec, seed), finite_arrays(spec, seed + 100)
    back = there_and_back(layout, arrays, base)
    for tensor in spec.tensors:
        assert back[tensor.name].dtype == arrays[tensor.name].dtype
        assert back[tensor.name].shape == tensor.shape
        if not tensor.is_float:
            assert same_bits(back[tensor.name], arrays[tensor.name])
    again = there_and_back(layout, arrays, base)
    assert all(same_bits(back[name], again[name]) for name in back)


@pytest.mark.thorough
@given(specs, compressions, st.integers(1, 5))
@settings(max_examples=scaled(40))
def test_file_has_the_size_of_the_layout(
    spec: ModelSpec, compression: Compression, chunks: int
) -> None:
    layout = cut(spec, compression, chunks=chunks)
    for chunk in layout.chunks:
        least, most = layout.file_bounds(chunk.index)
        file = file_of(layout, chunk.index, finite_arrays(spec, 1), finite_arrays(spec, 2))
        assert least <= len(file) <= most


@pytest.mark.parametrize("dtype", ["F64", "F32", "F16", "BF16"])
@pytest.mark.parametrize(
    ("codec", "bits", "smallest"), [("fp16", 11, 2.0**-24), ("bf16", 8, 2.0**-133)]
)
def test_float_codec_rounds_to_nearest(codec: str, bits: int, smallest: float, dtype: str) -> None:
    spec = one(dtype, 64, 8)
    arrays = finite_arrays(spec, 3)
    back = there_and_back(cut(spec, Compression(codec)), arrays)["w"]
    exact = widen(dtype, arrays["w"]).astype(np.float64)
    error = np.abs(widen(dtype, back).astype(np.float64) - exact)
    assert (error <= np.maximum(np.abs(exact) * 2.0**-bits, smallest / 2)).all()
    if dtype in ("F16", "BF16"):
        assert same_bits(back, arrays["w"])  # stored uncompressed, as the codec saves nothing


def test_ties_go_to_even() -> None:
    spec = one("F32", 2)
    arrays: dict[str, Array] = {"w": np.array([1 + 2**-11, 1 + 3 * 2**-11], np.float32)}
    back = there_and_back(cut(spec, Compression("fp16")), arrays)["w"]
    assert back.tolist() == [1.0, 1 + 2**-9]


finite = st.floats(allow_nan=False, allow_infinity=False, width=32)


@given(st.lists(st.lists(finite, min_size=6, max_size=6), min_size=1, max_size=4), st.data())
def test_int8_error_is_at_most_half_a_scale(rows: list[list[float]], data: st.DataObject) -> None:
    dtype = data.draw(st.sampled_from(["F32", "F64"]))
    kind = np.float64 if dtype == "F64" else np.float32
    values = np.array(rows, kind)
    spec = one(dtype, *values.shape)
    back = there_and_back(cut(spec, Compression("int8"), chunks=1), {"w": values})["w"]
    largest = np.abs(values).max(axis=1, keepdims=True).astype(np.float64)
    scale = np.maximum(largest / 127, np.finfo(kind).smallest_subnormal)
    error = np.abs(back.astype(np.float64) - values.astype(np.float64))
    assert (error <= scale / 2 * (1 + 1e-4)).all()
    assert np.isfinite(back).all()


def test_each_row_of_a_matrix_has_its_own_scale() -> None:
    values = np.array([[1.0] * 32, [1e-6] * 32], np.float32)
    back = there_and_back(cut(one("F32", 2, 32), Compression("int8")), {"w": values})["w"]
    np.testing.assert_allclose(np.asarray(back, np.float32), values, rtol=1e-6)


@pytest.mark.parametrize(("codec", "value"), [("fp16", 65520.0), ("bf16", 3.4e38)])
def test_values_too_large_for_a_codec_are_refused_before_sending(codec: str, value: float) -> None:
    layout = cut(one("F32", 8), Compression(codec))
    arrays: dict[str, Array] = {"w": np.full(8, value, np.float32)}
    with pytest.raises(CompressionError, match=rf"'w' holds values too large for {codec}: set"):
        file_of(layout, 0, arrays)


def test_changes_too_large_for_the_dtype_are_refused_before_sending() -> None:
    layout = cut(one("F16", 8), Compression(delta=True))
    base: Arrays = {"w": np.full(8, -60000, np.float16)}
    with pytest.raises(CompressionError, match=r"large for delta: .* and chunk\.delta to false"):
        file_of(layout, 0, {"w": np.full(8, 60000, np.float16)}, base)


@pytest.mark.parametrize("scale", [float("nan"), float("inf"), -1.0])
def test_invalid_scale_is_refused(scale: float) -> None:
    form = slice_format(Compression("int8"), "F32", (2, 32))
    arrays: list[Array] = [np.ones((2, 32), np.int8), np.array([1.0, scale], np.float32)]
    with pytest.raises(RemoteProtocolError, match="a scale that is negative, infinite or NaN"):
        decode_slice(form, arrays)


def test_chunk_with_an_invalid_scale_is_left_out_and_its_owner_named() -> None:
    layout = cut(one("F32", 4, 32), Compression("int8"), chunks=1)
    good = file_of(layout, 0, {"w": np.full((4, 32), 2.0, np.float32)})
    bad = bytearray(good)
    scales = next(
        offset for _, field, offset in layout.chunk_format(0).fields if field.suffix == ":scale"
    )
    bad[scales : scales + 4] = np.float32(np.nan).tobytes()
    files = {UpdateId(b"good"): good, UpdateId(b"bad"): bytes(bad), UpdateId(b"cut"): good[:-1]}
    sources = [(PeerId(name.decode()), name, 1.0) for name in sorted(files)]
    kept: list[Array] = []
    result = AggregationPlan(layout, {0: sources}).merge(
        lambda update, _: files[update], {}, lambda _, rows: kept.append(rows)
    )
    assert {refused.owner for refused in result.refused} == {"bad", "cut"}
    np.testing.assert_allclose(np.asarray(kept[0], np.float32), 2.0, rtol=1e-6)


@pytest.mark.thorough
@given(st.sampled_from(COMPRESSIONS[1:]), st.integers(0, 10_000), st.binary(min_size=1, max_size=8))
@settings(max_examples=scaled(200))
def test_any_invalid_file_is_a_remote_protocol_error(
    compression: Compression, place: int, noise: bytes
) -> None:
    spec = ModelSpec((TensorSpec("a", "F32", (6, 8)), TensorSpec("n", "I64", ())))
    layout = cut(spec, compression, chunks=1)
    base = finite_arrays(spec, 2)
    data = bytearray(file_of(layout, 0, finite_arrays(spec, 1), base))
    place %= len(data)
    data[place : place + len(noise)] = noise
    try:
        values = decode_chunk_file(layout, 0, bytes(data), base)
    except RemoteProtocolError:
        return
    shapes = [array.shape for array in values]
    assert shapes == [layout.slice_shape(part) for part in layout.chunks[0].slices]


def test_tensor_named_like_a_field_of_another_is_refused() -> None:
    spec = ModelSpec((TensorSpec("w", "F32", (4, 32)), TensorSpec("w:scale", "F32", (4,))))
    layout = cut(spec, Compression("int8"), chunks=1)
    with pytest.raises(ConfigError, match=r"'w:scale' has the name of what chunk\.compression"):
        layout.chunk_format(0)


def test_int8_needs_a_quarter_and_half_precision_half_the_bytes() -> None:
    spec = one("F32", 512, 512)
    arrays, base = finite_arrays(spec, 1), finite_arrays(spec, 2)

    def size(compression: Compression) -> int:
        return len(file_of(cut(spec, compression, chunks=1), 0, arrays, base))

    plain = size(Compression())
    assert size(Compression("int8")) < 0.26 * plain
    assert size(Compression("fp16")) < 0.51 * plain
    assert size(Compression("bf16", delta=True)) < 0.51 * plain
    assert size(Compression("topk", topk_share=0.05)) < 0.11 * plain


def test_changes_are_encoded_more_precisely_than_weights() -> None:
    """Weights near 100 change by about 0.01: int8 rounds the change only."""
    spec = one("F32", 16, 32)
    moved = np.random.default_rng(1).standard_normal((16, 32)) / 100
    base: dict[str, Array] = {"w": np.full((16, 32), 100, np.float32)}
    arrays: dict[str, Array] = {"w": (100 + moved).astype(np.float32)}

    def error(compression: Compression) -> float:
        back = there_and_back(cut(spec, compression), arrays, base)["w"]
        return float(np.abs(np.asarray(back, float) - np.asarray(arrays["w"], float)).max())

    assert error(Compression("int8", delta=True)) < 0.04 / 127
    assert error(Compression("int8")) > 0.04


def test_topk_sends_only_the_largest_changes() -> None:
    layout = cut(one("F32", 3, 4), Compression("topk", topk_share=0.25), chunks=1)
    base: dict[str, Array] = {"w": np.ones((3, 4), np.float32)}
    values = np.ones((3, 4), np.float32)
    values[0, 1], values[1, 0], values[2, 3], values[2, 2] = -8, 5, 1.5, 3
    back = there_and_back(layout, {"w": values}, base)["w"]
    values[2, 3] = 1
    assert same_bits(back, values)


MOST = {
    "F64": np.finfo(np.float64).max,
    "F32": float(np.finfo(np.float32).max),
    "F16": 65504.0,
    "BF16": 2.0**128 - 2.0**120,
}


@pytest.mark.parametrize("dtype", MOST)
@pytest.mark.parametrize("share", [0.25, 1.0])
@pytest.mark.parametrize("sign", [-1, 1])
@pytest.mark.parametrize(("before", "value", "unsent_share"), [
    (0.9, 0.95, 0.5), (0.9, 0.9, 0.9), (2.0**-12, 1.0, 0.5), (0.0, 1.0, 1.0),
    (48 / 65504, 1.0, 0.0),  # in F16 both the change and the sum are ties that are rounded up
])  # fmt: skip
def test_unsent_changes_never_make_a_value_infinite(
    dtype: str, share: float, sign: int, before: float, value: float, unsent_share: float
) -> None:
    form = slice_format(Compression("topk", topk_share=share), dtype, (16,))
    wide = np.float64 if dtype == "F64" else np.float32

    def full(share: float) -> Array:
        return narrow(dtype, np.full(16, sign * share * MOST[dtype], wide))

    base, values = full(before), full(value)
    unsent: Array = np.full(16, sign * unsent_share * MOST[dtype], wide)
    for _ in range(3):
        fields = encode_slice(form, values, base, unsent)
        assert fields is not None
        assert np.isfinite(widen(dtype, decode_slice(form, fields, base))).all()
        unsent = unsent_change(form, values, base, unsent, fields)
        assert np.isfinite(unsent).all()


@pytest.mark.parametrize("dtype", MOST)
@pytest.mark.parametrize("sign", [-1, 1])
def test_int8_change_that_would_overflow_is_one_step_smaller(dtype: str, sign: int) -> None:
    """One element changes much, so the row has large steps; the other is close to the limit."""
    form = slice_format(Compression("int8", delta=True), dtype, (1, 16))
    wide = np.float64 if dtype == "F64" else np.float32
    shares = np.array([[-0.5, 0.9, 0.9, *[0.0] * 13]]), np.array([[0.5, 1.0, 0.95, *[0.0] * 13]])
    base, values = (narrow(dtype, (sign * MOST[dtype] * part).astype(wide)) for part in shares)
    fields = encode_slice(form, values, base)
    assert fields is not None
    assert sign * np.asarray(fields[0], int)[0, :3] == pytest.approx([127, 12, 6])
    back = widen(dtype, decode_slice(form, fields, base))
    assert np.isfinite(back).all()
    scale = np.asarray(fields[1], np.float64)
    error = np.abs(back.astype(np.float64) - widen(dtype, values))
    assert (error <= scale + MOST[dtype] * 2.0**-8).all()


def test_topk_share_has_one_spelling() -> None:
    assert Compression("topk", topk_share=1).name == Compression("topk", topk_share=1.0).name


@pytest.mark.parametrize("dtype", ["F64", "F32", "F16", "BF16"])
@pytest.mark.parametrize("chunks", [1, 3])
def test_sent_and_unsent_changes_add_up(dtype: str, chunks: int) -> None:
    spec = ModelSpec((TensorSpec("w", dtype, (12, 8)), TensorSpec("n", "I64", (3,))))
    layout = cut(spec, Compression("topk", topk_share=0.1), chunks=chunks)
    base = finite_arrays(spec, 0)
    wide = np.float64 if dtype == "F64" else np.float32
    unsent: dict[str, Array] = {"w": np.zeros((12, 8), wide)}
    changed = np.zeros((12, 8))
    for round in range(1, 30):
        arrays = finite_arrays(spec, round)
        changed += widen(dtype, arrays["w"]).astype(float) - widen(dtype, base["w"])
        left: dict[str, Array] = {"w": np.full((12, 8), np.nan, wide)}

        def keep(part: TensorSlice, rows: Array, into: Arrays = left) -> None:
            slice_of(into["w"], part)[...] = rows

        got = np.empty((12, 8), float)
        for chunk in layout.chunks:
            file = b"".join(encode_chunk_file(layout, chunk.index, arrays, base, unsent, keep))
            values = decode_chunk_file(layout, chunk.index, file, base)
            for part, rows in zip(chunk.slices, values, strict=True):
                if part.tensor == 0:
                    got[part.start : part.stop] = widen(dtype, rows)
        changed -= got - widen(dtype, base["w"])
        unsent = left
        np.testing.assert_allclose(np.asarray(unsent["w"], float), changed, atol=1e-4)
    assert np.abs(changed).max() > 1  # some changes were not sent


@pytest.mark.parametrize(
    "index", [[0, 12], [-1, 3], [3, 3], [5, 2]], ids=["beyond", "negative", "repeated", "unordered"]
)
def test_invalid_indices_are_refused(index: list[int]) -> None:
    form = slice_format(Compression("topk", topk_share=0.1), "F32", (3, 4))
    assert form.fields[0].shape == (2,)
    arrays: list[Array] = [np.array(index, np.int32), np.ones(2, np.float32)]
    with pytest.raises(RemoteProtocolError, match="indices that are out of range, repeated or not"):
        decode_slice(form, arrays, np.zeros((3, 4), np.float32))


class TestZstd:
    layout = cut(one("F32", 64, 64), Compression(zstd_level=3), chunks=1)
    size = layout.chunk_format(0).size

    def test_compressible_files_become_smaller(self) -> None:
        arrays: dict[str, Array] = {"w": np.zeros((64, 64), np.float32)}
        assert len(file_of(self.layout, 0, arrays)) < 300
        assert same_bits(there_and_back(self.layout, arrays)["w"], arrays["w"])

    def test_frame_of_random_bytes_is_within_the_bound(self) -> None:
        noise = np.random.default_rng(1).bytes(1 << 20)
        assert (
            len(noise) < len(zstd_frames.pack(noise, 19)) <= zstd_frames.largest_frame(len(noise))
        )
        assert len(zstd_frames.pack(b"", 1)) <= zstd_frames.largest_frame(0)

    def refuse(self, frame: bytes, says: str) -> None:
        tracemalloc.start()
        try:
            with pytest.raises(RemoteProtocolError, match=says):
                decode_chunk_file(self.layout, 0, frame)
            assert tracemalloc.get_traced_memory()[1] < (1 << 20)
        finally:
            tracemalloc.stop()

    def test_frame_that_declares_too_much_is_refused_before_unpacking(self) -> None:
        bomb = zeros(1 << 28, declared=1 << 28)
        assert len(bomb) < self.layout.file_bounds(0)[1]  # the manifest allows this size
        self.refuse(bomb, "chunk 0 has a zstd frame of 268435456 bytes in place of")

    def test_frame_that_contains_more_than_it_declares_is_refused(self) -> None:
        self.refuse(zeros(1 << 24, declared=self.size), "a damaged zstd frame")
        self.refuse(zeros(self.size + 1, declared=self.size), "a damaged zstd frame")

    def test_frame_that_contains_less_than_it_declares_is_refused(self) -> None:
        self.refuse(zeros(self.size - 1, declared=self.size), "a damaged zstd frame")

    def test_frame_without_a_declared_size_is_refused(self) -> None:
        self.refuse(zeros(self.size, declared=None), "in place of")

    def test_frame_with_too_large_a_window_is_refused(self) -> None:
        self.refuse(zeros(self.size, declared=self.size, window_log=32), "a damaged zstd frame")

    def test_frame_after_a_skippable_one_is_refused(self) -> None:
        good = file_of(self.layout, 0, finite_arrays(self.layout.spec, 1))
        self.refuse(bytes.fromhex("502a4d1800000000") + good, "a damaged zstd frame")

    def test_truncated_or_extended_frame_is_refused(self) -> None:
        arrays = finite_arrays(self.layout.spec, 1)
        good = file_of(self.layout, 0, arrays)
        for cut_at in (0, 1, 5, len(good) // 2, len(good) - 1):
            self.refuse(good[:cut_at], "zstd frame")
        self.refuse(good + b"\0", "zstd frame")
        self.refuse(good + good, "zstd frame")


@given(st.binary(max_size=300))
def test_random_bytes_instead_of_a_frame_are_refused(noise: bytes) -> None:
    with pytest.raises(RemoteProtocolError, match="chunk 0 has"):
        decode_chunk_file(TestZstd.layout, 0, noise)


def test_every_compression_has_its_own_name() -> None:
    for name in {compression.name for compression in COMPRESSIONS}:
        equal = [c for c in COMPRESSIONS if c.name == name]
        spec = one("F32", 64, 4)
        assert len({cut(spec, c).chunk_format(0).fields for c in equal}) == 1
        assert len({c.zstd_level for c in equal}) == 1
    assert Compression("int8", delta=True, zstd_level=3).name == "delta+int8:256+zstd:3"
    assert Compression("int8", one_scale=True).name == "int8"
    assert Compression("topk", delta=True, topk_share=0.1).name == "topk:0.1"
    assert Compression(topk_share=0.5).is_plain
