"""Sites share metrics, and stop and keep the best round together."""

import math

import pytest
import torch
import trio
from safetensors.torch import load_file
from torch import nn

from p2pfl_torrent import ConfigError, GenesisMismatchError, PeerConfig
from p2pfl_torrent.cli.command_line import main
from p2pfl_torrent.core.model.shared_metrics import with_metrics
from p2pfl_torrent.core.terms.run_rules import without_scorers
from p2pfl_torrent.wording import short_id
from tests.peer.sites import (
    NOISE,
    OVERLAP,
    REDUCE,
    SECURE,
    Sites,
    are_equal,
    merged,
    no_linger,
    nudge,
)

SHARED = {"federate": {"shared_metrics": ["loss", "rare"]}}
STOPPING = {
    "federate": {
        "shared_metrics": ["loss"],
        "best_metric": "loss",
        "patience": 3,
        "total_round_num": 9,
    }
}


def passing(metrics):
    """Return a ``train`` with which each exchange gets ``metrics(site's number, round)``."""

    async def train(site, round):
        await nudge(site, round)
        exchange = type(site.peer).exchange
        site.peer.exchange = lambda n: exchange(site.peer, n, metrics(site.number, round))

    return train


def samples(number, round):
    return 100 * (number + 1)


@pytest.mark.thorough
@pytest.mark.parametrize(
    "settings",
    [
        OVERLAP,
        {"chunk": {"compression": "int8", "delta": True}, "federate": {"aggregator": "fedadam"}},
        SECURE,
        merged(REDUCE, {"topology": {"type": "groups", "group_size": 2}}),
    ],
    ids=["overlap", "codec", "secure sums", "groups"],
)
async def test_every_report_has_the_weighted_means_of_the_chosen_metrics(settings, tmp_path):
    def metrics(number, round):
        return {"loss": round + number, "rare": [7.0, math.nan, math.inf][number], "private": 1.0}

    run = Sites(tmp_path, 3, SHARED, settings)
    sites = await run.run(nn.Linear(8, 8), passing(metrics), samples=samples)
    means = sites[0].reports[2].shared_metrics
    assert means == pytest.approx({"loss": 2 + 8 / 6, "rare": 7.0}, abs=1e-4)
    assert all(site.reports[2].shared_metrics == means for site in sites)


@pytest.mark.parametrize("settings", [{}, merged(REDUCE, {"storage": {"keep_rounds": 0}})])
async def test_the_swarm_stops_together_and_keeps_its_best_round(settings, tmp_path):
    def metrics(number, round):  # site 0 alone would never stop
        return {"loss": abs(round - 3) if number else -0.1 * round}

    run = Sites(tmp_path, 2, STOPPING, settings)
    sites = await run.run(nn.Linear(8, 8), passing(metrics), samples=samples)
    for site in sites:
        assert [report.best_round for report in site.reports.values()] == [0, 1, 2, 2, 2, 2]
        assert are_equal(site.final, sites[0].final)
        file = tmp_path / "best.safetensors"
        assert main(["export", str(run.state_dir(site.number)), str(file), "--best"]) == 0
        torch.testing.assert_close(load_file(file), site.after[2], rtol=0, atol=0)
    assert not run.warnings
    [again] = await run.run(nn.Linear(8, 8), only=[0], changes=no_linger)
    assert not again.reports
    assert are_equal(again.final, sites[0].final)
    assert run.warned("stopped early after round 6")


@pytest.mark.thorough
async def test_a_site_that_has_lost_its_state_decides_like_the_others(tmp_path):
    train = passing(lambda number, round: {"loss": abs(round - 2)})
    run = Sites(tmp_path, 2, STOPPING)
    await run.run(nn.Linear(8, 8), train, changes=lambda _: {"federate": {"total_round_num": 3}})
    for path in (run.state_dir(1) / "checkpoints").iterdir():
        path.unlink()
    for site in await run.run(nn.Linear(8, 8), train):
        assert {round: report.best_round for round, report in site.reports.items()} == {4: 1, 5: 1}


@pytest.mark.thorough
async def test_a_metric_that_nobody_passes_and_other_settings_are_named(tmp_path):
    run = Sites(tmp_path / "a", 2, SHARED)
    await run.run(nn.Linear(8, 8), passing(lambda number, round: {"loss": 1.0}))
    assert len(run.warned("No site has shared the metric 'rare'")) == len(run.warnings) == 2
    with pytest.raises(BaseException) as raised:  # noqa: PT011 - a group of the sites' errors
        await Sites(tmp_path / "b", 2, STOPPING).run(
            nn.Linear(8, 8), changes=lambda k: {"federate": {"patience": k}}
        )
    assert raised.group_contains(GenesisMismatchError, match="federate.patience is 1 here and 0")


@pytest.mark.parametrize(
    ("settings", "reason"),
    [
        ({"federate": {"best_metric": "other"}}, "add it to federate.shared_metrics"),
        ({"federate": {"best_metric": ""}}, "patience is set, but"),
        ({"federate": {"shared_metrics": ["loss", ""]}}, "a name has 1 to 64"),
        ({"federate": {"mode": "neighbour"}}, "does not work with federate.mode"),
        (
            {"federate": {"aggregator": "krum", "client_num": 5}},
            "does not work with federate.aggregator",
        ),
        (OVERLAP, "does not work with federate.overlap"),
        (NOISE, "clip_norm .* does not work with federate.shared_metrics"),
    ],
)
def test_settings_that_cannot_work_are_refused(settings, reason):
    with pytest.raises(ConfigError, match=reason):
        PeerConfig.from_mapping(merged(STOPPING, settings))


