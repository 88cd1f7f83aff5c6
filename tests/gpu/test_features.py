"""Every feature that touches a tensor, at a site with a GPU beside one with a CPU."""

import copy
from functools import partial

import pytest
import torch
import trio
from safetensors.torch import load_file, save_file
from torch import nn
from torch.nn.functional import cross_entropy

from p2pfl_torrent import GradientStats, Peer, Scaffold, UpdateError
from p2pfl_torrent.cli import main
from p2pfl_torrent.learning.demo.datasets import Dataset
from p2pfl_torrent.learning.demo.trainer import Trainer
from p2pfl_torrent.learning.proximal import proximal_term
from p2pfl_torrent.learning.tensor_bytes import checksum
from tests.gpu.processes import alone, gpu, in_process, is_pretended, needs_the_device
from tests.peer.sites import NOISE, OVERLAP, SECURE, Sites, merged

pytestmark = [needs_the_device, pytest.mark.slow]

AUTO = {"federate": {"mode": "auto"}}
X = torch.randn(16, 8, generator=torch.Generator().manual_seed(0))
Y = torch.arange(16) % 8


def method(name):
    return {"chunk": {"importance_method": name}}


FEATURES = {  # the settings, and what the peers get
    "auto": (AUTO, ""),
    "bfloat16": (AUTO, ""),
    "overlap": (merged(OVERLAP, {"chunk": {"compression": "int8"}}), ""),
    "reset": ({"federate": {"aggregator": "nesterov", "on_merge": "reset"}}, ""),
    "noise": (merged(NOISE, {"chunk": {"norm_policy": "recalibrate"}}), "calibration"),
    "secure sums": (SECURE, ""),
    "scaffold": ({"federate": {"aggregator": "scaffold"}}, "controls"),
    "corrections": (
        merged(AUTO, {"federate": {"drift_correction": "on"}, "chunk": {"norm_policy": "restate"}}),
        "",
    ),
    "magnitude": (method("magnitude"), "gradients"),
    "snip": (method("snip"), "gradients"),
    "fisher": (method("fisher"), "gradients"),
    "fisher of samples": (method("fisher"), "samples"),
}


def network():
    """It has a frozen layer, buffers of floats and integers, and a tied weight."""
    torch.manual_seed(0)
    frozen = nn.Linear(8, 512).requires_grad_(False)
    model = nn.Sequential(frozen, nn.Linear(512, 8), nn.BatchNorm1d(8), nn.Tanh())
    model.extend([nn.Linear(8, 8), nn.Linear(8, 8)])
    model[5].weight = model[4].weight
    return model


def without_float64():
    from tests.gpu.pretended import missing_dtypes

    missing_dtypes.add(torch.float64)


def refusals():
    ones = torch.ones(2, device=gpu())
    with pytest.raises(TypeError):
        ones.numpy()
    with pytest.raises(RuntimeError, match="same device"):
        ones + torch.ones(2)
    if is_pretended():
        without_float64()
        with pytest.raises(TypeError, match="float64"):
            ones.double()
    with pytest.raises(RuntimeError, match="generator"):
        ones.normal_(generator=torch.Generator())
    ones.cpu().add_(1)
    return (ones * torch.tensor(3)).tolist()


def test_the_device_refuses_what_a_gpu_refuses():
    assert in_process(refusals) == [3, 3]


def train_together(feature, folder, has_float64=True, moves_late=False):
    (settings, given), count = FEATURES[feature], 3 if feature == "secure sums" else 2
    dtype = torch.bfloat16 if feature == "bfloat16" else torch.float32
    devices, optimizers = [gpu(), *["cpu"] * (count - 1)], {}
    if not has_float64:
        without_float64()

    def options(site):
        model = site.model.to("cpu" if moves_late else devices[site.number], dtype)
        optimizer = optimizers[site.number] = torch.optim.SGD(model.parameters(), lr=0.1)
        more = {
            "calibration": lambda: [X],
            "controls": partial(Scaffold, model, optimizer),
            "gradients": partial(GradientStats, model, optimizer),
            "samples": partial(GradientStats, model, optimizer, loss=cross_entropy, samples=(X, Y)),
        }
        found = {given.replace("samples", "gradients"): more[given]()} if given else {}
        return {"optimizer": optimizer, "evaluate": lambda m: {"loss": m[1].bias.sum()}, **found}

    async def train(site, round):
        start = copy.deepcopy(dict(site.model.named_parameters()))
        for step in range(9):
            device = "cpu" if moves_late and (round, step) == (1, 0) else devices[site.number]
            site.model.to(device).zero_grad()
            loss = cross_entropy(site.model((X + site.number).to(device, dtype)), Y.to(device))
            (loss + proximal_term(site.model, start, 0.01)).backward()
            optimizers[site.number].step()

    run = Sites(folder, count, settings)
    ours, theirs, *_ = trio.run(partial(run.run, network(), train, options=options))
    assert len(ours.reports[2].counted) == count
    assert {tensor.device for tensor in ours.final.values()} == {gpu()}
    for name, parameter in ours.model.named_parameters():
        assert torch.equal(parameter.cpu(), theirs.final[name]), name
    assert not torch.equal(theirs.final["1.weight"], theirs.starts[1]["1.weight"])
    assert not run.warned("frozen tensors")


