"""The mode ``reduce`` and secure sums with the other stages, between real peers."""

import pytest
import torch
import trio
from torch import nn

from p2pfl_torrent import ConfigError, Peer, PeerConfig
from tests.peer.joining.test_admission import CLOSED, invitation
from tests.peer.sites import (
    OVERLAP,
    REDUCE,
    SECURE,
    Sites,
    are_equal,
    merged,
    nudge,
)

ONE_ROUND = {"federate": {"total_round_num": 1}}
SAME_CUT = {"chunk": {"architecture": "uniform", "num_chunks": 16}}  # of a model without bias


def linear(bias=True):
    torch.manual_seed(0)
    return nn.Linear(256, 256, bias=bias)


def change(site):
    return site.final["weight"] - site.starts[1]["weight"]


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("chunk", "error"),
    [
        ({"zstd_level": 3}, 0),
        ({"delta": True}, 0),
        ({"compression": "fp16"}, 0.001),
        ({"compression": "int8", "delta": True, "zstd_level": 1}, 0.02),
        ({"compression": "topk"}, 0.02),
    ],
    ids=str,
)
async def test_reduce_differs_from_swarm_only_by_the_coding_of_its_average(tmp_path, chunk, error):
    settings = merged(ONE_ROUND, SAME_CUT, {"chunk": chunk})

    plain, *_ = await Sites(tmp_path / "swarm", 3, settings).run(linear(bias=False))
    first, *others = await Sites(tmp_path / "reduce", 3, settings, REDUCE).run(linear(bias=False))

    assert all(are_equal(site.final, first.final) for site in others)
    assert (change(first) - change(plain)).norm() <= error * change(plain).norm()
    assert first.reports[1].unconfirmed == 0


@pytest.mark.thorough
@pytest.mark.parametrize("route", [REDUCE, SECURE], ids=["reduce", "secure sums"])
async def test_overlap_gives_the_same_model_as_in_the_mode_swarm(tmp_path, route):
    settings = merged(OVERLAP, {"federate": {"total_round_num": 3}, "chunk": {"delta": True}})

    plain, *_ = await Sites(tmp_path / "swarm", 3, settings).run(linear(), samples=1000)
    first, *others = await Sites(tmp_path / "reduce", 3, settings, route).run(
        linear(), samples=1000
    )

    assert all(are_equal(site.final, first.final) for site in others)
    torch.testing.assert_close(first.final, plain.final, rtol=0, atol=1e-6)


@pytest.mark.thorough
async def test_the_mode_reduce_needs_no_other_key(tmp_path):
    sites = Sites(tmp_path, 3, {"federate": {"mode": "reduce"}})

    first, *others = await sites.run(linear())

    assert all(are_equal(site.final, first.final) for site in others)
    assert sites.warnings == []


@pytest.mark.thorough
async def test_a_secure_sum_waits_for_a_slow_site_beyond_the_timeout(tmp_path, clock):
    async def train(site, round):
        await nudge(site, round)
        others = [each.peer for each in sites.running.values() if each is not site]
        while site.number == 2 and any(p.statistics().phase != "exchanging" for p in others):
            await trio.lowlevel.checkpoint()
        for _ in range(40 * (site.number == 2)):  # a third longer than the timeout
            clock.jump(0.9)
            await trio.sleep(0.1)

    sites = Sites(tmp_path, 3, SECURE, ONE_ROUND, {"bittorrent": {"timeout": 30}})

    results = await sites.run(nn.Linear(4, 2), train)

    assert [len(site.reports[1].counted) for site in results] == [3, 3, 3]


def test_a_key_that_no_stage_reads_is_named():
    config = PeerConfig.from_mapping({"chunk": {"topk_share": 0.5}})

    with pytest.warns(UserWarning, match="topk_share is set, but has an effect only with"):
        Peer(config, linear())


def test_secure_sums_with_invitations_need_the_list_of_their_members():
    authority = "12D3KooWK99VoVxNE7XzyBwXEzW7xhK7Gpv85r9F3V3fyKSUKPH5"
    invited = {"security": {"admission": "invitation", "authorities": [authority]}}

    with pytest.raises(ConfigError, match=r"list them in security\.allow"):
        PeerConfig.from_mapping(merged(SECURE, invited))


@pytest.mark.thorough
async def test_secure_sums_work_with_invitations(tmp_path):
    sites = Sites(tmp_path, 3, SECURE)
    sites.settings["security"].update(CLOSED)

    first, *_ = await sites.run(
        linear(), changes=lambda number: {"security": {"invitation": invitation(sites.ids[number])}}
    )

    assert len(first.reports[2].counted) == 3
