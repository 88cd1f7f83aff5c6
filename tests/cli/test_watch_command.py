"""`watch` shows a run of other processes, given by its directory or name, until it ends."""

import io
import json
import subprocess
import sys
from pathlib import Path
from subprocess import PIPE
from types import SimpleNamespace

import pytest
from rich.console import Console

from p2pfl_torrent.cli import main
from p2pfl_torrent.cli.commands import watch_command
from p2pfl_torrent.cli.commands.watch_command import create_view
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.round_report import RoundReport
from p2pfl_torrent.core.user_events import Joined, Left, RoundFinished, RoundStarted
from p2pfl_torrent.runlog import RunLogError, RunLogWriter
from p2pfl_torrent.runlog.fleet_files import (
    FAULTS,
    FLEET_EVENTS_FILE,
    LOCK,
    RUNS_VARIABLE,
    launcher_pid,
    read_fleet,
    runs_root,
    write_fleet,
)
from p2pfl_torrent.runlog.history.fleet import FleetFile, FleetPeer

HOLDS = """
import fcntl, os, sys
with open(sys.argv[1], "w") as file:
    fcntl.flock(file, fcntl.LOCK_EX)
    print(os.getpid(), file=file, flush=True)
    print(flush=True)
    sys.stdin.read()
"""


def a_fleet(directory: Path) -> Path:
    """Write the files of a fleet that has ended; one of its two peers was killed."""
    seats = tuple(FleetPeer(f"peer-{n}", "phone", f"peers/peer-{n}/run") for n in (1, 2))
    for seat in seats:
        with RunLogWriter(directory / seat.run_dir, clock=lambda: 1.5) as log:
            log.write(Joined("f" * 64, PeerId(seat.label), 1, 2))
            log.write(RoundStarted(1, "cd" * 32, 2))
    write_fleet(directory, FleetFile("tiny", "full", 1, seats))
    write_fleet_event(
        directory / FAULTS, 2.0, "kill", "killed peer-2", fault="faults[1]", peers=["peer-2"]
    )
    write_fleet_event(directory / FLEET_EVENTS_FILE, 1.0, "started", "2 peers started")
    write_fleet_event(directory / FLEET_EVENTS_FILE, 3.0, "ended", "1 of 2 peers finished")
    return directory


def write_fleet_event(path: Path, t: float, what: str, text: str, **more: object) -> None:
    with path.open("a") as file:
        file.write(json.dumps({"t": t, "what": what, "text": text, **more, "of": "later"}) + "\n")


