"""When the launcher stops waiting for the copies of a program."""

from dataclasses import replace
from pathlib import Path

import pytest

from p2pfl_torrent import Joined, RoundFinished, RoundStarted
from testnet.node_commands import last_line
from testnet.programs.supervision import MAX_SOLO, Supervisor
from tests.runlog.view.swarms import IDS, report

BOTH = ["a", "b"]


@pytest.fixture
def supervisor():
    """Two peers were started at time 0, of which only the first trains."""
    made = Supervisor(start_timeout=100)
    for name in BOTH:
        made.started(name, 0)
    made.handle_event("a", Joined("ff", IDS[0], 0, 1))
    made.handle_event("a", RoundStarted(1, "ff", 2))
    return made


def test_a_peer_that_does_not_join_is_named_each_minute_and_then_overdue(supervisor):
    assert [supervisor.pop_reminders(BOTH, now) for now in (59, 61, 62)] == [[], ["b"], []]
    assert [supervisor.overdue(BOTH, now) for now in (99, 101)] == [[], ["b"]]


def test_a_peer_may_train_for_days_but_not_repeat_a_round_alone(supervisor):
    for _ in range(MAX_SOLO):
        assert not supervisor.are_stranded(["a"], 1e6)
        solo = replace(report(1), closed_by="solo", next_round=1)
        supervisor.handle_event("a", RoundFinished(solo))
    assert supervisor.are_stranded(["a"], 1e6)
    assert not supervisor.are_stranded(BOTH, 1e6)


def test_a_peer_that_returns_after_the_others_have_ended_is_stranded(supervisor):
    supervisor.started("a", 500)
    assert [supervisor.are_stranded(["a"], now) for now in (599, 601)] == [False, True]


@pytest.mark.parametrize("before", ["Traceback:\n", ""])
def test_a_progress_bar_is_not_the_cause_of_a_failure(before):
    bar = "\rEpoch [1/2]:  0%|   | 0/12 [00:00<?, ?it/s]"
    log = Path("log")
    log.write_bytes(f"{bar}{before}KeyError: [1]\n{bar}\n\n{bar}\x1b[A\r   \r".encode())
    assert last_line(log) == "KeyError: [1]"
