"""Describes what the peer in a user's program waits for, and the results of its rounds."""

from __future__ import annotations

import textwrap
from collections import deque
from collections.abc import Mapping
from dataclasses import replace
from datetime import datetime, timedelta, timezone

from p2pfl_torrent import statistics as events
from p2pfl_torrent.runlog.history.event_text import describe_absence, describe_event
from p2pfl_torrent.runlog.lines.round_lines import RoundLines
from p2pfl_torrent.runlog.lines.status_line import StatusLine
from p2pfl_torrent.wording import NO_DEADLINE, counted, duration, rate, short_id, size, some_of

WIDTH = 80  # columns
BAR_WIDTH = 16  # columns
WINDOW = 10.0  # seconds of progress from which the remaining time is estimated

PRINTED = (
    events.ReachabilityChanged, events.StorageChanged, events.BlockRefused,
    events.UpdateRefused, events.AverageRejected, events.PeerDropped, events.JoinRefused,
    events.WaitingForWork, events.WaitingForAbsent, events.WaitingForData, events.WaitingToLeave,
    events.SlowTraining, events.Participation,
)  # fmt: skip
"""Events that always get a line. Python itself prints warnings and errors."""
EPOCH = datetime(1970, 1, 1, tzinfo=timezone.utc)  # on Windows, fromtimestamp fails for far dates


