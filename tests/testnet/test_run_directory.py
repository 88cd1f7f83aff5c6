"""Run directories: names, earlier runs, logs and locks."""

import errno
import fcntl
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest

from p2pfl_torrent.runlog.fleet_files import RUNS_VARIABLE, FleetEventTail, launcher_pid, runs_root
from p2pfl_torrent.runlog.history.fleet import FleetEvent
from testnet.entry import main
from testnet.runs import run_directory
from testnet.runs.run_directory import RunDir, RunError
from tests.testnet.plans import a_plan

HOLDS = """
import sys
from testnet.runs import run_directory
with run_directory.created(sys.argv[1], lambda run: None) as run:
    run.write(run.plan, b"{}")
    print(flush=True)
    sys.stdin.read()
"""
STUBBORN = f"import signal; signal.signal(signal.SIGTERM, signal.SIG_IGN)\n{HOLDS}"
ENDS = """
import sys
from testnet.runs import run_directory
with run_directory.created(sys.argv[1], lambda run: None) as run:
    run.write(run.plan, b"{}")
with run_directory.lock_run(run, ending=True):
    print(flush=True)
    sys.stdin.read()
    run.log_event(run_directory.REMOVED, "")
"""


@pytest.fixture(autouse=True)
def _runs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(RUNS_VARIABLE, str(tmp_path / "runs"))


def nothing(run: RunDir) -> None:
    return None


@pytest.fixture
def holding(request: pytest.FixtureRequest) -> Iterator[subprocess.Popen[bytes]]:
    """Start a process that has locked the run "a"."""
    program = getattr(request, "param", HOLDS)
    pipe = subprocess.PIPE
    with subprocess.Popen([sys.executable, "-c", program, "a"], stdin=pipe, stdout=pipe) as process:
        assert process.stdout is not None
        process.stdout.readline()
        yield process
        process.kill()


def test_files_have_fixed_places() -> None:
    with run_directory.created("a", nothing) as run:
        assert run == run_directory.find("a")
        assert run.node_folder("peer-1") == run.path / "peers" / "peer-1"
        assert run.log("bootstrap") == run.path / "bootstrap" / "log"
        plan = a_plan(3)
        run.write(run.plan, msgspec.json.encode(plan))
        assert run.read_plan() == plan
        run.log_event("started", "all peers are up")
        assert not run.ended()
        run.log_event("ended", "")
        assert run.ended()


def test_an_incomplete_entry_is_reported_and_skipped() -> None:
    with run_directory.created("a", nothing) as run:
        run.log_event("start", "starting 3 peers")
        with run.event_log.open("ab") as file:
            file.write(b'{"t":1.0,"what":"ki')  # the writer was killed, or the disk was full
        assert not run.ended()
        run.log_event("ended", "")
        assert run.ended()
        assert not run.removed()
        notes = FleetEventTail(run.event_log).poll()
        assert [note.what for note in notes] == ["start", "unreadable", "ended"]
        assert notes[1].text == "fleet.jsonl, line 2 cannot be read and was skipped"
        assert not notes[1].ok


@pytest.mark.skipif(not Path("/dev/full").exists(), reason="no device that is always full")
def test_logging_to_a_full_disk_is_an_error() -> None:
    with pytest.raises(OSError, match="No space left"):
        run_directory.append(Path("/dev/full"), FleetEvent(1.0, "kill", ""))


def test_an_earlier_run_is_renamed() -> None:
    for content in (b"1", b"2", b"3"):
        with run_directory.created("a", nothing) as run:
            assert not run.plan.exists()
            run.write(run.plan, content)
            if content == b"2":
                assert run_directory.lock_holder(run_directory.find("a.1")) is None
    assert sorted(run.name for run in run_directory.runs()) == ["a", "a.1", "a.2"]
    assert [run_directory.find(name).plan.read_bytes() for name in ("a.1", "a.2", "a")] == [
        b"1",
        b"2",
        b"3",
    ]


def test_an_earlier_run_is_marked_as_removed() -> None:
    for _ in range(2):
        with run_directory.created("a", nothing) as run:
            run.write(run.plan, b"")
    assert run_directory.find("a.1").removed()
    assert not run_directory.find("a").removed()


def test_the_key_depends_on_the_directory_of_runs(tmp_path: Path) -> None:
    here, there = RunDir(tmp_path / "x" / "a"), RunDir(tmp_path / "y" / "a")
    assert here.key == f"a-{run_directory.root_id(tmp_path / 'x')}" != there.key
    there.path.mkdir(parents=True)
    (tmp_path / "x").symlink_to(tmp_path / "y")
    assert here.key == there.key
    here.write(here.plan, msgspec.json.encode(a_plan(1, run="a")))  # a plan without `home`
    assert here.key == "a"