def test_a_fleet_is_found_by_its_path_and_by_its_name(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    directory = a_fleet(tmp_path / "tiny")
    assert main(["watch", str(directory), "--plain"]) == 0
    output = capsys.readouterr().out
    assert output.splitlines() == [
        "2 peers started",
        "peer-1 has joined (1 of 2)",
        "round 1 begins: each peer trains on its own data",
        "peer-2 has joined (2 of 2)",
        "killed peer-2",
        "1 of 2 peers finished",
    ]
    monkeypatch.setenv(RUNS_VARIABLE, str(tmp_path))
    assert main(["watch", "tiny", "--plain"]) == 0
    assert capsys.readouterr().out == output


@pytest.mark.thorough
def test_watching_ends_with_an_error_if_the_launcher_was_killed(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    directory = a_fleet(tmp_path / "tiny")
    event_log = directory / FLEET_EVENTS_FILE
    event_log.write_text(
        event_log.read_text().splitlines()[0] + "\n"
    )  # the launcher has not logged the end
    with subprocess.Popen(
        [sys.executable, "-c", HOLDS, directory / LOCK], stdin=PIPE, stdout=PIPE
    ) as launcher:
        assert launcher.stdout is not None
        launcher.stdout.readline()
        watch = subprocess.Popen(
            [sys.executable, "-m", "p2pfl_torrent", "watch", directory, "--plain"],
            stdout=PIPE, stderr=PIPE, text=True,
        )  # fmt: skip
        assert watch.stdout is not None
        assert [watch.stdout.readline() for _ in range(5)][4] == "killed peer-2\n"
        assert watch.poll() is None
        assert launcher_pid(directory) == launcher.pid
        launcher.kill()
    _, output = watch.communicate(timeout=60)
    assert output.strip() == (
        "p2pfl-torrent: tiny stopped without being ended properly. To remove what is left of it, "
        "run `python -m testnet down tiny`."
    )
    assert watch.returncode == 1
    assert main(["watch", str(directory), "--plain"]) == 1
    assert "killed peer-2" in capsys.readouterr().out  # its events are shown all the same


def test_one_peer_is_watched_until_it_leaves(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with RunLogWriter(tmp_path / "mine") as log:
        log.write(Joined("f" * 64, PeerId("me"), 1, 2))
        log.write(Left("finished"))
    assert main(["watch", str(tmp_path / "mine"), "--plain"]) == 0
    assert capsys.readouterr().out.splitlines() == [
        "joined swarm ffffffff with 2 members as me",
        "has finished",
    ]


def test_a_site_gets_its_name_when_it_joins(tmp_path):
    with RunLogWriter(tmp_path / "run-north") as log:
        log.flush()
        display, follower = create_view(tmp_path / "run-north", Console(file=io.StringIO()))
        display.catch_up(follower)
        assert list(display.run.peers) == ["run-north"]
        log.write(Joined("f" * 64, PeerId("me"), 1, 2, names={"me": "north"}))
    display.catch_up(follower)
    follower.add_new_peers()
    assert list(display.run.peers) == ["north"]
    assert display.run.name_of("me") == "north"


def test_the_peers_of_a_demo_are_watched_together(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    for place in (10, 2):
        with RunLogWriter(tmp_path / f"peer-{place}", clock=lambda: 1.5) as log:
            log.write(Joined("f" * 64, PeerId(f"id-{place}"), 1, 2))
            log.write(Left("finished"))
    assert main(["watch", str(tmp_path), "--plain"]) == 0
    assert capsys.readouterr().out.splitlines() == [
        "peer-2 has joined (1 of 2)",
        "peer-10 has joined (2 of 2)",
    ]


def test_a_peer_that_starts_later_is_watched_too(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    def start_second_and_finish(seconds: float) -> None:
        with RunLogWriter(tmp_path / "peer-2") as second:
            second.write(Joined("f" * 64, PeerId("id-2"), 1, 2))
            second.write(Left("finished"))
        with RunLogWriter(tmp_path / "peer-1") as first:
            first.write(Left("finished"))

    with RunLogWriter(tmp_path / "peer-1") as first:
        first.write(Joined("f" * 64, PeerId("id-1"), 1, 1))
    monkeypatch.setattr(watch_command, "time", SimpleNamespace(sleep=start_second_and_finish))
    assert main(["watch", str(tmp_path), "--plain"]) == 0
    assert "peer-2 has joined" in capsys.readouterr().out


def test_watching_waits_for_the_first_log_in_a_directory(tmp_path, capsys, monkeypatch):
    def start_and_finish(seconds):
        with RunLogWriter(tmp_path / "north") as log:
            log.write(Joined("f" * 64, PeerId("id-1"), 1, 1))
            log.write(Left("finished"))

    monkeypatch.setattr(watch_command, "time", SimpleNamespace(sleep=start_and_finish))
    assert main(["watch", str(tmp_path), "--plain"]) == 0
    waiting, joined, _ = capsys.readouterr().out.splitlines()
    assert waiting == f"Waiting for a site's logs in {tmp_path}"
    assert joined.startswith("joined swarm")


def test_damaged_or_missing_runs_are_errors(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(RUNS_VARIABLE, str(tmp_path))
    assert main(["watch", "nothing"]) == 1
    assert "No run found at nothing: give the run directory of a peer" in capsys.readouterr().err
    (tmp_path / "fleet.json").write_text("[]")
    with pytest.raises(RunLogError, match=r"fleet\.json cannot be read"):
        read_fleet(tmp_path)
    a_fleet(tmp_path / "other")
    write_fleet_event(tmp_path / "other" / FLEET_EVENTS_FILE, 4.0, "x", "")
    with (tmp_path / "other" / FLEET_EVENTS_FILE).open("a") as file:
        file.write("no note\n")
    assert main(["watch", "other"]) == 0  # a torn line is skipped
    output = capsys.readouterr()
    assert "fleet.jsonl, line 4 cannot be read and was skipped" in output.out + output.err


def test_the_default_directory_of_runs() -> None:
    assert runs_root({RUNS_VARIABLE: "/runs"}) == Path("/runs")
    assert runs_root({"XDG_STATE_HOME": "/state"}) == Path("/state/p2pfl-torrent/testnet")
    assert runs_root({}) == Path.home() / ".local/state/p2pfl-torrent/testnet"


def test_a_user_without_a_home_has_runs_in_the_working_directory(monkeypatch, tmp_path) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("HOME")
    monkeypatch.setattr("pwd.getpwuid", {}.__getitem__)
    assert runs_root({}) == tmp_path / ".state/p2pfl-torrent/testnet"


@pytest.mark.first_level
@pytest.mark.thorough
def test_names_are_shown_without_emoji_and_control_characters(tmp_path: Path, capsys) -> None:
    scores = {"a:smile:b": 1.0, "c\x1b[31md": 2.0}
    report = RoundReport(1, 2, "complete", 2, (), 1.0, 0, 0, 0, 1, 1, 0, "ab", scores_after=scores)
    with RunLogWriter(tmp_path, clock=lambda: 1.5) as log:
        log.write(Joined("f" * 64, PeerId("peer"), 1, 2))
        log.write(RoundStarted(1, "cd" * 32, 2))
        log.write(RoundFinished(report))
        log.write(Left("finished"))
    assert main(["watch", str(tmp_path), "--plain"]) == 0
    watched = capsys.readouterr().out
    assert main(["report", str(tmp_path)]) == 0
    page = (tmp_path / "report" / "report.html").read_text(encoding="utf-8")
    for text in (watched, capsys.readouterr().out + page):
        assert "a:smile:b" in text
        assert "\x1b" not in text
