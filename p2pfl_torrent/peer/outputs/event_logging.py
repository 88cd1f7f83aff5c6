"""Writes a peer's events to Python's logging."""

import logging
from collections.abc import Callable, Mapping
from dataclasses import fields

from p2pfl_torrent.core.user_events import (
    AverageRejected,
    BlockRefused,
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
