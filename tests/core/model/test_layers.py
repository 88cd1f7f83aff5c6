"""What layers promise for changes of all shapes, and their bytes."""

import json
from itertools import pairwise
from pathlib import Path

import numpy as np
import pytest

from p2pfl_torrent.core.errors import RemoteProtocolError
from p2pfl_torrent.core.model.codecs import CODECS
from p2pfl_torrent.core.model.codecs.progressive import Progressive

CODEC = Progressive()
VECTORS = json.loads((Path(__file__).parents[2] / "vectors/progressive.json").read_text("utf-8"))
DENSE = np.random.default_rng(0).laplace(size=100_000).astype(np.float32)
SEEDS = range(40)

every_codec = pytest.mark.parametrize(
    "codec", [pytest.param(codec, id=name) for name, codec in CODECS.items() if codec.is_layered]
)


def draw_slice(rng):
    """Return a change of any size and scale: dense, with heavy tails, in rows or in few values."""
    rows, width = (int(10 ** rng.uniform(0, 2.4)) for _ in range(2))
    values = rng.standard_normal((rows, width))
    kind = rng.choice(["dense", "tails", "rows", "some rows", "few values", "constant"])
    if kind == "tails":
        values = rng.standard_t(4, values.shape)
    elif kind == "rows":
        values *= np.exp(rng.standard_normal((rows, 1)))
    elif kind == "some rows":
        values[1:] *= rng.random((rows - 1, 1)) < 0.05
    elif kind == "few values":
        values.flat[1:] *= rng.random(values.size - 1) < 3 / values.size
    elif kind == "constant":
        values = np.ones_like(values)
    return (values * 10 ** rng.uniform(-12, 12)).astype(np.float32).reshape(-1)


def draw_changes(seed):
    rng = np.random.default_rng(seed)
    return [draw_slice(rng) for _ in range(rng.integers(1, 8))]


def prefixes(layers, changes, codec=CODEC):
    return codec.decode(memoryview(b"".join(layers)), [change.size for change in changes])


def decoded(layers, changes, codec=CODEC):
    return [prefix.values for prefix in prefixes(layers, changes, codec)]


def left(change, values):
    """Return the squared error as a share of the squared change."""
    wide = change.astype(np.float64)
    return np.square(wide - values).sum() / np.square(wide).sum()


@every_codec
@pytest.mark.parametrize("method", ["encode", "encode_average"])
def test_a_chunk_without_changes_has_layers(codec, method):
    layers = getattr(codec, method)([], 7)

    assert len(layers) == 7
    assert decoded(layers, [], codec) == []


@every_codec
@pytest.mark.parametrize("method", ["encode", "encode_average"])
@pytest.mark.parametrize("seed", SEEDS)
def test_a_value_that_has_not_changed_stays(seed, method, codec):
    changes = draw_changes(seed)

    found = decoded(getattr(codec, method)(changes, len(codec.shares) - 1), changes, codec)

    assert not np.concatenate(found)[np.concatenate(changes) == 0].any()


@every_codec
@pytest.mark.parametrize("seed", SEEDS)
def test_no_error_of_a_value_grows_with_a_further_layer(seed, codec):
    changes, depths = draw_changes(seed), range(1, len(codec.shares))
    layers, whole = codec.encode(changes, depths[-1]), np.concatenate(changes).astype(np.float64)

    found = [np.concatenate(decoded(layers[:depth], changes, codec)) for depth in depths]

    errors = [np.abs(whole - each) for each in (0, *found)]
    rounding = 4 * np.finfo(np.float32).eps * np.abs(whole)
    assert all((later <= earlier + rounding).all() for earlier, later in pairwise(errors))


@pytest.mark.parametrize("seed", SEEDS)
def test_a_few_large_values_arrive_first(seed):
    rng = np.random.default_rng(seed)
    change = rng.standard_normal(int(10 ** rng.uniform(3, 5))).astype(np.float32) * (seed % 2)
    places = rng.choice(change.size, rng.integers(1, 5), replace=False)
    change[places] = rng.choice([-1, 1], places.size) * rng.uniform(1000, 2000, places.size)

    (values,) = decoded(CODEC.encode([change], 3), [change])

    assert left(change[places], values[places]) < 0.02


@pytest.mark.parametrize("seed", SEEDS)
def test_most_of_each_slice_arrives_whatever_the_scales_of_the_others(seed):
    changes = draw_changes(seed)

    found = decoded(CODEC.encode(changes, 7), changes)

    assert max(map(left, changes, found, strict=True)) < 0.3


@pytest.mark.parametrize("size", [1, 1000])
def test_a_single_value_arrives_beside_a_million_others(size):
    changes = [np.tile(DENSE, 10) / 1000, np.eye(1, size, dtype=np.float32)[0] * 200]

    _, small = decoded(CODEC.encode(changes, 7), changes)

    assert small[0] == pytest.approx(200, rel=0.1)


