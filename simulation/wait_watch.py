"""Checks that every wait has a printed reason and limit, and that the limit or the advice ends it.

It sees what a user sees: which call blocks a program, and what the peer prints. So one rule covers
all phases, for simulated peers and for real ones.
"""

import math
from collections.abc import Callable, Collection, Set
from dataclasses import dataclass, field

from p2pfl_torrent.core import user_events as events
from p2pfl_torrent.core.peers import PeerId

SILENCE = 90.0  # seconds of a wait that need no line: peers announce their work after a minute

WaitEvent = (
    events.WaitingForMembers
    | events.WaitingForWork
    | events.WaitingForAbsent
    | events.WaitingForData
    | events.WaitingToLeave
)


@dataclass(slots=True)
class Notice:
    """A printed wait. A reminder of it is no new notice, and cannot put off its limit."""

    event: WaitEvent
    printed_at: float
    limit: float
    is_followed: bool = False


@dataclass(slots=True)
class Terminal:
    """What the user of one process sees and can do.

    Attributes:
        live: returns the peer's live members.
        go_on: creates the file ``go-on`` with these members, or an empty one.
        call: in which the program is blocked; empty while it trains.
        called_at: when that call began.
        notices: the latest of each kind.
        explained_at: when the user last knew why the program is blocked, and until when.
    """

    live: Callable[[], Collection[PeerId]]
    go_on: Callable[[Set[PeerId] | None], object]
    call: str = ""
    called_at: float = 0.0
    notices: dict[type, Notice] = field(default_factory=dict)
    explained_at: float = 0.0


class WaitWatch:
    """Watches the terminals of all sites.

    Args:
        go_on_after: the seconds after which users follow the advice to create ``go-on``.

    Attributes:
        terminals: of each peer's latest process.
    """

    def __init__(self, now: Callable[[], float], go_on_after: float | None) -> None:
        self.terminals: dict[PeerId, Terminal] = {}
        self._now = now
        self._go_on_after = math.inf if go_on_after is None else go_on_after
        self._changed_at = 0.0
        self._transfers_until = 0.0

    def record_change(self) -> None:
        """Record something that may begin a new wait, such as a fault."""
        self._changed_at = self._now()

    def record_transfer(self, seconds: float = 0.0) -> None:
        """Record that weights are transferred, which peers show with a bar."""
        self._transfers_until = max(self._transfers_until, self._now() + seconds)

    def record_call(self, peer: PeerId, call: str) -> None:
        """Set ``Terminal.call``."""
        terminal = self.terminals[peer]
        terminal.call = call
        terminal.called_at = terminal.explained_at = self._now()
        terminal.notices.pop(events.WaitingForMembers, None)
        terminal.notices.pop(events.WaitingForData, None)
        self.record_change()

    def record_event(self, peer: PeerId, event: object) -> None:
        """Record what a peer prints."""
        if not isinstance(event, WaitEvent):
            return
        now = self._now()
        notices = self.terminals[peer].notices
        for kind, notice in list(notices.items()):
            if getattr(notice.event, "round", math.inf) < getattr(event, "round", 0):
                del notices[kind]  # a `go-on` of an earlier round does not end this wait
        last = notices.get(type(event))
        settled_at = max(self._changed_at, self._transfers_until)
        if last and last.printed_at > settled_at and _reason(last.event) == _reason(event):
            last.event = event
        else:
            notices[type(event)] = Notice(event, now, now + event.in_seconds)

    def follow_advice(self, running: Collection[PeerId]) -> None:
        """Create ``go-on`` at each site that has advised it for long enough."""
        for peer in running:
            terminal = self.terminals[peer]
            for notice in self._with_advice(terminal):
                if self._now() < max(notice.printed_at, terminal.called_at) + self._go_on_after:
                    continue
                event = notice.event
                notice.is_followed = True
                is_named = isinstance(event, events.WaitingForWork)
                terminal.go_on(_members(event) if is_named else None)

    def check(self, running: Collection[PeerId]) -> tuple[PeerId, str] | None:
        """Return a peer that breaks the rule, and how. Call this every few seconds.

        Args:
            running: the peers whose processes have neither ended nor are frozen.
        """
        now = self._now()
        is_undecided = any(self._with_advice(self.terminals[peer]) for peer in running)
        for peer, terminal in self.terminals.items():
            notices = self._current(terminal)
            timely = [notice for notice in notices if now <= notice.limit]
            is_explained = timely if is_undecided else _not_ended(timely)
            if is_explained or not terminal.call or peer not in running:
                terminal.explained_at = now
            if now <= max(terminal.explained_at, self._transfers_until) + SILENCE:
                continue
            if timely:
                return peer, f"go-on has not ended a wait while {terminal.call}"
            if notices:
                return peer, f"a peer waits past its printed limit while {terminal.call}"
            return peer, f"a peer waits without a printed reason while {terminal.call}"
        return None

    def _with_advice(self, terminal: Terminal) -> list[Notice]:
        notices = self._current(terminal)
        return [each for each in notices if _advises_go_on(each.event) and not each.is_followed]

    def _current(self, terminal: Terminal) -> list[Notice]:
        notices = terminal.notices.values() if terminal.call else ()
        return [notice for notice in notices if self._holds(notice.event, terminal.live())]

    def _holds(self, event: WaitEvent, live: Collection[PeerId]) -> bool:
        """Whether a printed reason is still true."""
        match event:
            case events.WaitingForMembers():
                return len(live) < event.wanted or event.members >= event.wanted
            case events.WaitingForWork():
                return any(m in live and not self.terminals[m].call for m in event.usual_seconds)
            case events.WaitingForAbsent():
                return any(member not in live for member in event.causes)
        return True


def _not_ended(notices: list[Notice]) -> list[Notice]:
    """Return those that ``go-on`` has not answered. Another wait for the same members is none."""
    waived = {member for each in notices if each.is_followed for member in _members(each.event)}
    return [
        notice
        for notice in notices
        if not notice.is_followed
        if not (members := _members(notice.event)) or members - waived
    ]


def _members(event: WaitEvent) -> Set[PeerId]:
    match event:
        case events.WaitingForMembers():
            return set(event.missing)
        case events.WaitingForWork():
            return set(event.usual_seconds)
        case events.WaitingForAbsent():
            return set(event.causes)
    return set(event.members)


def _reason(event: WaitEvent) -> object:
    if isinstance(event, events.WaitingForMembers):
        return event.members, event.wanted
    if isinstance(event, events.WaitingForData):
        return event.members
    return _members(event), event.go_on_file


def _advises_go_on(event: WaitEvent) -> bool:
    if isinstance(event, events.WaitingForMembers):
        return "go-on" in event.advice
    if isinstance(event, events.WaitingForData):
        return False
    return bool(event.go_on_file) or isinstance(event, events.WaitingForAbsent)
