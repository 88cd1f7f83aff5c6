"""Writes a peer's events to Python's logging, and limits those about strangers."""

from __future__ import annotations

import logging
from collections.abc import Callable, Container, Mapping
from dataclasses import fields

from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.user_events import (
    AverageRejected,
    BlockRefused,
    EdgeChanged,
    ImportanceSwitched,
    Joined,
    JoinRefused,
    Left,
    MemberChanged,
    Participation,
    PeerDropped,
    PeerEvent,
    ReachabilityChanged,
    RoundFinished,
    RoundStarted,
    SlowTraining,
    StateProgress,
    UpdateRefused,
    WaitingForAbsent,
    WaitingForData,
    WaitingForMembers,
    WaitingForWork,
    WaitingToLeave,
    WarningIssued,
)
from p2pfl_torrent.overlay.limits import TokenBuckets
from p2pfl_torrent.runlog.history.event_text import describe_event
from p2pfl_torrent.runlog.log_format import exchange_line
from p2pfl_torrent.wording import escape_controls

log = logging.getLogger("p2pfl_torrent.peer")
# Without a handler, Python would print warnings to stderr, also in programs that set up no logging.
log.addHandler(logging.NullHandler())

LEVELS: Mapping[type[PeerEvent], int] = {
    **dict.fromkeys(
        (AverageRejected, BlockRefused, JoinRefused, PeerDropped, UpdateRefused, WarningIssued),
        logging.WARNING,
    ),
    **dict.fromkeys(
        (
            Joined,
            WaitingForMembers,
            WaitingForWork,
            WaitingForAbsent,
            WaitingForData,
            WaitingToLeave,
            MemberChanged,
            ReachabilityChanged,
            StateProgress,
            RoundStarted,
            ImportanceSwitched,
            RoundFinished,
            SlowTraining,
            Participation,
            Left,
        ),
        logging.INFO,
    ),
}
"""The levels of events. All others happen many times a round: DEBUG."""

EVENT_BURST = 1000  # events about non-members that are reported and logged, in a burst
EVENTS_PER_SECOND = 1.0  # of all non-members together: at most some 30 MB of log a day


def log_event(event: PeerEvent, with_names: Callable[[str], str] = str) -> None:
    """Log an event, if its level is enabled: in words, or at DEBUG with all its fields."""
    level = LEVELS.get(type(event), logging.DEBUG)
    if isinstance(event, WaitingForMembers) and event.advice:
        level = logging.WARNING
    if log.isEnabledFor(level):
        sentence = describe_event(event, with_names) if level > logging.DEBUG else None
        log.log(level, "%s", escape_controls(with_names(sentence or event_line(event))))


def event_line(event: PeerEvent) -> str:
    """Format an event as its name and ``name=value`` pairs."""
    values = ((each.name, getattr(event, each.name)) for each in fields(event))
    pairs = (f"{name}={value}" for name, value in values)
    return exchange_line(event) or f"{type(event).__name__} {' '.join(pairs)}"


# Limits how many events about peers that are not members are reported.
#
# Each time such a peer connects, breaks the protocol and is dropped, the logs grow by a few hundred
# bytes, and it can return at once under a new identity.


class EventRateLimiter:
    """Decides whether to report an event."""

    def __init__(self) -> None:
        self._buckets = TokenBuckets(EVENTS_PER_SECOND, EVENT_BURST)

    def allows(self, event: PeerEvent, members: Container[PeerId], now: float) -> bool:
        """Whether to report an event. Only events about non-members are limited to a rate."""
        if isinstance(event, EdgeChanged):
            about = event.neighbour
        elif isinstance(event, PeerDropped):
            about = event.peer
        elif isinstance(event, BlockRefused):
            about = event.sender
        else:
            return True
        return about in members or self._buckets.take("strangers", now)