@pytest.mark.parametrize("seed", SEEDS)
def test_each_slice_has_the_factor_by_which_its_layers_fall_short(seed):
    changes = draw_changes(seed)

    found = prefixes(CODEC.encode(changes, 1 + seed % 7), changes)

    for change, (values, factor) in zip(changes, found, strict=True):
        wide = change.astype(np.float64)
        expected = np.clip(wide @ wide / (wide @ values), 1, 16) if values.any() else 1
        assert factor == pytest.approx(expected, rel=2e-3)


@every_codec
@pytest.mark.parametrize("seed", SEEDS)
def test_a_stretched_slice_is_no_further_from_its_change_than_zero(seed, codec):
    changes = draw_changes(seed)

    found = decoded(codec.encode_average(changes, 1 + seed % 7), changes, codec)

    assert max(map(left, changes, found, strict=True)) <= 1


@every_codec
def test_stretched_layers_go_as_far_as_the_change(codec):
    changes = [DENSE, 1000 * DENSE[:500]]

    found = decoded(codec.encode_average(changes, 7), changes, codec)

    for change, values in zip(changes, found, strict=True):
        wide = change.astype(np.float64)
        assert values @ wide == pytest.approx(wide @ wide, rel=1e-5)


@pytest.mark.parametrize("size", [1e-44, 1e-38, 3e38])
def test_the_smallest_and_largest_changes_are_coded(size):
    changes = [np.array([size, 0, -size / 2], np.float32), DENSE[:100]]

    found = decoded(CODEC.encode(changes, 7), changes)

    assert max(map(left, changes, found, strict=True)) <= 1


@pytest.mark.parametrize("period", [3, 7, 13, 37, 1000, 100_000])
def test_a_large_change_arrives_whatever_columns_the_histogram_samples(period):
    change = np.random.default_rng(period).standard_normal(1_000_000, np.float32)
    change[np.arange(change.size) % period != 1] = 0

    (found,) = decoded(CODEC.encode([change], 7), [change])

    assert left(change, found) < 0.06


def test_a_tenth_of_the_bytes_has_most_of_a_dense_change():
    layers = CODEC.encode([DENSE], 12)

    sizes = [len(layer) for layer in layers]

    assert sizes == CODEC.layer_sizes(DENSE.size, 1)
    assert np.cumsum(sizes) / DENSE.nbytes == pytest.approx(CODEC.shares[1:], rel=0.03)
    assert left(DENSE, *decoded(layers[:7], [DENSE])) < 0.06


def vector_slices():
    return np.split(np.array(VECTORS["change"], np.float32), np.cumsum(VECTORS["slices"])[:-1])


def test_layers_have_the_bytes_and_values_of_the_specification():
    changes = vector_slices()

    layers = CODEC.encode(changes, 12)

    assert [layer.hex() for layer in layers] == VECTORS["layers"]
    total = np.concatenate(decoded(layers[:7], changes))
    assert total.astype("<f4").tobytes().hex() == VECTORS["sum_of_7"]


def test_the_vectors_follow_from_the_text_of_the_specification():
    sizes, layers = VECTORS["slices"], list(map(bytes.fromhex, VECTORS["layers"]))
    count, size = len(sizes), sum(sizes)
    mark, *scales = np.frombuffer(layers[0], "<f4", 1 + count)
    layers[0] = layers[0][4 + 4 * count :]
    total = np.zeros(size, np.float32)
    for bits, layer in zip((7, 6, 5, 4, 3, 2, 2), layers, strict=False):
        columns, magnitude = -(-size // (2**bits - 1)) | 1, np.frombuffer(layer, "<f4", 1)[0]
        planes = np.unpackbits(np.frombuffer(layer[4 + 2 * count :], np.uint8))
        planes = planes.reshape(bits + 1, -1)
        for column in range(columns):
            if code := sum(int(planes[1 + bit, column]) << bit for bit in range(bits)):
                total[(code - 1) * columns + column] += (
                    -magnitude if planes[0, column] else magnitude
                )

    assert mark == -2
    assert (total * np.repeat(scales, sizes)).astype("<f4").tobytes().hex() == VECTORS["sum_of_7"]


def test_layers_of_version_1_are_read():
    old = VECTORS["version_1"]

    found = decoded(map(bytes.fromhex, old["layers"][:7]), vector_slices())

    assert np.concatenate(found).astype("<f4").tobytes().hex() == old["sum_of_7"]


@pytest.mark.parametrize(
    ("offset", "dtype", "value", "reason"),
    [
        *[(4, "<f4", value, "scale") for value in (0, -1, np.inf, np.nan)],
        *[(8, "<f4", value, "magnitude") for value in (-1, np.inf, np.nan)],
        *[(12, "<f2", value, "factor") for value in (0.5, 17, np.nan)],
        (4, "<f4", 3e38, "infinite"),
        (0, "<f4", 1, "no whole layers"),
    ],
)
def test_an_invalid_number_is_refused(offset, dtype, value, reason):
    layer, number = bytearray(*CODEC.encode([DENSE], 1)), np.array(value, dtype).tobytes()
    layer[offset : offset + len(number)] = number

    with pytest.raises(RemoteProtocolError, match=reason):
        decoded([layer], [DENSE])
