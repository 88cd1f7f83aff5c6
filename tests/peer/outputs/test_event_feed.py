import logging

import pytest

from p2pfl_torrent import P2PFLWarning, WarningIssued
from p2pfl_torrent.core.user_events import ChunkReceived, Left, RoundClosed, WaitingForMembers
from p2pfl_torrent.peer.node.event_feed import EventFeed
from scripts.event_reference import EXAMPLES


def test_events_have_the_time_at_which_they_happened(monkeypatch: pytest.MonkeyPatch) -> None:
    feed = EventFeed()
    slow = feed.subscribe()
    closed, left = RoundClosed(1, "complete", 1.0), Left("finished")
    for second, event in ((1.0, closed), (2.0, left)):
        monkeypatch.setattr("time.time", lambda now=second: now)
        feed.emit(event)
    monkeypatch.setattr("time.time", lambda: 3.0)
    assert slow.drain_timed() == [(1.0, closed), (2.0, left)]
    feed.emit(left)
    assert slow.drain() == [left]


def test_advice_to_a_waiting_peer_is_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "p2pfl_torrent")
    for advice in ("", "Start one."):
        EventFeed().emit(WaitingForMembers(1, 5, 60.0, advice))
    assert [record.levelname for record in caplog.records] == ["INFO", "WARNING"]
    assert caplog.messages[1].endswith("Start one.")


def test_the_log_levels_of_events(caplog: pytest.LogCaptureFixture) -> None:
    feed = EventFeed()
    caplog.set_level(logging.INFO, "p2pfl_torrent")
    logged = []
    for event in EXAMPLES:
        caplog.clear()
        feed.emit(event)
        logged += [(record.levelname, type(event).__name__) for record in caplog.records]
        assert "=" not in caplog.text
    assert logged == [
        ("INFO", "Joined"),
        ("INFO", "WaitingForMembers"),
        ("INFO", "WaitingForWork"),
        ("INFO", "WaitingForAbsent"),
        ("INFO", "WaitingForData"),
        ("INFO", "WaitingToLeave"),
        ("WARNING", "JoinRefused"),
        ("INFO", "MemberChanged"),
        ("INFO", "ReachabilityChanged"),
        ("INFO", "StateProgress"),
        ("INFO", "ImportanceSwitched"),
        ("INFO", "TrainingGivenUp"),
        ("WARNING", "BlockRefused"),
        ("WARNING", "UpdateRefused"),
        ("WARNING", "AverageRejected"),
        ("WARNING", "PeerDropped"),
        ("INFO", "RoundFinished"),
        ("WARNING", "WarningIssued"),
        ("INFO", "SlowTraining"),
        ("INFO", "Participation"),
        ("INFO", "Left"),
    ]
    caplog.set_level(logging.DEBUG, "p2pfl_torrent")
    caplog.clear()
    feed.emit(next(event for event in EXAMPLES if isinstance(event, ChunkReceived)))
    assert caplog.messages[0].startswith("chunk round=1 owner=")


def test_a_warning_is_issued_once_and_only_when_the_user_asks():
    feed = EventFeed()
    subscription = feed.subscribe()
    feed.emit(WarningIssued("late", "Round 1 was late."))
    feed.emit(WarningIssued("late", "Round 2 was late."))

    with pytest.warns(P2PFLWarning) as caught:
        feed.warnings.issue()
    feed.warnings.issue()

    assert [(str(each.message), each.filename) for each in caught] == [
        ("Round 1 was late.", __file__)
    ]
    assert subscription.drain() == [WarningIssued("late", "Round 1 was late.")]


@pytest.mark.parametrize(
    ("text", "is_short"), [("In round 2, {} is late.", True), ("Invite {} again.", False)]
)
def test_a_warning_about_a_round_names_a_site_as_the_rounds_line_does(text, is_short):
    peer = "12D3KooW" + "A" * 44
    feed = EventFeed()
    events = feed.subscribe()
    feed.emit(WarningIssued("late", text.format(peer)))
    with pytest.warns(P2PFLWarning) as issued:
        feed.warnings.issue()
    assert str(issued[0].message) == text.format("..AAAAAA" if is_short else peer)
    assert events.drain()[0].message == text.format(peer)  # views put in their own names
