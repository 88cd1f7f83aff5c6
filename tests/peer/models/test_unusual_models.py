"""Unusual modules can be exchanged, or ``Peer(...)`` refuses them with one sentence."""

from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
import torch
from msgspec.structs import replace
from torch import nn

from p2pfl_torrent import GradientStats, Peer, PeerConfig, Scaffold
from p2pfl_torrent.core.errors import ConfigError
from p2pfl_torrent.peer.model.local_model import LocalModel
from tests.torchscript import scripted


def with_buffer(value: torch.Tensor) -> nn.Module:
    model = nn.Linear(2, 2)
    model.register_buffer("extra", value)
    return model


class NumberedState(nn.Linear):
    def state_dict(self, *arguments: Any, **options: Any) -> Any:
        return {0: self.weight}


class Uninitialised(nn.Module):
    def __init__(self) -> None:
        pass  # and so torch knows nothing of it


REFUSED: dict[str, tuple[Callable[[], Any], str]] = {
    "nothing": (lambda: None, "The model is None: it must be a torch.nn.Module."),
    "weights": (lambda: {"w": 1}, "The model is {'w': 1}: it must be a torch.nn.Module."),
    "a class": (lambda: nn.Linear, "it must be a torch.nn.Module."),
    "nested": (
        lambda: with_buffer(torch.nested.nested_tensor([torch.ones(2), torch.ones(3)])),
        "'extra' is nested, and its parts have shapes of their own",
    ),
    "numbered": (
        lambda: NumberedState(2, 2),
        "This NumberedState cannot be exchanged (AttributeError: ",
    ),
    "unready": (Uninitialised, "This Uninitialised cannot be exchanged (AttributeError: "),
}


@pytest.mark.filterwarnings("ignore:The PyTorch API of nested tensors")
@pytest.mark.parametrize("kind", REFUSED)
def test_models_that_cannot_be_exchanged_are_refused_before_joining(kind: str) -> None:
    build, reason = REFUSED[kind]
    with pytest.raises(ConfigError) as raised:
        Peer(PeerConfig(), build())
    assert reason in str(raised.value)
    assert "\n" not in str(raised.value)


@pytest.mark.filterwarnings("ignore:`torch.jit")
@pytest.mark.parametrize("policy", ["average", "local", "recalibrate"])
def test_a_torchscript_model_has_the_same_tensors_as_its_module(policy: str) -> None:
    model = nn.Sequential(nn.Linear(2, 2), nn.BatchNorm1d(2))
    config = PeerConfig().with_values(chunk__norm_policy=policy)

    def local(model: nn.Module) -> LocalModel:
        return LocalModel(config, model, evaluate=None, optimizer=None, calibration=[])

    script = local(scripted(model))
    assert script.spec == replace(local(model).spec, compared=())  # its layers hide their classes
    changed = {name: np.asarray(array + 1) for name, array in script.copy().items()}
    script.load(changed)
    for name, array in script.arrays().items():
        assert np.array_equal(array, changed[name])


ALONE = PeerConfig().with_values(bittorrent__enable=False, federate__total_round_num=2)


@pytest.mark.thorough
@pytest.mark.parametrize("policy", ["average", "recalibrate"])
def test_a_model_that_was_made_in_inference_mode_takes_part(policy: str, tmp_path) -> None:
    config = ALONE.with_values(chunk__norm_policy=policy, storage__state_dir=tmp_path)
    with torch.inference_mode():
        first, second = (nn.Sequential(nn.Linear(2, 2), nn.BatchNorm1d(2)) for _ in range(2))
    for model in (first, second):
        with Peer(config, model, calibration=[torch.eye(2)]) as peer:
            peer.exchange(num_samples=1)
    assert second[0].weight.equal(first[0].weight)


def test_an_evaluation_in_inference_mode_may_replace_a_buffer() -> None:
    model = with_buffer(torch.zeros(2))
    with Peer(ALONE, model) as peer:
        for _ in peer.rounds():
            with torch.inference_mode():
                model.extra = model.extra + 1
            peer.exchange(num_samples=1)
    assert model.extra.tolist() == [2, 2]


def trained_embedding(method: str, *, is_sparse: bool) -> torch.Tensor:
    torch.manual_seed(0)
    model = nn.Embedding(10, 4, sparse=is_sparse)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    rows, targets = torch.tensor([1, 2]), torch.ones(2, 4)
    config = ALONE.with_values(
        federate__aggregator="scaffold",
        chunk__importance_method=method,
        chunk__importance_config__snip__use_cached=False,
    )
    samples = (
        {"loss": nn.functional.mse_loss, "samples": (rows, targets)} if method == "snip" else {}
    )
    gradients, controls = GradientStats(model, optimizer, **samples), Scaffold(model, optimizer)
    with Peer(config, model, gradients=gradients, controls=controls) as peer:
        for round in peer.rounds():
            for _ in range(2):
                optimizer.zero_grad(set_to_none=round == 1)
                nn.functional.mse_loss(model(rows + round), targets).backward()
                optimizer.step()
            peer.exchange(num_samples=2)
    return model.weight.detach()


@pytest.mark.thorough
@pytest.mark.parametrize("method", ["magnitude", "snip", "fisher"])
def test_sparse_gradients_give_the_same_model_as_dense_ones(method: str) -> None:
    sparse, dense = (trained_embedding(method, is_sparse=each) for each in (True, False))
    torch.testing.assert_close(sparse, dense)
