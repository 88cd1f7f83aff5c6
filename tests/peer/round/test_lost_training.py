"""Near the end of a run, a late site hands its training in, or reports its loss."""

import logging
import re
from contextlib import aclosing

import pytest
import torch
import trio
from torch import nn

from p2pfl_torrent import GradientStats
from p2pfl_torrent.core.lifecycle.lifecycle import Lifecycle
from tests.peer.sites import Sites, nudge

pytestmark = pytest.mark.thorough

SCORES = {"shared_metrics": ["score"], "best_metric": "score", "greater_is_better": True}


async def lost_and_trained(tmp_path, caplog, federate, slow_seconds):
    """Run three sites, of which the last is slow; return its lost rounds, and its trained ones."""

    async def program(site):
        async with aclosing(site.peer.rounds()) as rounds:
            async for round in rounds:
                await trio.sleep(slow_seconds(round) if site.number == 2 else 5)
                await nudge(site, round)
                site.trained[round] = None
                await site.peer.exchange(10, {"score": 1.0})

    caplog.set_level(logging.INFO, "p2pfl_torrent.peer")
    settings = {"federate": federate, "bittorrent": {"timeout": 10, "linger": 40}}
    *_, slow = await Sites(tmp_path, 3, settings).run(nn.Linear(4, 4), program=program)
    lost = re.findall(r"gives up 100% of its training of round (\d+): no round left", caplog.text)
    return list(map(int, lost)), list(slow.trained)


async def test_a_training_that_overlaps_the_download_of_the_final_model(tmp_path, caplog):
    federate = {"mode": "reduce", "overlap": True, "total_round_num": 4}
    lost, trained = await lost_and_trained(
        tmp_path, caplog, federate, lambda round: 40 if round == 2 else 5
    )
    assert trained == [1, 2, 3]
    assert lost == [2, 3]


async def test_weights_that_are_held_when_the_run_stops_early(tmp_path, caplog):
    federate = {**SCORES, "patience": 2, "total_round_num": 20}
    lost, trained = await lost_and_trained(tmp_path, caplog, federate, lambda round: 22)
    assert lost == trained[-1:]


async def test_a_site_that_is_back_for_the_last_round_hands_in_without_gradients(
    tmp_path, monkeypatch
):
    def options(site):
        optimizers[site.number] = torch.optim.SGD(site.model.parameters(), 0.1)
        return {"gradients": GradientStats(site.model, optimizers[site.number])}

    async def train(site, round):
        await trio.sleep(20 if (site.number, round) == (2, 2) else 5)
        site.model(torch.ones(4)).sum().backward()
        optimizers[site.number].step()
        optimizers[site.number].zero_grad()

    optimizers = {}
    monkeypatch.setattr(Lifecycle, "was_away", True)
    settings = {
        "federate": {"total_round_num": 3},
        "bittorrent": {"timeout": 10},
        "chunk": {"importance_method": "snip"},
    }
    sites = await Sites(tmp_path, 3, settings).run(nn.Linear(4, 4), train, options=options)

    assert list(sites[2].trained) == [1, 2]
    assert len(sites[0].reports[3].counted) == 3