@pytest.mark.parametrize("feature", FEATURES)
def test_both_sites_end_with_one_model(feature, tmp_path):
    in_process(train_together, feature, tmp_path)


@pytest.mark.parametrize(
    "feature", ["auto", "corrections", "scaffold", "magnitude", "snip", "fisher"]
)
def test_a_device_without_float64(feature, tmp_path):
    in_process(train_together, feature, tmp_path, False, pretended=True)


@pytest.mark.parametrize("feature", ["auto", "corrections", "scaffold", "snip", "fisher"])
def test_a_model_that_moves_to_the_device_in_a_round(feature, tmp_path):
    in_process(train_together, feature, tmp_path, True, True)


def built_in_trainer():
    if is_pretended():
        without_float64()
    data = Dataset(X.view(16, 1, 2, 4).numpy(), Y.numpy(), 8)
    model = nn.Sequential(nn.Flatten(), nn.Linear(8, 8))
    trainer = Trainer(model, data, batch_size=4, lr=0.1, momentum=0.5, proximal=0.1, device=gpu())
    before, stats = trainer.evaluate(data).loss, trainer.gradient_stats(with_samples=True)
    with Peer(alone(chunk__importance_method="fisher"), model, gradients=stats) as peer:
        for _ in peer.rounds():
            peer.exchange(16, {"loss": trainer.train(2).loss})
    assert trainer.evaluate(data).loss < before


def test_the_built_in_trainer_learns():
    in_process(built_in_trainer)


def frozen_part(folder):
    save_file({k: v.clone() for k, v in network().state_dict().items()}, base := folder / "base")
    model = network().to(gpu())
    assert checksum(model[0].weight) == checksum(model[0].weight.cpu())
    config = alone(federate__mode="auto", storage__state_dir=str(folder / "state"))
    with Peer(config, model) as peer:
        model[1].bias.data += 1
        peer.exchange(1)
        assert main(["export", str(folder / "state"), str(folder / "out"), f"--base={base}"]) == 0
        state = {name: tensor.cpu() for name, tensor in model.state_dict().items()}
        torch.testing.assert_close(load_file(folder / "out"), state, rtol=0, atol=0)
        model[0].weight.data[3, 3] += 1e-6
        with pytest.raises(UpdateError, match=r"has trained or changed 0\.weight, but"):
            peer.exchange(1)


def test_frozen_tensors_are_checked_on_the_device_and_found_in_a_base(tmp_path):
    in_process(frozen_part, tmp_path)


def shared_buffer(folder, moves_late):
    def make(number):
        weights = torch.tensor([1.0, 3.0])
        losses = [nn.CrossEntropyLoss(weights), nn.CrossEntropyLoss(weights)]
        model = nn.ModuleList([nn.Linear(8, 2), *losses])
        return model.to(gpu()) if number and not moves_late else model

    async def train(site, round):
        site.model.to(gpu() if site.number else "cpu")
        site.model[0].bias.data += site.number + 1

    run = Sites(folder, 2)
    for site in trio.run(run.run, make, train):
        assert len(site.reports[2].counted) == 2
        assert site.final["2.weight"].tolist() == [1, 3]
    assert not run.warned("")


@pytest.mark.parametrize("moves_late", [False, True])
def test_a_buffer_that_only_the_cpu_shares_between_modules(moves_late, tmp_path):
    in_process(shared_buffer, tmp_path, moves_late)
