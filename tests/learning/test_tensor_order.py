"""The same model in two programs that register its modules in another order."""

from collections.abc import Sequence

import pytest
from torch import nn

from p2pfl_torrent.config import PeerConfig, tensor_order_in_swarm
from p2pfl_torrent.config.chunk_plan import plan_layout
from p2pfl_torrent.config.term_differences import model_term
from p2pfl_torrent.core.model.tensor_order import reorder_architecture, reorder_spec
from p2pfl_torrent.learning.architecture import architecture_of
from p2pfl_torrent.learning.state import describe


class Block(nn.Module):
    def __init__(self, *, flipped: bool) -> None:
        super().__init__()
        parts = [
            ("attention", nn.MultiheadAttention(8, 2)),
            ("norm", nn.LayerNorm(8)),
            ("feed_forward", nn.Sequential(nn.Linear(8, 16), nn.ReLU(), nn.Linear(16, 8))),
        ]
        for name, part in reversed(parts) if flipped else parts:
            self.add_module(name, part)


class Language(nn.Module):
    """A model with more tensors than the swarm's settings list."""

    def __init__(self, *, flipped: bool) -> None:
        super().__init__()
        self.tokens = nn.Embedding(32, 8)
        head = nn.Linear(8, 32, bias=False)
        if flipped:
            self.head = head
        self.blocks = nn.ModuleList(Block(flipped=flipped) for _ in range(24))
        if not flipped:
            self.head = head


class Tied(Language):
    """A model with an alias."""

    def __init__(self, *, flipped: bool) -> None:
        super().__init__(flipped=flipped)
        self.head.weight = self.tokens.weight


@pytest.mark.parametrize("model", [Language, Tied])
@pytest.mark.parametrize("theirs_flipped", [False, True])
def test_model_is_cut_as_in_the_founders_program(
    model: type[Language], theirs_flipped: bool
) -> None:
    ours, theirs = model(flipped=not theirs_flipped), model(flipped=theirs_flipped)
    spec, spec_there = describe(ours), describe(theirs)
    assert spec != spec_there
    order = tensor_order_in_swarm(spec, model_term(spec_there))
    assert order is not None
    assert reorder_spec(spec, order) == spec_there
    config = PeerConfig().with_values(chunk__architecture="transformer")
    architecture = reorder_architecture(architecture_of(ours, spec), order)
    layout = plan_layout(config, spec_there, architecture)
    assert layout == plan_layout(config, spec_there, architecture_of(theirs, spec_there))


def parts(names: Sequence[str], size: int = 4) -> nn.Module:
    return nn.ModuleDict({name: nn.Linear(size, size) for name in names})


def test_other_model_has_no_known_order() -> None:
    ours = describe(parts(["a", "b"]))
    for other in (parts(["a", "c"]), parts(["a"]), parts(["b", "a"], size=5)):
        assert tensor_order_in_swarm(ours, model_term(describe(other))) is None
    assert tensor_order_in_swarm(ours, "of another implementation") is None
    assert tensor_order_in_swarm(ours, model_term(ours)) == [tensor.name for tensor in ours.tensors]