def test_the_name_of_an_existing_run_cannot_be_used() -> None:
    with pytest.raises(RunError, match=r"a is still there \(3 processes\): .* down a"):
        with run_directory.created("a", lambda run: "3 processes"):
            pass


def test_an_unused_directory_is_reused() -> None:
    for _ in range(2):
        with run_directory.created("a", nothing):
            pass
    assert [run.name for run in run_directory.runs()] == ["a"]


def test_a_drive_without_locks_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    def flock(file: object, operation: int) -> None:
        raise OSError(errno.ENOLCK, os.strerror(errno.ENOLCK))

    monkeypatch.setattr(fcntl, "flock", flock)
    with pytest.raises(RunError, match=f"cannot be locked .* set {RUNS_VARIABLE}"):
        with run_directory.created("a", nothing):
            raise AssertionError("must not enter")
    assert launcher_pid(runs_root() / "a") is None


def test_a_run_is_locked_by_one_process(holding: subprocess.Popen[bytes]) -> None:
    run = run_directory.find("a")
    assert run_directory.lock_holder(run) == holding.pid
    with pytest.raises(RunError, match=f"a is in use by process {holding.pid}: .* another --name"):
        with run_directory.created("a", nothing):
            pass
    with pytest.raises(RunError, match="in use"), run_directory.lock_run(run):
        pass
    assert not run_directory.stop_lock_holder(run, patience=60)
    assert run_directory.lock_holder(run) is None
    with run_directory.lock_run(run):
        assert run_directory.lock_holder(run) == os.getpid()


@pytest.mark.parametrize("holding", [STUBBORN], indirect=True)
def test_a_process_that_ignores_sigterm_is_killed(holding: subprocess.Popen[bytes]) -> None:
    assert run_directory.stop_lock_holder(run_directory.find("a"), patience=0.3)
    assert holding.wait(30) == -signal.SIGKILL


@pytest.mark.parametrize("holding", [ENDS], indirect=True)
def test_take_over_waits_for_a_process_that_removes_the_run(
    holding: subprocess.Popen[bytes], capsys: pytest.CaptureFixture[str]
) -> None:
    run = run_directory.find("a")
    for attempt in (
        lambda: run_directory.stop_lock_holder(run, patience=0.1),
        run_directory.lock_run(run).__enter__,
    ):
        with pytest.raises(RunError, match=f"a is already being removed by process {holding.pid}"):
            attempt()
    assert holding.poll() is None
    assert holding.stdin is not None
    holding.stdin.close()
    assert main(["down", "a"]) == 0
    assert "a: nothing is left of it" in capsys.readouterr().out
    assert holding.wait(30) == 0


def test_a_killed_process_holds_no_lock(holding: subprocess.Popen[bytes]) -> None:
    holding.kill()
    holding.wait(30)
    run = run_directory.find("a")
    assert run_directory.lock_holder(run) is None
    assert run.lock.read_text() == str(holding.pid)  # harmless: the lock counts
    assert not run_directory.stop_lock_holder(run, patience=1)


@pytest.mark.parametrize("name", ["", "a/b", "..", "-a", "a b", "a" * 41, "a.1"])
def test_invalid_names_are_errors(name: str) -> None:
    with pytest.raises(RunError, match="cannot name a run"):
        with run_directory.created(name, nothing):
            pass


def test_an_unknown_run_is_an_error() -> None:
    with pytest.raises(RunError, match=r"no run 'b' in .*/runs; there are: none"):
        run_directory.find("b")
    for name in ("..", "", "a/.."):
        with pytest.raises(RunError, match="no run"):
            run_directory.find(name)
    with run_directory.created("a", nothing) as run, pytest.raises(RunError, match="has no plan"):
        run.read_plan()


def test_a_user_finds_a_run_that_was_started_with_sudo(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("p2pfl_torrent.runlog.fleet_files.SUDO_RUNS", tmp_path / "sudo")
    monkeypatch.delenv(RUNS_VARIABLE, raising=False)
    for name in ("SUDO_UID", "SUDO_GID"):
        monkeypatch.setenv(name, "1234")
    monkeypatch.setenv("USER", "root")
    monkeypatch.setenv("SUDO_USER", "someone")
    with run_directory.created("mine", lambda _: None) as run:
        monkeypatch.setenv("USER", "someone")
        monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "home"))
        assert run_directory.find("mine") == run
        (run.path / "link").symlink_to(tmp_path)
        run_directory.give_to_caller(run)
    assert run.lock.stat().st_uid == (os.geteuid() or 1234)
    assert tmp_path.stat().st_uid == os.geteuid()


def test_other_users_cannot_enter_the_folder_of_runs(tmp_path, monkeypatch) -> None:
    (root := tmp_path / "open").mkdir(0o755)
    monkeypatch.setenv("P2PFL_TESTNET_RUNS", str(root))
    with run_directory.created("first", lambda run: None):
        assert root.stat().st_mode & 0o777 == 0o700
