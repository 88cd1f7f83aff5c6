"""The live view in a terminal: it fits the window and restores the terminal at the end."""

import re
from pathlib import Path

import pytest

from p2pfl_torrent.core.user_events import (
    Joined,
    PeerEvent,
    RoundClosed,
    RoundFinished,
    RoundStarted,
    TrainingProgress,
)
from p2pfl_torrent.runlog import RunLogWriter
from tests.cli.terminal import Terminal
from tests.runlog.view.swarms import IDS, report, snapshot

BEGUN: list[PeerEvent] = [RoundStarted(1, "ab" * 32, 3), TrainingProgress(1, 5, 10, 0.5)]
PHASES: dict[str, list[PeerEvent]] = {
    "joining": [],
    "training": BEGUN,
    "exchanging": BEGUN,
    "aggregating": [*BEGUN, RoundClosed(1, "complete", 1.0)],
    "seeding": [*BEGUN, RoundFinished(report(1))],
}
SHOWN = {"aggregating": "averaging", "seeding": "finishing"}


def a_run(directory: Path, phase: str, peers: int = 3) -> Path:
    """Write the run directories of peers that are all in one phase."""
    for place in range(peers):
        with RunLogWriter(directory / f"peer-{place + 1}") as log:
            for event in (Joined("f" * 64, IDS[place], 1, 3), *PHASES[phase]):
                log.write(event)
            log.write_statistics(snapshot(place, phase))
    return directory


@pytest.mark.thorough
@pytest.mark.parametrize("phase", PHASES)
def test_ctrl_c_restores_the_terminal_in_each_phase(phase: str, tmp_path: Path) -> None:
    run = a_run(tmp_path / "run", phase)
    with Terminal(["p2pfl_torrent", "watch", run]) as terminal:
        screen = terminal.wait_for(f"peer-3 {SHOWN.get(phase, phase)}")
        assert screen[0].startswith("run  round 2 of 8")
        terminal.press(b"\x03")
        assert terminal.end() == 130
        assert f"The run goes on; its logs are in {run}" in "".join(terminal.screen)


@pytest.mark.thorough
def test_the_view_adapts_to_the_size_of_its_window(tmp_path: Path) -> None:
    run = a_run(tmp_path / "run", "exchanging")
    with Terminal(["p2pfl_torrent", "watch", run]) as terminal:
        terminal.wait_for("connections: idle")
        for columns, lines in ((160, 50), (60, 15), (80, 24)):
            terminal.resize(columns, lines)
            screen = terminal.wait_for(
                "peer-3 exchanging", columns
            )  # the header takes the whole width
            assert len(screen[0]) == columns
            for once in ("run  round 2 of 8", "Each peer fetches", "peer-1 exchanging"):
                assert sum(once in line for line in screen) == 1, screen
        terminal.press(b"\x03")
        assert terminal.end() == 130


def test_ctrl_z_shows_the_cursor_and_returning_redraws_the_view(tmp_path: Path) -> None:
    run = a_run(tmp_path / "run", "exchanging")
    with Terminal(["p2pfl_torrent", "watch", run]) as terminal:
        terminal.wait_for("peer-3 exchanging")
        before = len(terminal.written)
        terminal.press(b"\x1a")  # without a shell's job control it continues at once
        shown = re.compile(rb"\x1b\[\?25h\x1b\[\?25l.*\x1b\[2J", re.DOTALL)
        terminal.until(lambda: shown.search(terminal.written, before) is not None, "a cursor")
        assert sum("peer-3 exchanging" in line for line in terminal.wait_for("peer-3")) == 1
        terminal.press(b"\x03")
        assert terminal.end() == 130


@pytest.mark.parametrize("environment", [{"NO_COLOR": "1"}, {"NO_COLOR": ""}])
def test_no_color_is_obeyed(environment: dict[str, str], tmp_path: Path) -> None:
    run = a_run(tmp_path / "run", "exchanging")
    with Terminal(["p2pfl_torrent", "watch", run], environment=environment) as terminal:
        terminal.wait_for("peer-3 exchanging")
        assert (terminal.colours == {"default"}) == bool(environment["NO_COLOR"])
