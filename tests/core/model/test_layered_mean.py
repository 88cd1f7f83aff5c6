"""The mean of updates of which some have only their first layers."""

from dataclasses import replace

import numpy as np
import pytest

from p2pfl_torrent.core.model.aggregation import AggregationPlan, Combiner
from p2pfl_torrent.core.model.chunk_files import decode_chunk_file
from p2pfl_torrent.core.model.chunking import cut_model, encode_plain_chunk
from p2pfl_torrent.core.model.compression import Compression
from p2pfl_torrent.core.model.depths import EXACT
from p2pfl_torrent.core.model.layered_files import LayeredFiles
from p2pfl_torrent.core.model.slice_files import base_slices
from p2pfl_torrent.core.model.tensors import ModelSpec, TensorSpec

SPEC = ModelSpec(
    (
        TensorSpec("weight", "F32", (6000,)),
        TensorSpec("bias", "F32", (1,)),
        TensorSpec("variance", "F32", (2,)),
    ),
    buffers=frozenset({"variance"}),
)
CUT = cut_model(SPEC, num_chunks=1, block_size=1024)
LAYOUT = replace(CUT, compression=Compression("progressive"))
START = {tensor.name: np.zeros(tensor.shape, np.float32) for tensor in SPEC.tensors}


def file_of(depth, weight, bias=0.0, variance=0.0):
    values = {"weight": weight, "bias": [bias], "variance": [variance] * 2}
    arrays = {name: np.asarray(each, np.float32) for name, each in values.items()}
    if depth == EXACT:
        return encode_plain_chunk(LAYOUT, 0, arrays)
    slices, bases = LAYOUT.slices(arrays, 0), base_slices(LAYOUT, 0, START)
    return b"".join(LayeredFiles(LAYOUT, 0).encode_layers(slices, bases, depth))


def combiner_of(files, weights):
    sources = [(str(k), k, float(weight)) for k, weight in enumerate(weights)]
    plan = AggregationPlan(LAYOUT, {0: sources})
    return Combiner(plan, lambda update, chunk: files[update], START, lambda _: START)


def noise(*seed):
    return np.random.default_rng(seed).standard_normal(6000)


@pytest.mark.parametrize("seed", range(30))
def test_no_value_moves_beyond_what_an_owner_has_sent(seed):
    rng = np.random.default_rng(seed)
    depths = rng.choice([1, 2, 3, 5, 7, EXACT], rng.integers(2, 6))
    changes = [noise(seed) + noise(seed, k) * rng.choice([0, 1, 10]) for k in range(len(depths))]
    files = [file_of(d, x * (rng.random(6000) < 0.8)) for d, x in zip(depths, changes, strict=True)]

    mean, *_ = combiner_of(files, rng.integers(1, 1000, len(files))).merge(0)

    sent = [START["weight"], *(decode_chunk_file(LAYOUT, 0, file, START)[0] for file in files)]
    assert (np.min(sent, axis=0) <= mean).all()
    assert (mean <= np.max(sent, axis=0)).all()


def test_a_shallow_update_has_about_the_effect_of_its_share():
    files = [file_of(3, noise(0)), *(file_of(7, noise(k)) for k in range(1, 10))]

    mean, *_ = combiner_of(files, [1] * 10).merge(0)

    assert mean @ noise(0) / (noise(0) @ noise(0)) == pytest.approx(0.1, rel=0.25)


def test_a_shallow_update_has_no_more_say_in_a_tensor_that_has_arrived():
    files = [file_of(5, noise(0), bias=200, variance=4), file_of(EXACT, noise(1), bias=-200)]

    _, bias, variance = combiner_of(files, [1, 1]).merge(0)

    assert abs(bias[0]) < 15
    assert variance.tolist() == [2, 2]


def test_an_update_with_invalid_layers_is_left_out():
    files = [file_of(7, noise(0)), file_of(7, noise(1))[:-1]]
    combiner = combiner_of(files, [1, 1])

    mean, *_ = combiner.merge(0)

    np.testing.assert_allclose(mean, decode_chunk_file(LAYOUT, 0, files[0], START)[0], rtol=1e-6)
    assert [each.owner for each in combiner.refused()] == ["1"]
