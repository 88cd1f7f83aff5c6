"""The promises of docs/how-to/privacy.md, with real peers."""

import shutil

import pytest
import torch
from torch import nn

from p2pfl_torrent import ConfigError, JoinError, Peer, PeerConfig
from tests.peer.sites import NOISE, OVERLAP, SECURE, Sites, are_equal, stopping_in

SAME = {"federate": {"start_weights": "same"}}


def seeded(seed):
    torch.manual_seed(seed)
    return nn.Linear(4, 2)


@pytest.mark.thorough
@pytest.mark.parametrize("protection", [NOISE, SECURE], ids=["noise", "secure sums"])
async def test_the_first_site_is_warned_that_its_weights_leave_in_clear(tmp_path, protection):
    sites = Sites(tmp_path, 3, protection)

    await sites.run(seeded)

    assert len(sites.warned("federate.start_weights: same")) == 1


async def test_a_site_refuses_start_weights_that_it_does_not_have(tmp_path):
    sites = Sites(tmp_path, 2, SAME)

    with pytest.RaisesGroup(pytest.RaisesExc(JoinError, match="weights differ from those of")):
        await sites.run(seeded)

    assert are_equal(sites.running[1].final, seeded(1).state_dict())


@pytest.mark.thorough
async def test_start_weights_are_compared_only_when_a_site_first_joins(tmp_path):
    sites = Sites(tmp_path, 2, SAME)
    await sites.run(seeded(0))
    sites.settings["federate"]["total_round_num"] = 3

    one, other = await sites.run(seeded)

    assert are_equal(one.final, other.final)


@pytest.mark.thorough
async def test_secure_sums_that_allow_missing_sites_warn_without_noise(tmp_path):
    sites = Sites(tmp_path, 4, SECURE, {"federate": {"secure_absent": -1, "total_round_num": 1}})

    await sites.run(seeded(0))

    assert len(sites.warned("Set federate.secure_absent to 0")) == 4


@pytest.mark.thorough
@pytest.mark.parametrize("restored", ["directory", "account", "key"])
async def test_an_old_account_counts_the_rounds_since(tmp_path, restored):
    sites = Sites(tmp_path / "sites", 3, NOISE, {"federate": {"total_round_num": 4}})
    state, backup = sites.state_dir(2), tmp_path / "backup"
    await sites.run(seeded(0), stopping_in(2))
    shutil.copytree(state, backup)
    await sites.run(seeded(0), stopping_in(4))
    if restored == "account":
        shutil.copy(backup / "privacy.json", state)
    else:
        shutil.rmtree(state)
        kept = None if restored == "directory" else lambda _, names: set(names) - {"identity.key"}
        shutil.copytree(backup, state, ignore=kept)

    first, _, third = await sites.run(seeded(0))

    sent = 3 + len(third.reports)  # one more if it began in the backup's round
    assert third.reports[4].privacy.updates == sent
    assert third.reports[4].privacy.epsilon >= first.reports[4].privacy.epsilon
    assert len(sites.warned("The privacy account does not show what this site sent")) == 1


@pytest.mark.thorough
async def test_a_round_without_data_is_not_counted_after_a_restart(tmp_path):
    sites = Sites(tmp_path, 3, NOISE)
    await sites.run(seeded(0), samples=lambda number, round: 0 if (number, round) == (2, 2) else 1)
    sites.settings["federate"]["total_round_num"] = 3

    *_, third = await sites.run(seeded(0))

    assert third.reports[3].privacy.updates == 2


@pytest.mark.parametrize("settings", [{}, OVERLAP], ids=["plain", "overlap"])
async def test_the_run_ends_before_epsilon_exceeds_the_budget(tmp_path, settings):
    budget = {"federate": {"total_round_num": 10}, "privacy": {"max_epsilon": 7.0}}
    sites = Sites(tmp_path, 2, NOISE, budget, settings)

    one, other = await sites.run(seeded(0))

    assert list(one.reports) == [1, 2]  # epsilon is 4.4, 6.6 and 8.4 after one to three updates
    assert are_equal(one.final, other.final)
    assert len(sites.warned("stops before round 3")) == 2


def test_a_budget_needs_a_lasting_account():
    config = {"privacy": NOISE["privacy"] | {"max_epsilon": 3}}
    with pytest.raises(ConfigError, match=r"max_epsilon.*set state_dir"):
        Peer(config, nn.Linear(2, 2))


def test_a_budget_needs_noise():
    with pytest.raises(ConfigError, match="noise_multiplier is 0"):
        PeerConfig.from_mapping({"privacy": {"max_epsilon": 3}})


@pytest.mark.thorough
async def test_a_site_with_most_of_the_weight_is_warned(tmp_path):
    sites = Sites(tmp_path, 4, SECURE)

    await sites.run(seeded(0), samples=lambda number, round: 700 if number == 3 else 100)

    assert len(sites.warned("this site has 70% of the weight")) == 1


async def test_the_low_bits_of_noisy_float64_weights_do_not_show_a_change(tmp_path):
    model = nn.Linear(100, 100, bias=False, dtype=torch.float64)
    nn.init.zeros_(model.weight)
    sites = Sites(tmp_path, 2, NOISE, {"federate": {"total_round_num": 1}})

    _, reader = await sites.run(model, samples=lambda number, round: 1 - number)

    steps = reader.final["weight"] * 2**23  # the update itself, as it is the only one
    assert torch.equal(steps, steps.round())
