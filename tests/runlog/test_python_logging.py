"""A program that turns on Python's logging gets one line for each round."""

import logging

import pytest

from p2pfl_torrent.core.user_events import RoundFinished, RoundStarted
from p2pfl_torrent.peer.node.event_feed import EventFeed
from p2pfl_torrent.peer.outputs.event_logging import log
from tests.runlog.view.swarms import report


@pytest.fixture
def play_round(monkeypatch, caplog):
    """Returns a function that emits a round's events, and logs to a handler at INFO."""
    caplog.set_level(logging.INFO, log.name)
    monkeypatch.setattr(log, "propagate", False)

    def play(handler, *, is_printed):
        monkeypatch.setattr(log, "handlers", [logging.NullHandler(), handler])
        feed = EventFeed()
        feed.are_rounds_printed = is_printed
        feed.emit(RoundStarted(1, "ab" * 32, 3))
        feed.emit(RoundFinished(report(1)))
        handler.close()

    return play


@pytest.mark.parametrize(("is_printed", "lines"), [(False, 1), (True, 0)])
def test_the_terminal_gets_a_rounds_line_once(play_round, capsys, is_printed, lines):
    play_round(logging.StreamHandler(), is_printed=is_printed)
    assert len(capsys.readouterr().err.splitlines()) == lines


def test_a_file_gets_the_line_also_if_the_peer_prints_it(play_round, tmp_path):
    play_round(logging.FileHandler(tmp_path / "log"), is_printed=True)
    [line] = (tmp_path / "log").read_text().splitlines()
    assert line.startswith("round 1 finished: ")