class PeerProgress:
    """Shows a peer's events and statistics during one call of the user's program.

    Args:
        idle: the status while no event or snapshot gives a better one.
        rounds: shared by all calls.
        names: the sites' names by PeerId.
        absent: the members whose absence was printed; shared by all calls.
    """

    def __init__(
        self,
        line: StatusLine,
        idle: str,
        rounds: RoundLines,
        names: Mapping[str, str] | None = None,
        absent: set[str] | None = None,
    ) -> None:
        self._absent_members = set() if absent is None else absent
        self._names = names or {}
        self._line, self._idle, self._rounds = line, idle, rounds
        self._wait: events.WaitingForMembers | events.StateProgress | None = None
        self._wait_began = 0.0
        self._absent: tuple[events.WaitingForAbsent, float] | None = None  # with its limit
        self._verified: deque[tuple[float, int]] = deque()

    def _name_of(self, peer: str) -> str:
        return self._names.get(peer) or short_id(peer)

    def handle_event(self, event: events.PeerEvent, seconds: float) -> None:
        """Process an event, ``seconds`` after the call began."""
        is_printed = isinstance(event, PRINTED)
        match event:
            case events.WaitingForMembers():
                self._wait, self._wait_began = event, seconds
                is_printed = bool(event.advice) or not self._line.is_live
                self._absent_members.update(event.missing)
            case events.WaitingForAbsent():
                self._absent_members.update(event.causes)
                self._absent = event, seconds + event.in_seconds
            case events.DeadlineSet() | events.RoundClosed():
                self._absent = None
            case events.StateProgress():
                self._wait = event
            case events.RoundStarted():
                self._wait, self._idle = None, ""  # the call is about to return
            case events.RoundFinished() if not event.report.underway:
                if text := self._rounds.describe(event.report):
                    self._line.print(text)
            case events.TrainingProgress() if event.loss is not None:
                self._rounds.note_loss(event.round, event.loss)
            case events.Joined():
                brief = replace(event, choice="", names={event.peer: self._name_of(event.peer)})
                self._line.print(describe_event(brief, self._name_of) or "")
                for text in textwrap.wrap(event.choice, WIDTH, subsequent_indent="  "):
                    self._line.print(text)
                if event.invited_until:
                    end = EPOCH + timedelta(seconds=event.invited_until)
                    self._line.print(f"invited until {end:%Y-%m-%d %H:%M:%S} UTC")
            case events.MemberChanged(change="returned" | "joined"):
                # A member also returns from a mere suspicion, which is not printed.
                is_printed = event.change == "returned" and event.member in self._absent_members
                self._absent_members.discard(event.member)
            case events.MemberChanged():
                is_awaited = isinstance(self._wait, events.WaitingForMembers)
                is_printed = event.change == "dead" or (event.change == "left" and is_awaited)
                if is_printed:
                    self._absent_members.add(event.member)
            case events.EdgeChanged():
                is_printed = event.change == "unreachable"
        if is_printed:
            self._line.print(describe_event(event, self._name_of) or "")

    def show_status(self, snapshot: events.PeerStatistics | None, seconds: float) -> None:
        """Show what the peer waits for, ``seconds`` after the call began."""
        wait = self._wait
        if isinstance(wait, events.WaitingForMembers) and snapshot is not None:
            wait = wait if len(snapshot.members) < wait.wanted else None
        if isinstance(wait, events.StateProgress):
            speed = wait.done / wait.seconds if wait.seconds else 0.0
            bar = self._bar(wait.done, wait.total, speed, speed)
            status = f"downloads the model ({size(wait.total)}) {bar}"
        elif wait is not None:
            left = max(0, round(wait.in_seconds - (seconds - self._wait_began)))
            now = replace(wait, in_seconds=left, advice="")
            status = (describe_event(now, self._name_of) or "") if self._line.is_live else ""
        elif snapshot is not None and (absence := self._describe_absence(snapshot, seconds)):
            status = absence if self._line.is_live else ""
        elif snapshot is not None and snapshot.phase in ("exchanging", "aggregating"):
            status = f"round {snapshot.round}: {self._describe_exchange(snapshot, seconds)}"
        elif snapshot is not None and (trainers := self._awaited_trainers(snapshot)):
            # With secure sums, the exchange begins only when all have trained.
            status = f"round {snapshot.round}: waits for {some_of(trainers)} to finish training"
        else:
            status = self._idle
        self._line.show(status, seconds)

    def _awaited_trainers(self, snapshot: events.PeerStatistics) -> list[str]:
        training = (row for row in snapshot.sites.rows if row.state == "training")
        return [self._name_of(row.peer) for row in training if row.is_awaited]

    def _describe_absence(self, snapshot: events.PeerStatistics, seconds: float) -> str:
        """Describe the last wait for absent members; empty if that is over."""
        if self._absent is None:
            return ""
        event, until = self._absent
        full = {row.peer for row in snapshot.sites.rows if row.state == "full"}
        back = set(snapshot.members) - full
        causes = {peer: why for peer, why in event.causes.items() if peer not in back}
        if not causes or seconds >= until:
            return ""
        now = replace(event, causes=causes, in_seconds=round(until - seconds))
        return describe_absence(now, self._name_of)

    def _describe_exchange(self, snapshot: events.PeerStatistics, seconds: float) -> str:
        if snapshot.phase == "aggregating":
            return "computes the next model"
        done, total = snapshot.bytes_verified, snapshot.bytes_announced
        if snapshot.bytes_to_collect:
            before = self._verified[-1][1] if self._verified else 0
            done = max(before, round(snapshot.exchange_share * total))  # it may want more later
        self._verified.append((seconds, done))
        while self._verified[0][0] < seconds - WINDOW:
            self._verified.popleft()
        training = counted(len(snapshot.waiting_for), "member")
        if snapshot.is_waiting:
            left = NO_DEADLINE if snapshot.deadline_in is None else snapshot.deadline_in
            limit = f" up to {duration(max(1, round(left)))}" if left < NO_DEADLINE else ""
            names = some_of(list(map(self._name_of, snapshot.waiting_for)))
            return f"waits{limit} for the update of {names}"
        then, before = self._verified[0]
        # Not the links' rate: in the mode reduce, they also carry what this peer averages.
        speed = (done - before) / (seconds - then) if seconds > then else 0.0
        bar = self._bar(done, total, sum(each.rate_down for each in snapshot.neighbours), speed)
        what = "updates"
        if snapshot.mode == "reduce":
            what = "collects" if snapshot.is_collecting else "averages"
        return f"{what} {bar}{f', {training} training' if snapshot.waiting_for else ''}"

    def _bar(self, done: int, total: int, link_rate: float, speed: float) -> str:
        """Draw a bar with the share, the rate, and the time that the rest takes at ``speed``."""
        parts = [f"{100 * done // max(1, total)}%", rate(link_rate)]
        if speed > 0 and done < total:
            parts.append(f"{duration(max(1, round((total - done) / speed)))} left")
        bar = f"{self._line.glyphs.bar(done, total, BAR_WIDTH)} " if self._line.is_live else ""
        return bar + ", ".join(part for part in parts if part != "-")
