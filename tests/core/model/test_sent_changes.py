"""A stored update that holds a change counts as the start plus that change, with any codec."""

from dataclasses import replace

import numpy as np
import pytest
from safetensors import deserialize

from p2pfl_torrent.core.model.aggregation import AggregationPlan
from p2pfl_torrent.core.model.chunk_files import encode_chunk_file
from p2pfl_torrent.core.model.chunking import cut_model, encode_plain_chunk
from p2pfl_torrent.core.model.compression import Compression
from p2pfl_torrent.core.model.tensors import ModelSpec, TensorSpec

NAMES = ("weight", "frozen", "variance")
SPEC = ModelSpec(
    tuple(TensorSpec(name, "F32", (8, 64)) for name in NAMES),
    buffers=frozenset({"variance"}),
    frozen=frozenset({"frozen"}),
)
FROZEN = np.random.default_rng(0).standard_normal((8, 64), np.float32)


def model(weight: float, variance: float) -> dict[str, np.ndarray]:
    filled = (np.full((8, 64), each, np.float32) for each in (weight, variance))
    return {"frozen": FROZEN, **dict(zip(("weight", "variance"), filled, strict=True))}


def merged(codec: str, start, whole, changes) -> dict[str, np.ndarray]:
    layout = replace(cut_model(SPEC, num_chunks=1, block_size=1024), compression=Compression(codec))
    files = {
        update: encode_plain_chunk(layout, 0, arrays)
        if layout.compression.is_layered
        else b"".join(encode_chunk_file(layout, 0, arrays))
        for update, arrays in {b"whole": whole, b"change": changes}.items()
    }
    assert deserialize(files[b"change"])
    sources = {0: [("a", b"whole", 1.0), ("b", b"change", 1.0)]}
    result = {}
    outcome = AggregationPlan(layout, sources, changes={b"change"}).merge(
        lambda update, _: files[update],
        start,
        lambda part, values: result.update({NAMES[part.tensor]: np.array(values)}),
        lambda _: start,
    )
    assert not outcome.refused
    return result


@pytest.mark.parametrize("codec", ["none", "fp16", "bf16", "int8", "progressive"])
def test_old_weights_undo_nothing(codec) -> None:
    changes = model(2, variance=4)
    result = merged(codec, model(10, variance=1), model(14, variance=2), changes)
    assert result["weight"] == pytest.approx(10 + (4 + 2) / 2)
    assert (result["variance"] == 3).all()
    assert (result["frozen"] == FROZEN).all()


def test_a_mask_stays_infinite() -> None:
    start, whole, changes = (model(each, 1) for each in (10, 14, 2))
    start["weight"][0] = whole["weight"][0] = -np.inf
    changes["weight"][0] = 0
    result = merged("none", start, whole, changes)
    assert (result["weight"][0] == -np.inf).all()
    assert (result["weight"][1:] == 13).all()
