"""A run without a last round: what it shows, and how it stops, resumes and ends."""

import math
from pathlib import Path

import pytest
from torch import nn

from p2pfl_torrent import (
    ConfigError,
    GenesisMismatchError,
    JoinError,
    Peer,
    PeerConfig,
    attach,
    join,
)
from p2pfl_torrent.cli.command_line import main
from p2pfl_torrent.config import config_warnings
from p2pfl_torrent.core.run_length import UNLIMITED_ROUNDS
from tests.peer.sites import NOISE, STOP, Sites, are_equal, nudge, stopping_in
from tests.peer.test_stop import SECONDS, application, stop  # noqa: F401

UNLIMITED = {"federate": {"total_round_num": "unlimited"}}
ALONE = {"peers": 1, "bittorrent.enable": False}


@pytest.mark.parametrize("value", ["unlimited", "Unlimited", math.inf])
def test_the_word_survives_a_file(value, tmp_path):
    config = PeerConfig.from_mapping({"rounds": value})
    assert config.rounds == UNLIMITED_ROUNDS
    assert "total_round_num: unlimited" in config.to_yaml()
    (tmp_path / "a.yaml").write_text(config.to_yaml())
    assert PeerConfig.load(tmp_path / "a.yaml") == config


@pytest.mark.parametrize("value", ["forever", None, 0, -1])
def test_an_error_for_a_guess_names_the_word(value):
    with pytest.raises(ConfigError, match="without a last round, write unlimited"):
        PeerConfig.from_mapping({"rounds": value})


def test_init_writes_the_word(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert main(["init", "--site", "north", "--site", "south", "--rounds", "unlimited"]) == 0
    assert "total_round_num: unlimited" in Path("swarm.yaml").read_text("utf-8")


def test_noise_needs_a_budget():
    keys = {"rounds": "unlimited", "state_dir": "state", **NOISE}
    [warning] = config_warnings(PeerConfig.from_mapping(keys))
    assert "set privacy.max_epsilon" in warning
    assert not list(config_warnings(PeerConfig.from_mapping(keys | {"privacy.max_epsilon": 8})))


def test_no_display_shows_a_last_round_or_the_time_left(tmp_path, capsys):
    config = ALONE | {"storage.run_dir": tmp_path / "run", "state_dir": tmp_path / "state"}
    with join(model := nn.Linear(2, 2), config=config, rounds="unlimited") as peer:
        for _ in range(3):
            model.bias.data += 1
            peer.exchange(1)
        assert peer.statistics().sites.seconds_left is None
    assert capsys.readouterr().err.splitlines()[-1] == "round 3  alone"
    file = str(tmp_path / "model.safetensors")
    assert main(["watch", str(tmp_path / "run")]) == 0
    assert main(["report", str(tmp_path / "run")]) == 0
    assert main(["export", str(tmp_path / "state"), file]) == 0
    assert main(["verify", file]) == 0
    [page] = (tmp_path / "run" / "report").glob("*.html")
    shown = capsys.readouterr().out + page.read_text("utf-8")
    assert "2147483" not in shown.replace(",", "")


def test_checks_that_allow_a_part_of_the_run_still_fire(capsys):
    with join(model := nn.Linear(2, 2), config=ALONE, rounds="unlimited") as peer:
        model.bias.data += 1
        for _ in range(11):
            peer.exchange(1)
    assert "round 11: the model has not changed" in capsys.readouterr().err


async def test_sites_leave_together_resume_and_get_a_last_round(tmp_path):
    sites = Sites(tmp_path, 2, UNLIMITED)
    first = await sites.run(nn.Linear(4, 2), stopping_in(3))
    assert not sites.warnings
    second = await sites.run(nn.Linear(4, 2), stopping_in(5))
    assert not sites.warnings
    last = await sites.run(nn.Linear(4, 2), changes=lambda _: {"federate": {"total_round_num": 6}})
    assert [list(run[0].reports) for run in (first, second, last)] == [[1, 2], [3, 4], [5, 6]]
    assert are_equal(first[0].final, second[1].starts[3])
    assert str(second[0].reports[4]).startswith("round 4  2 of 2 sites")
    assert str(last[0].reports[6]).startswith("round 6/6  2 of 2 sites")
    assert are_equal(last[0].final, last[1].final)


async def test_a_finished_run_goes_on_without_a_limit(tmp_path):
    sites = Sites(tmp_path, 2)
    await sites.run(nn.Linear(4, 2))
    later = await sites.run(nn.Linear(4, 2), stopping_in(5), changes=lambda _: UNLIMITED)
    assert [list(site.reports) for site in later] == [[3, 4]] * 2


async def test_rounds_without_any_data_are_no_cause_for_a_warning(tmp_path):
    sites = Sites(tmp_path, 2, UNLIMITED)

    async def train(site, round):
        return STOP if round == 5 else await nudge(site, round) if round in (1, 4) else None

    done = await sites.run(nn.Linear(4, 2), train, samples=lambda _, round: int(round in (1, 4)))
    assert [report.is_idle for report in done[0].reports.values()] == [False, True, True, False]
    assert not sites.warnings


@pytest.mark.parametrize("length", [{"total_steps": 100}, {"steps_per_round": 5}, {}])
def test_attach_needs_a_last_round(length):
    with pytest.raises(ConfigError, match=r"no last round.*loop over peer\.rounds"):
        attach(nn.Linear(2, 2), num_samples=1, rounds="unlimited", **length)


@pytest.mark.thorough
def test_sites_that_expect_a_last_round_are_told_that_the_swarm_has_none(application):  # noqa: F811
    first = Peer({"rounds": "unlimited"}, nn.Linear(4, 2), on_address=application.addresses.put)
    running = application.start(first.__enter__)
    try:
        address = application.addresses.get()
        with pytest.raises(GenesisMismatchError, match="is 10 here and unlimited there"):
            Peer({"address": address}, nn.Linear(4, 2)).__enter__()
        with pytest.raises(JoinError, match="no last round"):
            attach(nn.Linear(4, 2), address, num_samples=1, total_steps=100)
        assert not running.done()  # it has not taken that site for a member
    finally:
        first.stop()
        running.exception(SECONDS)
