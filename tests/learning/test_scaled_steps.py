"""Scaffold and GradientStats see the true gradients of a step, however it is taken."""

import numpy as np
import pytest
import torch
from torch import nn

from p2pfl_torrent import ConfigError, GradientStats, PeerConfig, Scaffold
from p2pfl_torrent.config.chunk_plan import plan_layout
from p2pfl_torrent.learning.state import describe


def train(model, optimizer, way):
    """Take 9 steps. A scaler also skips the first two, whose gradients overflow."""
    scaler = torch.amp.GradScaler("cpu", enabled="scaler" in way)

    def backward(factor=1.0):
        optimizer.zero_grad()
        scaler.scale(factor * (model.weight - 1).square().sum()).backward()

    overflows = [1e38] * 2 if scaler.is_enabled() else []
    for factor in overflows + [1.0] * 9:
        if way == "closure":
            optimizer.step(backward)
        else:
            backward(factor)
            scaler.step(optimizer)
            scaler.update()


def parts(way):
    model = nn.Linear(2, 1, bias=False)
    nn.init.constant_(model.weight, 0.5)
    return model, torch.optim.SGD(model.parameters(), lr=0.05, fused="fused" in way)


def corrected(way):
    model, optimizer = parts(way)
    scaffold = Scaffold(model, optimizer)
    scaffold.begin({"weight:c": np.full((1, 2), 3, np.float32)}, None)
    train(model, optimizer, way)
    assert scaffold.problem() is None
    return model.weight.detach().numpy(), scaffold.controls()["weight:c"]


@pytest.mark.parametrize("way", ["scaler", "fused scaler", "closure"])
def test_scaffold_corrects_every_kind_of_step_alike(way):
    np.testing.assert_allclose(corrected(way), corrected("plain"), rtol=1e-5)


def test_gradient_statistics_are_unscaled():
    def moments(way):
        model, optimizer = parts(way)
        stats, layout = (
            GradientStats(model, optimizer),
            plan_layout(PeerConfig().with_values(federate__mode="swarm"), describe(model)),
        )
        stats.watch(layout, "snip", history_window=1, max_steps=9, from_samples=False)
        scaler = torch.amp.GradScaler("cpu", enabled="scaler" in way)
        scaler.scale(model.weight.square().sum()).backward()
        scaler.step(optimizer)
        return stats.snip(1, batch_size=1, use_cached=True)

    assert moments("fused scaler") == pytest.approx(moments("plain"))
    assert max(moments("plain")) == 0.5


def test_scaffold_notices_another_optimizer_and_a_late_momentum():
    model, optimizer = parts("plain")
    scaffold = Scaffold(model, optimizer)
    scaffold.begin({"weight:c": np.zeros((1, 2), np.float32)}, None)
    train(model, torch.optim.SGD(model.parameters(), lr=0.1), "plain")
    assert "'weight' has changed without a step of the optimizer" in scaffold.problem()
    torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.1, total_steps=9)
    with pytest.raises(ConfigError, match="momentum=0"):
        train(model, optimizer, "plain")
