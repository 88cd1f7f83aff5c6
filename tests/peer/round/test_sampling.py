"""Real peers with ``federate.sample``."""

from contextlib import aclosing
from dataclasses import replace

import pytest
import torch

from p2pfl_torrent import ConfigError, PeerConfig
from p2pfl_torrent.cli import main
from p2pfl_torrent.core.exchange import exchange_machine
from p2pfl_torrent.core.exchange.sampling import draw_members
from p2pfl_torrent.core.lifecycle.gathering import Step
from p2pfl_torrent.core.lifecycle.join_procedure import JoinProcedure
from p2pfl_torrent.runlog.history.findings import Findings
from p2pfl_torrent.runlog.run_reader import load_run
from tests.peer.sites import NOISE, Sites, are_equal, mean, nudge
from tests.peer.swarms import until


@pytest.mark.thorough
async def test_the_model_is_the_mean_of_the_drawn_sites_even_if_others_train(tmp_path):
    sites = Sites(tmp_path, 4, {"federate": {"mode": "auto", "sample": 2, "total_round_num": 3}})
    drawn = {1: [], 2: [], 3: []}

    async def train(site, round):
        if site.peer.is_drawn:
            drawn[round].append(site)
        if site.peer.is_drawn or site.number % 2:
            await nudge(site, round)

    first, *others = await sites.run(torch.nn.Linear(8, 8), train)
    for round, pair in drawn.items():
        report = first.reports[round]
        assert report.counted == tuple(sorted(site.peer.peer_id for site in pair))
        assert (len(pair), report.expected, report.lacking) == (2, 2, ())
    expected = mean([site.trained[3] for site in drawn[3]], [1, 1])
    torch.testing.assert_close(first.final, expected, check_dtype=False)
    assert all(are_equal(site.final, first.final) for site in others)
    assert not sites.warnings


@pytest.mark.thorough
async def test_a_site_that_is_not_drawn_is_not_warned_of_its_metrics(tmp_path):
    federate = {"mode": "auto", "sample": 2, "shared_metrics": ["k"]}
    sites = Sites(tmp_path, 3, {"federate": federate})

    async def program(site):
        async with aclosing(site.peer.rounds()) as rounds:
            async for _ in rounds:
                report = await site.peer.exchange(10 * site.peer.is_drawn, {"k": site.number})
                numbers = [sites.ids.index(peer) for peer in report.counted]
                assert site.peer.is_drawn == (site.number in numbers)  # still of this round
                assert report.shared_metrics == pytest.approx({"k": sum(numbers) / 2}, abs=1e-3)

    await sites.run(torch.nn.Linear(8, 8), program=program)
    assert not sites.warnings


@pytest.mark.thorough
async def test_epsilon_counts_the_rounds_in_which_a_site_was_drawn(tmp_path):
    federate = {"mode": "auto", "sample": 2, "total_round_num": 3}
    for site in await Sites(tmp_path, 3, NOISE, {"federate": federate}).run(torch.nn.Linear(8, 8)):
        sent = sum(site.peer.peer_id in report.counted for report in site.reports.values())
        assert site.reports[3].privacy.updates == sent


@pytest.mark.real_time
@pytest.mark.thorough
async def test_a_site_that_is_not_drawn_gets_true_messages(tmp_path, capsys):
    sites = Sites(tmp_path, 3, {"federate": {"mode": "auto", "sample": 2, "total_round_num": 1}})

    async def program(site):
        has_skipped = False
        async for round in site.peer.rounds():
            if site.peer.is_drawn:
                await nudge(site, round)
            elif not has_skipped:
                has_skipped = True
                continue
            await site.peer.exchange(10)

    await sites.run(
        torch.nn.Linear(8, 8),
        program=program,
        changes=lambda number: {"storage": {"run_dir": str(tmp_path / "logs" / str(number))}},
        options=lambda _: {"show_progress": True},
    )
    assert "has not changed" not in capsys.readouterr().err
    assert len(sites.warned("at the end of each round, also if this peer is not drawn")) == 1
    assert "were drawn for a round" in " ".join(Findings(load_run(tmp_path / "logs")).sentences)
    assert main(["watch", str(tmp_path / "logs"), "--plain"]) == 0
    assert "round 1 begins: each drawn peer trains" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("settings", "text"),
    [
        ({"federate.sample": 2.5}, "a whole number"),
        ({"federate.sample": 2, "federate.aggregator": "fedmedian"}, "at least 3"),
        ({"federate.sample": 4, "federate.aggregator": "krum"}, "at least 5"),
        ({"federate.overlap": True}, "federate.overlap"),
        ({"federate.aggregator": "scaffold"}, "the same members to train"),
        ({"federate.mode": "reduce", "topology.type": "groups"}, "one group"),
    ],
)
def test_settings_that_do_not_fit_are_refused(settings, text):
    with pytest.raises(ConfigError, match=text):
        PeerConfig.from_mapping({"federate.client_num": 10, "federate.sample": 0.5, **settings})


def test_auto_forms_no_groups():
    keys = {"federate.mode": "auto", "federate.client_num": 100, "federate.sample": "10%"}
    config = PeerConfig.from_mapping(keys)
    assert (config.federate.sample, config.federate.mode) == (0.1, "reduce")
    assert config.topology_type() == "full"


@pytest.mark.thorough
async def test_a_site_that_no_round_waits_for_gets_the_final_model(tmp_path, monkeypatch):
    """It is drawn for neither round, and begins when the others have ended both."""
    sites = Sites(tmp_path, 3, {"federate": {"mode": "auto", "sample": 2}})
    next_step, late = JoinProcedure._next_step, sites.ids[1]

    def draw_the_others(terms, round, members):
        draw = draw_members(terms, round, set(members) - {late})
        return replace(draw, runners_up=frozenset([late]), members=frozenset(members))

    async def begin_late(self, gatherer):
        step = await next_step(self, gatherer)
        if step is not Step.WAIT and self._life.machine.local == late:
            await until(lambda: 2 in sites.running[0].reports and 2 in sites.running[2].reports)
        return step

    monkeypatch.setattr(exchange_machine, "draw_members", draw_the_others)
    monkeypatch.setattr(JoinProcedure, "_next_step", begin_late)
    first, *others = await sites.run(torch.nn.Linear(8, 8))
    assert all(are_equal(site.final, first.final) for site in others)
