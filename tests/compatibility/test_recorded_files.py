"""Reads configurations, run directories and invitations that released versions wrote."""

import json
from pathlib import Path
from typing import get_args

import pytest

from p2pfl_torrent import PeerConfig, PeerEvent
from p2pfl_torrent.cli import main
from p2pfl_torrent.config.config_schema import ChunkSection, FederateSection
from p2pfl_torrent.runlog import read_events
from scripts.record_swarms import SWEEP
from testnet import entry as testnet
from tests.compatibility.archives import each_recorded, unpack


@each_recorded("swarm.yaml")
def test_a_configuration_with_all_keys_keeps_the_defaults_of_its_release(path: Path) -> None:
    config = PeerConfig.load(path)
    federate = FederateSection(mode="swarm", join_timeout=120.0)
    chunk = ChunkSection(frozen="compare", norm_policy="average")
    former = PeerConfig(federate=federate, chunk=chunk).with_values(security__admission="open")
    assert repr(config) == repr(former)
    assert config.deadline == 600  # the file sets it, so the two are not equal


AGGREGATORS = """
fedavg fedprox scaffold fedmedian trimmed_mean krum multi_krum fedadam fedyogi fedadagrad
""".split()
IMPORTANCE_METHODS = "auto change delta l2_norm magnitude snip fisher adaptive random".split()


@pytest.mark.parametrize("name", AGGREGATORS)
def test_every_released_aggregator_is_accepted(name: str) -> None:
    PeerConfig.from_mapping({"federate": {"client_num": 9, "aggregator": name}})


@pytest.mark.parametrize("name", IMPORTANCE_METHODS)
def test_every_released_importance_method_is_accepted(name: str) -> None:
    PeerConfig.from_mapping({"chunk": {"importance_method": name}})


@each_recorded("fleet.toml")
def test_a_fleet_description_with_all_keys_is_read(
    path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert testnet.main(["plan", str(path), "--json", "-"]) == 0
    plan = json.loads(capsys.readouterr().out)
    assert [peer["device"] for peer in plan["peers"]] == ["raspberry_pi"] * 3 + ["attic"] * 3


@each_recorded("events.jsonl")
def test_a_log_with_all_events_is_read(path: Path) -> None:
    kinds = [type(logged.event) for logged in read_events(path.parent)]
    assert len(kinds) == 16
    assert set(kinds) <= set(get_args(PeerEvent))


@each_recorded("fleet.tar.xz")
def test_the_run_directory_of_a_fleet_is_read(
    path: Path,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("P2PFL_TESTNET_RUNS", str(unpack(path, tmp_path)))
    peer = str(tmp_path / "fleet" / "peers" / "peer-1" / "run")
    for program, arguments in (
        (main, ["watch", "fleet", "--plain"]),
        (main, ["watch", peer, "--plain"]),
        (testnet.main, ["status", "fleet"]),
        (testnet.main, ["logs", "fleet"]),
    ):
        assert program(arguments) == 0
        assert capsys.readouterr().out.count("\n") > 5
    assert main(["report", "fleet", "--json", "-"]) == 0
    report = json.loads(capsys.readouterr().out)
    assert Path(report["page"]).exists()
    assert len(report["plots"]) >= 7


@pytest.mark.thorough
@each_recorded("virtual-fleet.tar.xz")
def test_the_run_directory_of_a_virtual_fleet_is_read(
    path: Path,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("P2PFL_TESTNET_RUNS", str(unpack(path, tmp_path)))
    for program, arguments, expected in (
        (main, ["watch", "fleet", "--plain"], "round 2 is over"),
        (testnet.main, ["status", "fleet"], "peer-2"),
        (testnet.main, ["logs", "fleet"], "all peers have finished"),
    ):
        assert program(arguments) == 0
        assert expected in capsys.readouterr().out
    assert main(["report", "fleet", "--json", "-"]) == 0
    page = Path(json.loads(capsys.readouterr().out)["page"])
    assert "simulated" in page.read_text(encoding="utf-8")


@pytest.mark.thorough
@each_recorded("sweep.tar.xz")
def test_a_sweep_finds_its_finished_runs_and_compares_them(
    path: Path,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("P2PFL_TESTNET_RUNS", str(unpack(path, tmp_path)))
    monkeypatch.chdir("/")  # as in the recording
    assert main(["report", "fleet-sweep"]) == 0
    assert "int8" in capsys.readouterr().out
    assert testnet.main([*SWEEP, str(tmp_path / "fleet.toml")]) == 0
    assert capsys.readouterr().out.count("has finished before") == 2


@each_recorded("invited.tar.xz")
def test_the_record_of_invitations_is_read(
    path: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    folder = unpack(path, tmp_path)
    command = ["invite", str(folder / "swarm.yaml"), "--authority", str(folder / "authority")]
    assert main([*command, "--json", "-"]) == 0
    states = [guest["state"] for guest in json.loads(capsys.readouterr().out)]
    assert states == ["invited", "invited", "revoked"]
