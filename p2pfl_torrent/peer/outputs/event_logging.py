"""Writes a peer's events to Python's logging."""

import logging
import sys
from collections.abc import Callable, Iterator, Mapping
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
    SlowTraining,
    StateProgress,
    TrainingGivenUp,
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
            ImportanceSwitched,
            RoundFinished,
            SlowTraining,
            TrainingGivenUp,
            Participation,
            Left,
        ),
        logging.INFO,
    ),
}
"""The levels of events. All others have DEBUG, so that a usual round has one line."""


def log_event(
    event: PeerEvent, with_names: Callable[[str], str] = str, *, are_rounds_printed: bool = False
) -> None:
    """Log an event, if its level is enabled: in words, or at DEBUG with all its fields.

    Args:
        are_rounds_printed: whether the peer prints a line for each round, which a log on the
            terminal would repeat.
    """
    level = LEVELS.get(type(event), logging.DEBUG)
    if isinstance(event, WaitingForMembers) and event.advice:
        level = logging.WARNING
    elif isinstance(event, RoundFinished) and are_rounds_printed and _logs_only_to_terminal():
        level = logging.DEBUG
    if log.isEnabledFor(level):
        sentence = describe_event(event, with_names) if level > logging.DEBUG else None
        log.log(level, "%s", escape_controls(with_names(sentence or event_line(event))))


def _logs_only_to_terminal() -> bool:
    """Return whether all handlers write to the standard output or the standard error."""
    streams = (sys.stdout, sys.stderr, sys.__stdout__, sys.__stderr__)
    return all(
        isinstance(handler, logging.StreamHandler) and handler.stream in streams
        for handler in _handlers()
        if not isinstance(handler, logging.NullHandler)
    )


def _handlers() -> Iterator[logging.Handler]:
    logger: logging.Logger | None = log
    while logger is not None:
        yield from logger.handlers
        logger = logger.parent if logger.propagate else None


def event_line(event: PeerEvent) -> str:
    """Format an event as its name and ``name=value`` pairs."""
    values = ((each.name, getattr(event, each.name)) for each in fields(event))
    pairs = (f"{name}={value}" for name, value in values)
    return exchange_line(event) or f"{type(event).__name__} {' '.join(pairs)}"
