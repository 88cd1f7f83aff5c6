"""``down``: what it removes, and what it leaves alone."""

import os
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path

import msgspec
import pytest

from p2pfl_torrent.runlog.fleet_files import RUNS_VARIABLE
from testnet.backends import ENGINE_VARIABLE
from testnet.entry import main
from testnet.launcher import describe_remains
from testnet.processes import process_tags
from testnet.runs import run_directory
from testnet.runs.run_directory import RunDir
from tests.testnet.plans import a_plan

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="processes are found in /proc")
NAME = f"twin{os.getpid()}"
ENDLESS = "print('up', flush=True)\nimport signal; signal.pause()"


@dataclass(frozen=True)
class Left:
    """A run whose launcher has ended, and a process that is left of it."""

    run: RunDir
    process: subprocess.Popen[bytes]


def left(root: Path, **variables: str) -> Left:
    run = RunDir(root / NAME)
    run.path.mkdir(parents=True)
    plan = replace(a_plan(1, run=NAME), home=run_directory.root_id(root))
    run.write(run.plan, msgspec.json.encode(plan))
    process = subprocess.Popen(
        [sys.executable, "-c", ENDLESS],
        env={**os.environ, **process_tags.tag_variables(plan.key, "peer-1"), **variables},
        stdout=subprocess.PIPE,
    )
    assert process.stdout is not None
    process.stdout.readline()
    return Left(run, process)


@pytest.fixture
def twins(tmp_path: Path) -> Iterator[tuple[Left, Left]]:
    """Create two runs with the same name in different directories."""
    both = left(tmp_path / "one"), left(tmp_path / "other")
    yield both
    for each in both:
        each.process.kill()
        each.process.communicate()


def test_runs_of_the_same_name_elsewhere_are_not_removed(
    twins: tuple[Left, Left], monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    one, other = twins
    assert one.run.key != other.run.key
    monkeypatch.setenv(RUNS_VARIABLE, str(one.run.path.parent))
    assert main(["down", NAME]) == 0
    assert f"{NAME}: removed 1 processes" in capsys.readouterr().out
    assert one.process.wait(30) == -9
    assert describe_remains(one.run) is None
    assert describe_remains(other.run) == "1 processes"
    assert main(["down", "--all"]) == 0
    told = capsys.readouterr().out
    assert f"{NAME}: nothing is left of it" in told
    assert other.run.key in told.partition("left alone, ")[2]  # maybe with those of other tests
    assert other.process.poll() is None


def test_a_run_without_a_directory_is_removed_by_name_or_key(
    twins: tuple[Left, Left], monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    one, other = twins
    key = other.run.key
    for each in twins:
        each.run.plan.unlink()
        each.run.path.rmdir()
    monkeypatch.setenv(RUNS_VARIABLE, str(one.run.path.parent))
    assert main(["down", NAME]) == 0
    assert f"{NAME}: ended its processes" in capsys.readouterr().out
    assert one.process.wait(30) == -9
    assert other.process.poll() is None
    assert main(["down", key]) == 0
    assert other.process.wait(30) == -9
    assert main(["down", NAME]) == 1
    assert "There is no run" in capsys.readouterr().err


def test_containers_of_an_engine_that_is_not_reached_are_not_reported_as_removed(
    tmp_path, monkeypatch, capsys
) -> None:
    one = left(tmp_path, **{ENGINE_VARIABLE: "unix:///other.sock"})
    try:
        one.run.plan.unlink()
        one.run.path.rmdir()
        monkeypatch.setenv(RUNS_VARIABLE, str(tmp_path))
        monkeypatch.delenv("DOCKER_HOST", raising=False)
        monkeypatch.setenv("DOCKER_CONTEXT", "unknown")
        assert main(["down", NAME]) == 1
        assert "DOCKER_HOST=unix:///other.sock" in capsys.readouterr().err
        assert one.process.poll() is None
    finally:
        one.process.kill()
        one.process.communicate()
