"""``up`` from the command line: errors, and fleets in the background."""

import json
import os
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import pytest

from p2pfl_torrent.runlog.fleet_files import RUNS_VARIABLE
from p2pfl_torrent.runlog.view.display import create_console
from testnet import launcher
from testnet.entry import main
from testnet.launcher import FleetJob, FleetLauncher, LauncherError
from testnet.processes import process_tags
from testnet.runs import run_directory
from testnet.runs.run_directory import RunDir
from tests.testnet.launching import a_job
from tests.testnet.recording import RecordingBackend
from tests.testnet.traces import traces
from tests.testnet.waiting import eventually

FLEET = """\
name = "{name}"
backend = "process"
topology = "full"
rounds = 2
deadline = "20 s"
[devices]
smartphone_high = 2
[task]
recipe = "digits"
"""


@dataclass(frozen=True)
class Tiny:
    """A fleet's file, and the directory that its run would have."""

    file: Path
    run: RunDir

    def write(self, more: str = "") -> str:
        self.file.write_text(FLEET.format(name=self.run.name) + more)
        return str(self.file)


@pytest.fixture
def tiny(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Tiny]:
    runs = tmp_path / "runs"
    monkeypatch.setenv(RUNS_VARIABLE, str(runs))
    run = RunDir(runs / f"tiny{os.getpid()}")
    yield Tiny(tmp_path / "tiny.toml", run)
    try:
        assert not traces(run.name, run.path)
    finally:
        process_tags.kill_processes(run.name)


@pytest.mark.parametrize(
    ("more", "told"),
    [
        ('[[faults]]\naction = "kil"\nat = 1\n', "faults[1].action may not be 'kil'"),
        (
            '[[faults]]\naction = "kill"\nat = 1\npeers = "3"\n',
            "faults[1].peers (kill): '3' selects no",
        ),
        ("round = 3\n", "round"),
        ('[[faults]]\naction = "kill"\nround = 3\npeers = "1"\n', "the fleet has 2 rounds"),
    ],
)
def test_a_wrong_file_is_an_error_before_anything_starts(
    tiny: Tiny, more: str, told: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["up", tiny.write(more)]) == 1
    assert told in capsys.readouterr().err
    assert not tiny.run.path.parent.exists()


@pytest.mark.slow
@pytest.mark.quiet
def test_a_detached_fleet_runs_in_the_background(
    tiny: Tiny, capsys: pytest.CaptureFixture[str]
) -> None:
    summary = tiny.file.with_name("summary.json")
    assert main(["up", tiny.write(), "--detach", "--json", str(summary)]) == 0
    told = capsys.readouterr().out
    assert f"python -m testnet down {tiny.run.name}" in told
    assert f"process {run_directory.lock_holder(tiny.run)}" in told
    assert main(["up", tiny.write(), "--detach"]) == 1
    assert "is in use by process" in capsys.readouterr().err
    eventually(tiny.run.ended, "the run ends")
    eventually(lambda: run_directory.lock_holder(tiny.run) is None, "the launcher ends")
    eventually(  # the launcher writes it when others may have the run's name
        lambda: summary.exists() and summary.read_text().rstrip().endswith("}"), "a summary"
    )
    assert json.loads(summary.read_text())["problem"] == ""
    assert "all peers have finished" in tiny.run.event_log.read_text()
    assert "smartphone_high" in (tiny.run.path / "launcher.log").read_text()


class Broken(RecordingBackend):
    """A back end that fails unexpectedly when it stops its peers."""

    def stop(self, nodes: Sequence[str], grace: float) -> None:
        raise ConnectionResetError("the engine is gone")


def test_an_error_while_cleaning_up_does_not_stop_other_steps(tiny: Tiny) -> None:
    job = a_job(tiny.run.name, "process", 1)
    with run_directory.created(job.plan.run, launcher.describe_remains) as run:
        launch = FleetLauncher(job, run, job.timeline(), create_console())
        launch.write_files()
        launch.backend = broken = Broken(job.plan, run.path)
        launch.end(keep=False)
    assert broken.told() == [("remove",)]
    told = json.loads(run.summary.read_text())["problem"]
    assert told.endswith(f"down {run.name}` is needed: ConnectionResetError: the engine is gone")
    assert run.ended()
    assert not run.removed()


@pytest.mark.slow
@pytest.mark.quiet
def test_a_bootstrap_node_that_fails_ends_the_run(tiny: Tiny) -> None:
    job = a_job(tiny.run.name, "process", 2)
    job = replace(job, plan=replace(job.plan, bootstrap="203.0.113.9"))  # belongs to no machine
    with pytest.raises(LauncherError, match="The bootstrap node failed: "):
        launcher.run_fleet(job, lambda run: create_console())
    assert "The bootstrap node failed" in json.loads(tiny.run.summary.read_text())["problem"]


class Hasty(FleetJob):
    max_seconds = 0.0


@pytest.mark.slow
@pytest.mark.quiet
def test_a_fleet_that_takes_too_long_is_stopped(
    tiny: Tiny, capsys: pytest.CaptureFixture[str]
) -> None:
    usual = a_job(tiny.run.name, "process", 2)
    job = Hasty(usual.plan, usual.description, usual.config, usual.topology)
    with pytest.raises(LauncherError, match="did not finish within 0 s"):
        launcher.run_fleet(job, lambda run: create_console())
    assert tiny.run.ended()
