"""All sites are warned if one site's change is far out of line, and can go back."""

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

from tests.peer.sites import OVERLAP, SECURE, Sites, are_equal

AUTO = {"federate": {"mode": "auto"}}
NESTEROV = {"federate": {"aggregator": "nesterov"}}
FOUR_ROUNDS = {"federate": {"total_round_num": 4}}


def network(*norm):
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(16, 16), *norm, nn.ReLU(), nn.Linear(16, 4))


def fit(site, *, scale=1.0, steps=8, rate=0.1):
    generator = torch.Generator().manual_seed(site.number)
    for x in torch.rand(steps, 16, 16, generator=generator):
        site.model.zero_grad()
        nn.functional.cross_entropy(site.model(scale * x), x[:, :4].argmax(1)).backward()
        for parameter in site.model.parameters():
            parameter.data -= rate * parameter.grad


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("settings", "bad_round", "norm"),
    [
        (AUTO, 1, []),
        (AUTO, 3, [nn.BatchNorm1d(16)]),
        (SECURE, 3, []),
        (OVERLAP, 2, []),
        ({}, 4, []),
    ],
    ids=["first round", "norm layer", "masked", "overlap", "last round"],
)
async def test_a_round_on_unscaled_data_warns_every_site(tmp_path, settings, bad_round, norm):
    async def train(site, round):
        fit(site, scale=255 if (site.number, round) == (1, bad_round) else 1)

    sites = Sites(tmp_path, 3, settings, FOUR_ROUNDS)
    first, *_ = await sites.run(network(*norm), train)
    name = f"before-round-{bad_round}.safetensors"
    [own] = sites.warned(f"In round {bad_round}, this site's change was far out of line")
    assert str(sites.state_dir(1) / name) in own
    assert len(sites.warned(f"In round {bad_round}, another site's change")) == 2
    if settings is not OVERLAP:  # with which a site trains from other weights than the average
        assert are_equal(first.starts[bad_round], load_file(sites.state_dir(0) / name))


@pytest.mark.thorough
@pytest.mark.parametrize("settings", [(SECURE, NESTEROV), (SECURE,), (AUTO, NESTEROV)])
async def test_round_1_warns_its_outlier_despite_masks_and_an_outer_step(tmp_path, settings):
    async def train(site, round):
        site.model[0].weight.data[site.number] += 2.0 if site.number == 1 else 0.1

    sites = Sites(tmp_path, 3, *settings, {"federate": {"total_round_num": 1}})
    await sites.run(network(), train)
    [own] = sites.warned("In round 1, this site's change was far out of line")
    assert str(sites.state_dir(1)) in own


@pytest.mark.thorough
@pytest.mark.parametrize("settings", [(AUTO,), (SECURE,), (SECURE, NESTEROV)])
async def test_unequal_sites_and_a_rising_learning_rate_are_in_line(tmp_path, settings):
    model, steps = nn.Linear(16, 4, bias=False), [1, 20, 60]
    nn.init.zeros_(model.weight)

    async def train(site, round):
        fit(site, steps=steps[site.number], rate=0.001 if round == 1 else 0.01)

    sites = Sites(tmp_path, 3, *settings, FOUR_ROUNDS)
    await sites.run(model, train, samples=lambda number, _: 16 * steps[number])
    assert not (sites.warned("out of line") if SECURE in settings else sites.warnings)
