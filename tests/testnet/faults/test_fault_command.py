"""``fault``: a restarted peer gets its limits again, or the command fails."""

from collections.abc import Callable
from pathlib import Path

import msgspec
import pytest

from p2pfl_torrent.runlog.fleet_files import RUNS_VARIABLE
from testnet.backends import ProcessSpec
from testnet.commands import fault
from testnet.entry import main
from testnet.plans.plan import Limits, Plan
from testnet.runs.run_directory import RunDir
from tests.testnet.plans import a_plan
from tests.testnet.recording import RecordingBackend

RESTART = ["fault", "restart", "peer-1", "--run", "tiny", "--after", "0"]


class Telling(RecordingBackend):
    """A back end whose peers print their address as soon as they are started."""

    def start(self, node: str, process: ProcessSpec) -> None:
        super().start(node, process)
        process.log.parent.mkdir(parents=True, exist_ok=True)
        with process.log.open("a") as log:
            log.write("/ip4/127.0.0.1/tcp/4001/p2p/12D3\n")


class Deaf(Telling):
    """A back end that accepts limits but does not set them."""

    def read_limits(self, node: str) -> Limits:
        return Limits()


Open = Callable[[type[Telling]], Telling]


@pytest.fixture
def tiny(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Open:
    monkeypatch.setenv(RUNS_VARIABLE, str(tmp_path))
    run = RunDir(tmp_path / "tiny")
    run.path.mkdir()
    run.write(run.plan, msgspec.json.encode(a_plan(2, run="tiny")))

    def opens(kind: type[Telling]) -> Telling:
        backend = kind(a_plan(2, run="tiny"), run.path)

        def given(plan: Plan, path: Path) -> Telling:
            return backend

        monkeypatch.setattr(fault, "open_backend", given)
        return backend

    return opens


def test_a_restarted_peer_is_limited(tiny: Open, capsys: pytest.CaptureFixture[str]) -> None:
    backend = tiny(Telling)
    assert main(RESTART) == 0
    assert capsys.readouterr().out == "killed peer-1\nstarted peer-1 again\n"
    assert backend.told() == [("kill", "peer-1"), ("start", "peer-1"), ("limit", "peer-1", 0.5)]


def test_missing_limits_are_reported(tiny: Open, capsys: pytest.CaptureFixture[str]) -> None:
    tiny(Deaf)
    assert main(RESTART) == 1
    assert "peer-1 has no limit of cores instead of 0.5 cores." in capsys.readouterr().out
