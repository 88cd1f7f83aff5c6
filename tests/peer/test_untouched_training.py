"""A peer leaves the user's training as it is, and points out training that has no effect."""

import pytest
import torch
from torch import nn

from p2pfl_torrent import Peer, join
from tests.peer.sites import are_equal, weights

ALONE = {"bittorrent.enable": False, "federate.total_round_num": 3}


def trained(evaluate):
    torch.manual_seed(0)
    model = nn.Sequential(
        nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Dropout(), nn.BatchNorm1d(4).eval()
    )
    with Peer(ALONE, model, evaluate=evaluate) as peer:
        for _ in peer.rounds():
            model(torch.randn(8, 4)).square().mean().backward()
            model[0].weight.data -= 0.1 * model[0].weight.grad
            peer.exchange(8)
    return weights(model)


@pytest.mark.thorough
@pytest.mark.parametrize(
    "effect",
    [
        lambda model: model.eval(),
        lambda model: model.eval().train(),
        lambda model: model(torch.ones(2, 4)),
        lambda _: torch.manual_seed(1),
        lambda _: torch.set_grad_enabled(False),
    ],
    ids=["mode", "frozen norm layer", "statistics", "seed", "gradients"],
)
def test_evaluate_does_not_change_the_training(effect):
    def evaluate(model):
        effect(model)
        return {"score": 1.0}

    with torch.enable_grad():
        assert are_equal(trained(None), trained(evaluate))


def test_a_model_that_stops_learning_after_round_one_is_pointed_out(capsys):
    model = nn.Linear(2, 2)
    with join(model, config=ALONE) as peer:
        for round in peer.rounds():
            model.bias.data += round == 1
            peer.exchange(4)
    [line] = [line for line in capsys.readouterr().err.splitlines() if "has not changed" in line]
    assert "round 2" in line


def test_running_statistics_do_not_count_as_training(capsys):
    with join(nn.BatchNorm1d(2), config=ALONE) as peer:
        peer.model(torch.randn(4, 2))
        peer.exchange(4)
    assert "has not changed" in capsys.readouterr().err
