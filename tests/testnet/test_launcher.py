"""Whole fleets of real peers, from the plan to the summary, also if the launcher is killed."""

import json
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from p2pfl_torrent.runlog.fleet_files import RUNS_VARIABLE
from testnet.backends.netns import NetnsBackend
from testnet.entry import main
from testnet.processes import process_tags
from testnet.processes.cgroups import hierarchies
from testnet.runs import run_directory
from testnet.runs.run_directory import RunDir
from testnet.testnet_errors import TestnetError, Unavailable
from tests.testnet.launching import LIMITS, a_job
from tests.testnet.traces import traces
from tests.testnet.waiting import eventually

ROOT = Path(__file__).resolve().parent.parent.parent
WITHOUT_GROUPS = 'umount --recursive /sys/fs/cgroup && exec "$@"'
RESTART = {"action": "restart", "peers": "2", "round": 2, "after": 0}
FREEZE = {"action": "freeze", "peers": "phone", "round": 2, "for": 1}
CUT = {"action": "partition", "peers": "1", "round": 2, "for": 1}


def _refusal() -> str:
    """Return why namespaces cannot be created here; "" if they can."""
    try:
        NetnsBackend(a_job("check", "netns", 1).plan, Path("/")).check()
    except TestnetError as error:
        return str(error)
    return ""


def _unheld() -> str:
    """Return why limits cannot be enforced here; "" if they can."""
    try:
        hierarchies()
    except Unavailable as error:
        return str(error)
    return ""


BACKENDS = [
    "process",
    pytest.param("netns", marks=[pytest.mark.netns, pytest.mark.skipif(
        bool(_refusal()), reason=_refusal())]),
]  # fmt: skip


@pytest.fixture(params=BACKENDS)
def backend(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, backend: str) -> Iterator[RunDir]:
    """Return the directory of a run that does not exist yet."""
    monkeypatch.setenv(RUNS_VARIABLE, str(tmp_path))
    name = f"t{os.getpid()}-{backend}"
    found = RunDir(tmp_path / name)
    assert not traces(name, found.path)
    yield found
    try:
        assert not traces(name, found.path)
    finally:
        process_tags.kill_processes(name)


Start = Callable[..., "subprocess.Popen[str]"]


@pytest.fixture
def start(run: RunDir, backend: str) -> Iterator[Start]:
    """Starts a launcher in its own process."""
    started = []

    def launch(
        peers: int, *faults: dict[str, Any], within: tuple[str, ...] = ()
    ) -> subprocess.Popen[str]:
        module = "tests.testnet.launching"
        command = [
            *(*within, sys.executable, "-m", module),
            *(run.name, backend, str(peers), json.dumps(faults)),
        ]
        output = subprocess.PIPE
        process = subprocess.Popen(command, cwd=ROOT, stdout=output, stderr=output, text=True)
        started.append(process)
        return process

    yield launch
    for process in started:
        process.kill()
        process.communicate()


def while_running(launcher: subprocess.Popen[str], happens: Callable[[], bool], what: str) -> None:
    """Wait for a condition. If the launcher ends first, fail with its output."""

    def check() -> bool:
        assert launcher.poll() is None, launcher.communicate()
        return happens()

    eventually(check, what)


def noted(run: RunDir, text: str) -> Callable[[], bool]:
    """Return whether the launcher has logged a text."""
    logs = (run.event_log, run.fault_log)
    return lambda: any(text in log.read_text() for log in logs if log.exists())


def begun(run: RunDir, round: int) -> Callable[[], bool]:
    """Return whether a peer has begun a round."""

    def found() -> bool:
        logs = run.path.glob("peers/*/run/events.jsonl")
        return any(f'"event":"RoundStarted","round":{round},' in log.read_text() for log in logs)

    return found


@pytest.mark.first_level
@pytest.mark.slow
@pytest.mark.quiet
def test_a_fleet_runs_to_its_end_and_its_logs_agree(
    run: RunDir, start: Start, backend: str, capsys: pytest.CaptureFixture[str]
) -> None:
    faults = [FREEZE, RESTART] if backend == "process" else [FREEZE, CUT, RESTART]
    out, err = start(4, *faults).communicate(timeout=280)
    assert err == ""
    summary = json.loads(run.summary.read_text())
    assert summary["problem"] == ""
    assert summary["peers"] == 4
    assert summary["rounds"][0]["peers"] >= 3  # peer-2 may be killed before it has merged
    assert summary["rounds"][0]["hashes_equal"]
    done = [(each["what"], each["peers"], each["ends"], each["ok"]) for each in summary["faults"]]
    assert ("freeze", ["peer-1", "peer-3"], False, True) in done
    assert ("freeze", ["peer-1", "peer-3"], True, True) in done
    assert ("kill", ["peer-2"], False, True) in done
    assert ("start", ["peer-2"], False, True) in done
    if backend == "netns":
        assert ("partition", ["peer-1"], True, True) in done
    finished = {each["peer"] for each in summary["by_peer"] if each["finished"]}
    assert finished >= {"peer-1", "peer-3", "peer-4"}
    assert {each["peer"] for each in summary["by_peer"] if each["killed"]} == {"peer-2"}
    held = [each for each in summary["limits"] if each["place"] != "peer-2"]
    assert {each["place"] for each in held} == {"peer-1", "peer-3", "peer-4"}
    if (unheld := _unheld()) == "":
        wanted = {"cpus": LIMITS.cpus, "memory": LIMITS.memory, "pids": LIMITS.pids, "disk": None}
        assert all(each["wanted"] == each["found"] == wanted for each in summary["limits"])
    assert {each["unheld"] for each in held} == {unheld}
    for line in ("round 1 begins", "froze peer-1, peer-3", "killed peer-2", "phone  "):
        assert line in out
    assert run.ended()
    assert main(["logs", run.name]) == 0
    assert "all peers have finished" in capsys.readouterr().out
    assert main(["status", run.name]) == 0
    assert f"{run.name}: ended on {backend}, 0 of 4 peers alive" in capsys.readouterr().out


