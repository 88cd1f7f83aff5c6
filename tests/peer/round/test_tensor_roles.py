"""Frozen parameters and buffers keep their meaning in every stage of a round."""

import pytest
import torch
from torch import nn

from p2pfl_torrent import UpdateError
from tests.peer.sites import (
    NOISE,
    REDUCE,
    SECURE,
    Sites,
    are_equal,
    merged,
    nudge,
    rounded,
    weights,
)

SENT = {"chunk": {"frozen": "send"}}
INT8, FEDADAM = {"chunk": {"compression": "int8"}}, {"federate": {"aggregator": "fedadam"}}


def frozen_body():
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(64, 100), nn.Linear(100, 50))
    model[0].requires_grad_(False)
    return model


def is_body_unchanged(site):
    return are_equal(weights(site.model[0]), weights(frozen_body()[0]))


@pytest.mark.thorough
@pytest.mark.parametrize(
    "settings",
    [
        NOISE,
        merged(SECURE, NOISE),
        merged(INT8, FEDADAM),
        merged(REDUCE, INT8),
        {"chunk": {"compression": "bf16"}, "federate": {"mode": "neighbour"}},
    ],
    ids=["noise", "masked noise", "int8 and fedadam", "int8 in reduce", "bf16 among neighbours"],
)
async def test_frozen_parameters_keep_their_bits(tmp_path, settings):
    results = await Sites(tmp_path, 3, SENT, settings).run(frozen_body())

    assert all(map(is_body_unchanged, results))
    assert not torch.equal(results[0].model[1].weight, frozen_body()[1].weight)


@pytest.mark.thorough
async def test_a_site_that_trains_a_frozen_parameter_adds_all_of_its_noise(tmp_path):
    async def train(site, round):
        site.model[0].requires_grad_(site.number == 0)
        await nudge(site, round)

    sites = Sites(tmp_path, 4, SENT, SECURE, NOISE, {"federate": {"total_round_num": 1}})

    first, *_ = await sites.run(frozen_body(), train)

    noise_in_sum = 4 * (first.model[0].weight - frozen_body()[0].weight).detach()
    assert float(noise_in_sum.std()) == pytest.approx(1.0, rel=0.1)


@pytest.mark.thorough
@pytest.mark.parametrize("settings", [NOISE, INT8], ids=["noise", "int8"])
async def test_a_parameter_that_is_frozen_later_is_named(tmp_path, settings):
    async def train(site, round):
        site.model[0].requires_grad_(False)
        await nudge(site, round)

    sites = Sites(tmp_path, 2, settings)

    await sites.run(frozen_body().requires_grad_(), train)

    assert len(sites.warned("training did not change '0.weight'")) == 2


@pytest.mark.parametrize("mode", [{}, REDUCE], ids=["swarm", "reduce"])
async def test_a_server_optimizer_rests_from_the_round_in_which_a_layer_is_frozen(tmp_path, mode):
    async def train(site, round):
        site.model[0].requires_grad_(round == 1)
        await nudge(site, round)

    first, _ = await Sites(tmp_path, 2, SENT, FEDADAM, mode).run(frozen_body(), train)

    assert torch.equal(first.after[2]["0.weight"], first.after[1]["0.weight"])
    assert not torch.equal(first.after[2]["1.weight"], first.after[1]["1.weight"])


@pytest.mark.thorough
@pytest.mark.parametrize("mode", [{}, REDUCE, SECURE], ids=["swarm", "reduce", "secure sums"])
async def test_a_server_optimizer_steps_from_the_exact_mean_of_bfloat16(tmp_path, mode):
    model = nn.Embedding(400, 16).bfloat16()
    nn.init.ones_(model.weight)

    async def train(site, round):
        with torch.no_grad():
            site.model.weight[site.number :: 4] += 2**-7  # one unit in the last place

    settings = {"federate": {"server_lr": 0.1, "total_round_num": 1}}
    first, *_ = await Sites(tmp_path, 4, mode, FEDADAM, settings).run(model, train, samples=1000)

    change = 2**-7 / 4
    stepped = torch.full((400, 16), 1 + 0.1 * 0.1 * change / (0.1 * change + 0.001))
    assert torch.equal(first.model.weight, rounded(stepped, torch.bfloat16, "weight", round=1))


def with_buffer(values):
    model = nn.Linear(4, 2)
    model.register_buffer("measured", values)
    return model


def setting_buffer(values_of):
    async def train(site, round):
        await nudge(site, round)
        site.model.measured.copy_(torch.as_tensor(values_of(site.number)))

    return train


@pytest.mark.thorough
async def test_secure_sums_keep_the_sign_of_a_variance(tmp_path):
    starts = torch.linspace(0.5, 1.5, 100)

    first, *_ = await Sites(tmp_path, 3, SECURE).run(
        with_buffer(starts), setting_buffer(lambda number: 1e-20), samples=1
    )

    assert 0 <= float(first.model.measured.min()) < float(first.model.measured.max()) < 2e-4


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("start", "value"), [(torch.tensor(torch.inf), 0.5), (torch.tensor(0), 10**10)]
)
async def test_secure_sums_refuse_by_name_what_they_cannot_carry(tmp_path, start, value):
    async def train(site, round):
        await setting_buffer(lambda number: value)(site, round)
        with pytest.raises(UpdateError, match=r"'measured'.*chunk\.exclude"):
            await site.peer.exchange(1)
        site.model.measured.copy_(start)

    results = await Sites(tmp_path, 3, SECURE).run(with_buffer(start), train)

    assert all(len(site.reports) == 2 for site in results)


@pytest.mark.thorough
async def test_secure_sums_name_a_tensor_that_they_cut_or_round_away(tmp_path):
    async def train(site, round):
        with torch.no_grad():
            site.model.weight += 0.1
            site.model.bias += 1e-6
            site.model.measured += 1e6

    sites = Sites(tmp_path, 3, SECURE)

    first, *_ = await sites.run(with_buffer(torch.ones(1)), train, samples=1)

    assert first.reports[1].rounded_to_zero
    assert len(sites.warned("most changes of bias were rounded to 0")) == 3
    assert len(sites.warned("changes of measured were cut")) == 3


@pytest.mark.thorough
@pytest.mark.parametrize("aggregator", ["fedavg", "fedmedian"])
async def test_an_observer_that_starts_at_infinity_gets_its_mean(tmp_path, aggregator):
    model = with_buffer(torch.full((2,), torch.inf))
    sites = Sites(tmp_path, 3, {"federate": {"aggregator": aggregator}})

    first, *_ = await sites.run(model, setting_buffer(lambda number: [number, torch.inf]))

    assert first.model.measured.tolist() == [1.0, torch.inf]
