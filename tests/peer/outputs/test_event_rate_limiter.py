"""Peers that are not members cannot fill the disk with log entries."""

from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.user_events import EdgeChanged, PeerDropped, RoundStarted
from p2pfl_torrent.peer.outputs.event_rate_limiter import EVENT_BURST, EventRateLimiter

MEMBER = PeerId("member")


def test_events_about_strangers_are_limited() -> None:
    limiter = EventRateLimiter()
    allowed = sum(
        limiter.allows(PeerDropped(PeerId(f"stranger {n}"), "nonsense", 60.0), {MEMBER}, 0.0)
        for n in range(2 * EVENT_BURST)
    )
    assert allowed == EVENT_BURST
    later = [
        limiter.allows(EdgeChanged(PeerId("stranger"), "open"), {MEMBER}, 60.0) for _ in range(100)
    ]
    assert sum(later) == 60


def test_events_about_members_and_rounds_are_not_limited() -> None:
    limiter = EventRateLimiter()
    for _ in range(2 * EVENT_BURST):
        assert limiter.allows(EdgeChanged(MEMBER, "open"), {MEMBER}, 0.0)
        assert limiter.allows(RoundStarted(1, "", 2), {MEMBER}, 0.0)
