"""Complex weights are averaged, and a base may have any dtype that safetensors stores."""

import runpy
from pathlib import Path

import pytest
import torch
import trio
from safetensors.torch import load_file, save_file
from torch import nn

import p2pfl_torrent.cli
from p2pfl_torrent import GradientStats, Scaffold
from p2pfl_torrent.cli import main
from tests.peer.sites import Sites


def bits(state):
    return {n: (t.dtype, t.shape, t.flatten().view(torch.uint8).tolist()) for n, t in state.items()}


async def export_and_verify(sites, *options):
    file = sites.folder / "exported.safetensors"
    for arguments in (["export", sites.state_dir(0), file, *options], ["verify", file]):
        assert await trio.to_thread.run_sync(main, list(map(str, arguments))) == 0
    return load_file(file)


@pytest.mark.parametrize("dtype", ["float8_e4m3fn", "float8_e5m2", "uint16", "uint64", "complex64"])
async def test_a_base_of_a_dtype_that_is_not_exchanged_is_exported(dtype, tmp_path):
    model = nn.Linear(2, 2)
    model.base = nn.Parameter(
        torch.tensor([1.0, 2.0]).to(getattr(torch, dtype)), requires_grad=False
    )
    save_file(model.state_dict(), tmp_path / "base.safetensors")
    sites = Sites(tmp_path, 2, {"chunk": {"frozen": "compare"}})
    first, _ = await sites.run(model)

    exported = await export_and_verify(sites, "--base", tmp_path / "base.safetensors")
    assert bits(exported) == bits(first.final)


def fourier():
    model = nn.Linear(2, 2)
    model.modes = nn.Parameter(torch.zeros(3, dtype=torch.complex64))
    return model


@pytest.mark.parametrize(
    "settings",
    [
        {},
        {"federate": {"drift_correction": True}},
        {"federate": {"aggregator": "scaffold"}},
        {"chunk": {"importance_method": "magnitude"}},
    ],
    ids=["plain", "drift", "scaffold", "gradients"],
)
async def test_complex_weights_are_averaged_and_exported(settings, tmp_path):
    optimizers = {}

    def options(site):
        optimizer = optimizers[site.number] = torch.optim.SGD(site.model.parameters(), lr=1)
        if "chunk" in settings:
            return {"gradients": GradientStats(site.model, optimizer)}
        if "aggregator" in settings.get("federate", ()):
            return {"controls": Scaffold(site.model, optimizer)}
        return {"optimizer": optimizer}

    async def train(site, round):
        for parameter in site.model.parameters():
            parameter.grad = torch.ones_like(parameter)
        site.model.modes.grad *= [-2, -4j][site.number]
        optimizers[site.number].step()

    sites = Sites(tmp_path, 2, settings)
    first, second = await sites.run(fourier(), train, options=options)
    assert first.model.modes.tolist() == second.model.modes.tolist() == [2 + 4j] * 3
    assert bits(await export_and_verify(sites)) == bits(first.final)


def test_the_program_of_init_saves_weights_that_share_memory(tmp_path):
    def make_model():
        parts = [nn.LSTM(2, 2), nn.Embedding(2, 2), nn.Linear(2, 2), nn.Conv2d(2, 2, 2)]
        model = nn.ModuleList(parts).to(memory_format=torch.channels_last)
        model[2].weight = model[1].weight
        weights = list(model[0].parameters())  # as cuDNN holds them
        buffer = torch.cat([each.detach().flatten() for each in weights])
        for weight, part in zip(weights, buffer.split([w.numel() for w in weights]), strict=True):
            weight.data = part.view_as(weight)
        return model

    template = Path(p2pfl_torrent.cli.__file__).parent / "commands" / "train.py.txt"
    model, loaded = make_model(), make_model()
    runpy.run_path(str(template))["save"](model, tmp_path / "model.safetensors")
    loaded.load_state_dict(load_file(tmp_path / "model.safetensors"))
    assert bits(loaded.state_dict()) == bits(model.state_dict())