@pytest.mark.thorough
@pytest.mark.parametrize(
    "settings",
    [
        {"federate": {"mode": "auto"}},
        {"federate": {"aggregator": "fedmedian"}},
        merged(SECURE, {"federate": {"secure_absent": 1}}),
    ],
    ids=["auto", "median", "secure sums"],
)
async def test_a_round_without_the_hardest_site_is_not_compared(settings, tmp_path):
    def count(number, round):
        return 0 if (number, round) == (3, 2) else 100 * number + round

    run = Sites(tmp_path, 4, STOPPING, settings, {"federate": {"total_round_num": 4}})
    train = passing(lambda number, round: {"loss": 1 + 2 * number - 0.01 * round})
    for site in await run.run(nn.Linear(8, 8), train, samples=count):
        assert [report.best_round for report in site.reports.values()] == [0, 0, 2, 3]
    assert len(run.warned("In round 2, other sites shared 'loss' than for the best round")) == 4
    assert len(run.warned("lacks this site's, because num_samples is 0")) == 1


@pytest.mark.thorough
async def test_a_run_of_an_earlier_version_goes_on_and_an_infinite_value_is_named(
    tmp_path, monkeypatch
):
    train = passing(lambda number, round: {"loss": math.inf if number and round > 2 else -round})
    run = Sites(tmp_path, 2, STOPPING, {"federate": {"total_round_num": 3}})
    with monkeypatch.context() as earlier:
        earlier.setattr(
            "p2pfl_torrent.peer.peer_runner.with_metrics",
            lambda *a: without_scorers(with_metrics(*a)),
        )
        await run.run(
            nn.Linear(8, 8), train, changes=lambda _: {"federate": {"total_round_num": 2}}
        )
    for site in await run.run(nn.Linear(8, 8), train):
        assert site.reports[3].best_round == 2
    assert len(run.warned("the mean of 'loss' lacks this site's, because it is inf")) == 1


@pytest.mark.thorough
@pytest.mark.parametrize("settings", [REDUCE, SECURE], ids=["plain", "masked"])
async def test_the_metric_of_a_tiny_site_counts_or_the_warning_says_why_not(tmp_path, settings):
    run = Sites(tmp_path, 3, SHARED, settings)
    train = passing(lambda number, round: {"loss": 1.0} if number else {"rare": 0.25})
    sites = await run.run(nn.Linear(8, 8), train, samples=lambda number, round: 1 + 5000 * number)
    assert not run.warned("No site has shared")
    if settings is SECURE:
        assert len(run.warned("the sites that pass it need 0.1% of all samples")) == 3
    else:
        assert sites[1].reports[2].shared_metrics == pytest.approx({"loss": 1.0, "rare": 0.25})


async def run_with_slow_site(folder, settings):
    """The last of three sites needs three rounds for a training, so its scores are out of date."""
    passes = passing(lambda number, round: {"loss": abs(round - 5)})

    async def train(site, round):
        await passes(site, round)
        await trio.sleep(20 if site.number == 2 else 3)

    run = Sites(folder, 3, REDUCE, settings, {"bittorrent": {"timeout": 5}})
    logs = lambda number: {"storage": {"run_dir": str(folder / "logs" / str(number))}}  # noqa: E731
    return run, await run.run(nn.Linear(8, 8), train, changes=logs)


@pytest.mark.thorough
async def test_all_outputs_name_the_site_whose_scores_the_best_round_lacks(tmp_path, capsys):
    run, sites = await run_with_slow_site(tmp_path, STOPPING)
    slow = run.ids[2]
    last = max(sites[0].reports.values(), key=lambda report: report.round)

    assert (last.round, last.best_round, last.best_round_lacks) == (8, 4, (slow,))
    assert len(run.warned("the mean of 'loss' lacks the scores of")) >= 3
    final = run.warned("The best round, 4, was chosen without the scores of")
    assert sorted("this site" in each for each in final) == [False, False, True]
    assert all("early stop" in each and "Validate" in each for each in final)
    assert (
        main(["export", str(run.state_dir(0)), str(tmp_path / "best.safetensors"), "--best"]) == 0
    )
    assert f"without the scores of {short_id(slow)}" in " ".join(
        "".join(capsys.readouterr()).split()
    )
    assert main(["report", str(tmp_path / "logs"), "--out", str(tmp_path / "page")]) == 0
    assert (
        "was chosen without the scores of" in next((tmp_path / "page").glob("*.html")).read_text()
    )


@pytest.mark.thorough
async def test_sites_are_warned_of_a_mean_that_lacks_a_slow_site_without_a_best_metric(tmp_path):
    settings = {"federate": {"shared_metrics": ["loss"], "total_round_num": 6}}
    run, _ = await run_with_slow_site(tmp_path, settings)

    assert all("min_work" in each for each in run.warned("the mean of 'loss' lacks"))
    assert len(run.warned("the mean of 'loss' lacks")) >= 3
