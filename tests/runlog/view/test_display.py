"""The display prints plain lines without a terminal, and a live view in one."""

import io

import pytest
from rich.console import Console

from p2pfl_torrent.core.user_events import Joined, RoundFinished, TrainingProgress
from p2pfl_torrent.runlog.history.live_run import LiveRun
from p2pfl_torrent.runlog.view.display import Display, create_console
from tests.runlog.view.swarms import IDS, a_swarm, report, snapshot


def test_without_a_terminal_events_are_printed_as_plain_lines() -> None:
    out = io.StringIO()
    display = Display(LiveRun("s", "", 8, ["peer-1"]), Console(file=out, width=40))
    with display:
        display.keep_line("/ip4/127.0.0.1/tcp/4001")
        display.show_lines(display.run.handle_event("peer-1", Joined("f" * 64, IDS[0], 1, 6)))
        display.show_lines(display.run.handle_event("peer-1", TrainingProgress(1, 1, 2)))
        display.show_lines(display.run.handle_event("peer-1", RoundFinished(report(1))))
        display.run.update_statistics("peer-1", snapshot(0))
        display.refresh()
        display.show_failure("peer-1", "It [broke].")
    assert out.getvalue().splitlines() == [
        "/ip4/127.0.0.1/tcp/4001",
        f"joined swarm ffffffff with 6 members as {IDS[0]}",
        "round 1 finished: accuracy 0.935  test loss 0.400  exchange 1.2 s",
        "peer-1 failed: It [broke].",
    ]


@pytest.fixture
def terminal(monkeypatch: pytest.MonkeyPatch) -> Console:
    monkeypatch.setenv("TERM", "xterm")
    return Console(file=io.StringIO(), force_terminal=True, width=80, height=24)


def written(console: Console) -> str:
    assert isinstance(console.file, io.StringIO)
    return console.file.getvalue()


def test_frames_replace_each_other_and_the_last_one_shows_the_peers(terminal: Console) -> None:
    with Display(a_swarm(), terminal) as display:
        display.refresh()
        assert "connections: idle" in written(terminal)
        before = len(written(terminal))
    last = written(terminal)[before:]
    assert last.count("\x1b[1A") == 22  # 23 lines
    assert "peer-6" in last
    assert "connections: idle" not in last
    assert last.endswith("\x1b[?25h")


def test_kept_lines_are_printed_again_after_a_resize(
    terminal: Console, monkeypatch: pytest.MonkeyPatch
) -> None:
    with Display(a_swarm(), terminal) as display:
        display.keep_line("/ip4/127.0.0.1/tcp/4001")
        before = len(written(terminal))
        terminal.size = terminal.size._replace(width=60)
        display.refresh()
        fresh = written(terminal)[before:]
    assert fresh.startswith("\x1b[2J\x1b[H")
    assert "/ip4/127.0.0.1/tcp/4001" in fresh


def test_an_error_in_the_block_shows_the_cursor_again(terminal: Console) -> None:
    display = Display(a_swarm(), terminal)
    with pytest.raises(ZeroDivisionError), display:
        assert written(terminal).endswith("\x1b[?25l")
        raise ZeroDivisionError
    assert written(terminal).endswith("\x1b[?25h")


def test_a_command_in_a_notebook_gets_plain_lines(monkeypatch) -> None:
    monkeypatch.setenv("FORCE_COLOR", "1")  # as ipykernel sets it
    monkeypatch.setenv("JPY_PARENT_PID", "1")
    assert not create_console(io.StringIO()).is_terminal
    monkeypatch.delenv("JPY_PARENT_PID")
    assert create_console(io.StringIO()).is_terminal
