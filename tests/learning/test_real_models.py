"""Published architectures at their real size, encoded as chunk files and decoded."""

from collections.abc import Callable

import pytest
import torch
from torch import nn

from p2pfl_torrent.config import PeerConfig
from p2pfl_torrent.config.chunk_plan import plan_layout
from p2pfl_torrent.core.model.chunking import decode_plain_chunk, encode_plain_chunk, slice_of
from p2pfl_torrent.core.model.chunking_by_architecture import CHUNK_SIZE_RANGES
from p2pfl_torrent.learning.architecture import architecture_of
from p2pfl_torrent.learning.state import describe, to_arrays
from tests.core.small_models import same_bits
from tests.learning.real_models import ResNet18, bert, gpt2, torchvision_resnet18


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("make", "family", "first"),
    [
        (ResNet18, "cnn", "conv"),
        (bert, "large", "position"),
        (gpt2, "large", "wpe"),
    ],
)
def test_model_survives_in_chunks_of_its_family(
    make: Callable[[], nn.Module], family: str, first: str
) -> None:
    torch.manual_seed(0)
    model = make()
    spec = describe(model)
    made_of = architecture_of(model, spec)
    assert made_of.family == family
    layout = plan_layout(PeerConfig().with_values(federate__mode="swarm"), spec, made_of)
    assert first in " ".join(map(layout.slice_name, layout.chunks[0].slices))
    low, high = CHUNK_SIZE_RANGES[made_of.family]
    sizes = [chunk.payload_bytes for chunk in layout.chunks]
    assert max(sizes) <= high
    assert min(sizes[:-1]) >= low  # only the last one can be smaller
    arrays = to_arrays(model, spec)
    for chunk in layout.chunks:
        values = decode_plain_chunk(
            layout, chunk.index, encode_plain_chunk(layout, chunk.index, arrays)
        )
        for part, array in zip(chunk.slices, values, strict=True):
            assert same_bits(array, slice_of(arrays[spec.tensors[part.tensor].name], part))


def test_own_resnet18_has_torchvisions_chunks() -> None:
    ours, theirs = ResNet18(), torchvision_resnet18()
    layouts = []
    for model in (ours, theirs):
        spec = describe(model)
        layouts.append(
            plan_layout(
                (PeerConfig().with_values(federate__mode="swarm")),
                spec,
                architecture_of(model, spec),
            )
        )
    assert layouts[0].digest == layouts[1].digest


def test_own_resnet18_has_the_published_size() -> None:
    model = ResNet18()
    assert sum(weight.numel() for weight in model.parameters()) == 11_689_512
    assert model(torch.zeros(2, 3, 64, 64)).shape == (2, 1000)
