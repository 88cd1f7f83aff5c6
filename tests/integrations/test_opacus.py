"""Models and optimizers that Opacus has wrapped."""

import pytest
import torch
from opacus import GradSampleModule, PrivacyEngine
from opacus.optimizers import DPOptimizer
from safetensors.torch import load_file
from torch import nn
from torch.utils.data import DataLoader

from p2pfl_torrent import GradientStats
from tests.integrations.test_site import alone
from tests.peer.sites import Sites


def model_of(number, wrapped=(0, 1)):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(64, 100), nn.Linear(100, 64))
    return GradSampleModule(model) if number in wrapped else model


def have_equal_parameters(one, other):
    return all(map(torch.equal, one.model.parameters(), other.model.parameters(), strict=True))


@pytest.mark.thorough
async def test_wrapped_and_plain_models_share_a_swarm(tmp_path):
    one, other = await Sites(tmp_path, 2).run(lambda number: model_of(number, wrapped=[0]))

    assert have_equal_parameters(one, other)


@pytest.mark.thorough
@pytest.mark.parametrize("pattern", ["1.*", "_module.1.*"])
async def test_patterns_name_tensors_with_or_without_the_wrapper(tmp_path, pattern):
    one, other = await Sites(tmp_path, 2, {"chunk": {"exclude": [pattern]}}).run(model_of)

    assert torch.equal(one.final["_module.0.bias"], other.final["_module.0.bias"])
    assert not torch.equal(one.final["_module.1.bias"], other.final["_module.1.bias"])


@pytest.mark.thorough
async def test_a_stored_run_keeps_the_wrapper_in_its_names(tmp_path):
    sites = Sites(tmp_path, 2)
    await sites.run(model_of, changes=lambda _: {"chunk": {"include": ["_module.*"]}})
    sites.settings["federate"]["total_round_num"] = 3

    one, other = await sites.run(model_of)

    assert list(one.reports) == [3]
    assert have_equal_parameters(one, other)


async def test_gradient_stats_read_the_private_gradients(tmp_path):
    optimizers = {}

    def options(site):
        optimizer = optimizers[site.number] = DPOptimizer(
            torch.optim.SGD(site.model.parameters(), lr=0.1),
            noise_multiplier=1.0,
            max_grad_norm=1.0,
            expected_batch_size=4,
        )
        return {"gradients": GradientStats(site.model, optimizer), "optimizer": optimizer}

    async def train(site, round):
        optimizers[site.number].zero_grad()
        site.model(torch.ones(4, 64)).mean().backward()
        optimizers[site.number].step()

    sites = Sites(tmp_path, 2, {"chunk": {"importance_method": "magnitude"}})

    one, other = await sites.run(model_of, train, options=options)

    assert one.reports[2].importance_method == "magnitude"
    assert have_equal_parameters(one, other)


@pytest.mark.thorough
@pytest.mark.filterwarnings("ignore:Full backward hook")
@pytest.mark.parametrize("passes_wrapper", [True, False])
async def test_only_gradients_with_noise_reach_the_correction_of_drift(tmp_path, passes_wrapper):
    """The mean gradient that is sent equals the change of the weights, which Opacus protects."""
    optimizers = {}

    def options(site):
        plain = torch.optim.SGD(site.model.parameters(), lr=1)
        private = DPOptimizer(plain, noise_multiplier=1.0, max_grad_norm=1.0, expected_batch_size=4)
        optimizers[site.number] = private
        return {"optimizer": private if passes_wrapper else plain}

    async def train(site, round):
        optimizer = optimizers[site.number]
        for is_skipped in (True, False, True):  # as BatchMemoryManager splits batches
            optimizer.zero_grad()
            (1000 * site.model(torch.ones(4, 64))).mean().backward()
            optimizer.signal_skip_step(is_skipped)
            optimizer.step()

    sites = Sites(tmp_path, 2, {"federate": {"drift_correction": "on", "total_round_num": 1}})
    one, _ = await sites.run(model_of, train, options=options)

    state = load_file(sites.state_dir(0) / "checkpoints" / "round-1.safetensors")
    for name, start in one.starts[1].items():
        noisy_gradient = start - one.final[name]
        assert noisy_gradient.std() > 0.1
        sent = state[f"{name.removeprefix('_module.')}:c"]
        torch.testing.assert_close(sent, noisy_gradient / 2)


@pytest.mark.thorough
@pytest.mark.filterwarnings("ignore:Full backward hook")
async def test_only_gradients_with_noise_reach_the_correction_for_adam(tmp_path):
    """Half of the inputs are 0, so their columns would have sizes of 0 without the noise."""
    optimizers = {}

    def options(site):
        plain = torch.optim.Adam(site.model.parameters())
        private = DPOptimizer(plain, noise_multiplier=1.0, max_grad_norm=1.0, expected_batch_size=4)
        optimizers[site.number] = private
        return {"optimizer": private}

    async def train(site, round):
        for _ in range(2):
            optimizers[site.number].zero_grad()
            site.model(torch.ones(4, 64) * (torch.arange(64) % 2)).mean().backward()
            optimizers[site.number].step()

    sites = Sites(tmp_path, 2, {"federate": {"adam_correction": "on", "total_round_num": 1}})
    await sites.run(model_of, train, options=options)

    state = load_file(sites.state_dir(0) / "checkpoints" / "round-1.safetensors")
    assert state[":gradient_sizes"].min() > 0
    assert not sites.warned("adam_correction")


@pytest.mark.filterwarnings("ignore::UserWarning")  # of Opacus
def test_a_step_takes_the_loss_of_ghost_clipping():
    plain = nn.Linear(4, 2)
    model, _, criterion, _ = PrivacyEngine().make_private(
        module=plain,
        optimizer=torch.optim.SGD(plain.parameters(), lr=0.1),
        data_loader=DataLoader(torch.ones(2, 4)),
        noise_multiplier=1.0,
        max_grad_norm=1.0,
        grad_sample_mode="ghost",
    )
    site = alone(model, rounds=1)
    loss = criterion(model(torch.ones(2, 4)), torch.tensor([0, 1]))

    site.step(loss)

    assert site.reports[0].metrics == {"loss": loss.item()}
