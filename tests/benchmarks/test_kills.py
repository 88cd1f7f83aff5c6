"""Real processes are killed at random and restarted: nothing is lost or repeated."""

from typing import Any

import pytest

from benchmarks.faults import kills
from benchmarks.faults.kills import findings
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.user_events import ChunkReceived, PeerEvent, RoundFinished, RoundStarted
from tests.runlog.test_files import report

A = PeerId("a")


@pytest.mark.slow
@pytest.mark.quiet
@pytest.mark.timeout(400)
@pytest.mark.parametrize(("mode", "share"), [("swarm", 0.0), ("auto", 0.09)])
def test_killed_peers_lose_nothing_and_do_nothing_twice(mode: str, share: float) -> None:
    found = kills.measure(4, 8, every=0.5, away=0.5, seed=1, mode=mode, share=share)
    assert (found.depth < 0.5) == bool(share)
    assert found.kills == 8
    assert found.rounds > 2
    assert found.chunks > 0
    assert found.sound, found


class RecordedPeer:
    """A peer with these events."""

    def __init__(self, *events: PeerEvent) -> None:
        self.events = events

    def received_files(self) -> list[str]:
        return [repr(event) for event in self.events_of(ChunkReceived)]

    def events_of(self, kind: Any) -> list[Any]:
        return [event for event in self.events if isinstance(event, kind)]


def test_lost_and_repeated_work_is_counted() -> None:
    chunk = ChunkReceived(A, 1, 3, 250, 2, A)
    started, finished = RoundStarted(1, "", 2), RoundFinished(report(1))
    sound: Any = RecordedPeer(started, chunk, finished, RoundStarted(2, "", 2))
    found = findings([sound, sound], 1, 1.0)
    assert (found.fetched_twice, found.finished_twice, found.forgotten) == (0, 0, 0)
    careless: Any = RecordedPeer(started, chunk, chunk, finished, started, finished)
    found = findings([sound, careless], 1, 1.0)
    assert (found.fetched_twice, found.finished_twice, found.forgotten) == (1, 1, 1)
    assert not found.sound