@pytest.mark.slow
@pytest.mark.quiet
@pytest.mark.skipif(os.geteuid() != 0, reason="only root unmounts")
def test_a_fleet_without_limits_runs_and_reports_it(run: RunDir, start: Start) -> None:
    here = ("unshare", "--mount", "sh", "-c", WITHOUT_GROUPS, "sh")
    out, err = start(2, within=here).communicate(timeout=280)
    assert err == ""
    summary = json.loads(run.summary.read_text())
    assert summary["problem"] == ""
    assert [(each["found"], each["wrong"]) for each in summary["limits"]] == [(None, [])] * 2
    told = " ".join(out.split())
    assert "2 peers ran without the limits of their devices: Cores and memory cannot" in told


@pytest.mark.slow
@pytest.mark.quiet
def test_an_interrupted_launcher_removes_its_run(run: RunDir, start: Start) -> None:
    launcher = start(3)
    while_running(launcher, begun(run, 1), "round 1 begins")
    assert len(process_tags.find_processes(run.name)) >= 4
    os.kill(launcher.pid, signal.SIGINT)
    launcher.communicate(timeout=120)
    assert not traces(run.name, run.path)
    assert json.loads(run.summary.read_text())["problem"] == "It was interrupted."
    assert run.ended()


@pytest.mark.slow
@pytest.mark.quiet
def test_an_active_run_keeps_its_name_and_down_ends_its_launcher(
    run: RunDir, start: Start, capsys: pytest.CaptureFixture[str]
) -> None:
    launcher = start(3)
    while_running(launcher, noted(run, "starting 3 peers"), "the peers start")
    second = start(3)
    assert f"Run {run.name} is in use by process {launcher.pid}" in second.communicate()[1]
    assert main(["down", run.name]) == 0
    assert "nothing is left of it" in capsys.readouterr().out  # its launcher has removed it
    assert launcher.wait(60) != 0
    assert not traces(run.name, run.path)


@pytest.mark.slow
@pytest.mark.quiet
@pytest.mark.parametrize("moment", ["while it starts", "in a round"])
def test_a_killed_launcher_leaves_a_run_that_down_removes(
    run: RunDir, start: Start, moment: str, capsys: pytest.CaptureFixture[str]
) -> None:
    launcher = start(3, {"action": "disk_full", "peers": "1", "round": 2})
    if moment == "while it starts":
        while_running(
            launcher,
            lambda: any(m.node == "peer-1" for m in process_tags.find_processes(run.name)),
            "a peer",
        )
    else:
        while_running(launcher, begun(run, 1), "round 1 begins")
    launcher.kill()
    launcher.wait(30)
    assert run_directory.lock_holder(run) is None
    assert traces(run.name, run.path)
    second = start(3)
    assert "is still there" in second.communicate()[1]
    assert main(["status"]) == 0
    assert "left behind" in capsys.readouterr().out
    assert main(["down", run.name]) == 0
    assert not traces(run.name, run.path)
    assert main(["down", "--all"]) == 0
    assert f"{run.name}: nothing is left of it" in capsys.readouterr().out


@pytest.mark.first_level
@pytest.mark.slow
@pytest.mark.quiet
def test_a_second_down_lets_the_first_one_finish(
    run: RunDir, start: Start, capsys: pytest.CaptureFixture[str]
) -> None:
    launcher = start(3)
    while_running(launcher, begun(run, 1), "round 1 begins")
    launcher.kill()
    launcher.wait(30)
    command = [sys.executable, "-m", "testnet", "down", run.name]
    first = subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, text=True)
    eventually(
        lambda: run_directory.lock_holder(run) == first.pid or first.poll() is not None,
        "it holds it",
    )
    assert main(["down", run.name]) == 0
    assert "nothing is left of it" in capsys.readouterr().out
    assert "removed" in first.communicate(timeout=60)[0]
    assert first.returncode == 0
    assert not traces(run.name, run.path)


@pytest.mark.slow
@pytest.mark.quiet
def test_a_killed_down_can_be_repeated(run: RunDir, start: Start) -> None:
    launcher = start(3)
    while_running(launcher, begun(run, 1), "round 1 begins")
    launcher.kill()
    launcher.wait(30)
    pipe = subprocess.PIPE
    down = subprocess.Popen([sys.executable, "-m", "testnet", "down", run.name], cwd=ROOT,
                            stdout=pipe, stderr=pipe)  # fmt: skip
    whole = len(process_tags.find_processes(run.name))
    eventually(
        lambda: len(process_tags.find_processes(run.name)) < whole, "the first process is gone"
    )
    down.kill()
    down.communicate()
    assert main(["down", run.name]) == 0
    assert not traces(run.name, run.path)
