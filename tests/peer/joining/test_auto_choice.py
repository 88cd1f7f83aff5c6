"""Peers with ``federate.mode: auto`` continue a swarm for which they would choose otherwise."""

import pytest
import torch
from torch import nn

from p2pfl_torrent import GenesisMismatchError, Joined
from p2pfl_torrent.config import auto_mode
from p2pfl_torrent.peer.member import member_status, round_reports
from p2pfl_torrent.runlog.history.event_text import describe_event
from tests.peer.sites import Sites, are_equal

AUTO = {"federate": {"mode": "auto"}}
OTHER_CHOICE = {"federate": {"mode": "swarm"}, "chunk": {"compression": "int8"}}


def model():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(64, 64).requires_grad_(False), nn.Linear(64, 100))


def choice_of(site):
    config = site.peer._runner.config
    return config.federate.mode, config.topology_type(), config.chunk.compression


def have_one_model(sites):
    return all(are_equal(site.final, sites[0].final) for site in sites)


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("count", "settings", "mode"),
    [
        (2, {}, "reduce"),
        (3, {"federate": {"secure_sums": True}}, "reduce"),
        (3, {"federate": {"aggregator": "krum", "byzantine": 0}}, "swarm"),
    ],
    ids=["two", "secure sums", "krum"],
)
async def test_sites_train_with_the_choice(tmp_path, count, settings, mode):
    sites = await Sites(tmp_path, count, AUTO, settings).run(model())

    assert {choice_of(site)[0] for site in sites} == {mode}
    assert have_one_model(sites)
    assert not torch.equal(sites[0].model[1].bias, model()[1].bias)
    assert torch.equal(sites[0].model[0].weight, model()[0].weight)


@pytest.mark.thorough
async def test_a_restart_keeps_the_stored_choice(tmp_path, monkeypatch):
    sites = Sites(tmp_path, 2, AUTO)
    before = await sites.run(model())
    other = {"federate.mode": "swarm", "topology.type": "ring", "chunk.compression": "fp16"}
    monkeypatch.setattr(auto_mode, "_candidates", lambda config: iter([other]))

    after = await sites.run(model(), changes=lambda _: {"federate": {"total_round_num": 3}})

    assert [list(site.reports) for site in after] == [[3], [3]]
    assert {choice_of(site) for site in after} == {choice_of(before[0])}
    assert have_one_model(after)


@pytest.mark.thorough
async def test_a_late_joiner_adopts_the_choice_and_the_model(tmp_path, monkeypatch):
    sites = Sites(tmp_path, 3, AUTO, {"federate": {"client_num": 2}})
    before = await sites.run(model(), only=[0, 1])
    monkeypatch.setattr(auto_mode, "PREFERRED_CODECS", ("int8",))

    more_rounds = {"federate": {"total_round_num": 4, "wait_timeout": 20}}
    after = await sites.run(model(), only=[0, 2], changes=lambda _: more_rounds)

    assert {choice_of(site) for site in after} == {choice_of(before[0])}
    assert not after[1].reports[4].solo
    assert have_one_model(after)


@pytest.mark.thorough
async def test_a_newcomer_adopts_the_choice_of_the_running_swarm(tmp_path):
    sites = await Sites(tmp_path, 3, AUTO, {"chunk": {"frozen": "compare"}}).run(
        model(), changes=lambda number: {} if number else OTHER_CHOICE
    )

    assert {choice_of(site) for site in sites} == {("swarm", "mesh", "int8")}
    assert have_one_model(sites)


@pytest.mark.parametrize(
    ("first", "second", "key"),
    [
        (OTHER_CHOICE, {"chunk": {"compression": "none"}}, "chunk.compression"),
        ({"federate": {"mode": "neighbour"}}, {}, "federate.mode"),
    ],
    ids=["a given key", "no common model"],
)
async def test_a_newcomer_does_not_adopt(tmp_path, first, second, key):
    with pytest.RaisesGroup(
        pytest.RaisesExc(GenesisMismatchError, match=key), flatten_subgroups=True
    ):
        await Sites(tmp_path, 2, AUTO).run(
            nn.Linear(4, 2), changes=lambda number: second if number else first
        )


@pytest.mark.thorough
async def test_a_peer_names_the_choice_and_warns_once_of_too_many_members(tmp_path, monkeypatch):
    lines = []
    monkeypatch.setattr(
        member_status, "Joined", lambda *values: lines.append(Joined(*values)) or lines[-1]
    )
    monkeypatch.setattr(
        round_reports,
        "outgrown_warning",
        lambda config, members: auto_mode.outgrown_warning(config, 50 * members),
    )
    sites = Sites(tmp_path, 2, AUTO)

    await sites.run(model())

    assert "federate.mode: auto chose reduce" in describe_event(lines[0], str)
    assert len(sites.warned("The swarm has 100 members")) == 2
