"""The part of a run that a site keeps in its own program: its last round, and what it waits for."""

from collections import deque
from collections.abc import Callable
from dataclasses import replace

from p2pfl_torrent.core import user_events as events
from p2pfl_torrent.core.peer_statistics import PeerStatistics
from p2pfl_torrent.core.round_report import GAP, NameOf, RoundReport, short_number
from p2pfl_torrent.runlog.history.event_text import describe_absence, describe_event
from p2pfl_torrent.wording import LOSSY_IF_SLOW, duration, short_id

WHY_LOSSY = (
    '  "lossy" means that updates were compressed, because a link is slow.',
    "  For exact rounds, set chunk.compression: none at every site.",
)
REMEMBERED_REPORTS = 16  # a report comes twice, as a result and as an event, within a few rounds
PRINTED = (
    events.ReachabilityChanged, events.StorageChanged, events.BlockRefused,
    events.UpdateRefused, events.AverageRejected, events.PeerDropped, events.JoinRefused,
    events.WaitingForWork, events.WaitingForAbsent, events.WaitingForData, events.WaitingToLeave,
    events.SlowTraining, events.Participation,
)  # fmt: skip
"""Events that always get a line. Python itself prints warnings and errors."""


class OwnSite:
    """A running peer, from its events. It keeps nothing for past rounds.

    Args:
        seconds_for: estimates how long the last so many rounds will take; None if that is unknown.
        time_of: formats a Unix time.

    Attributes:
        last_report: that of its last finished round.
        download: the progress of the model that it downloads in this call, if it does.
        has_round_begun: whether a round has begun during this call, which is then about to return.
    """

    def __init__(
        self,
        name_of: NameOf = short_id,
        seconds_for: Callable[[int], float | None] = lambda rounds: None,
        time_of: Callable[[int], str] = str,
    ) -> None:
        self.name_of = name_of
        self.last_report: RoundReport | None = None
        self._seconds_for = seconds_for
        self._time_of = time_of
        self._described: deque[tuple[int, str, float]] = deque(maxlen=REMEMBERED_REPORTS)
        self._loss: dict[int, float] = {}  # the last one of ``peer.progress``, by round
        self._absent_members: set[str] = set()  # whose absence was printed
        self._explains_lossy = False  # whether ``auto`` compresses, and no line has said so yet
        self.begin_call(has_status=False)

    def begin_call(self, *, has_status: bool) -> None:
        """Forget the waits of the program's last call.

        Args:
            has_status: whether a status line counts a wait for members down, so it needs no line.
        """
        self.download: events.StateProgress | None = None
        self.has_round_begun = False
        self._has_status = has_status
        self._gathering: tuple[events.WaitingForMembers, float] | None = None  # with its end
        self._absence: tuple[events.WaitingForAbsent, float] | None = None  # likewise

    def handle_event(self, event: events.PeerEvent, t: float = 0.0) -> list[str]:
        """Process an event of the time ``t``, and return the lines to print for it."""
        is_printed = isinstance(event, PRINTED)
        match event:
            case events.WaitingForMembers():
                self._gathering = event, t + event.in_seconds
                self.download = None
                self._absent_members.update(event.missing)
                is_printed = bool(event.advice) or not self._has_status
            case events.WaitingForAbsent():
                self._absence = event, t + event.in_seconds
                self._absent_members.update(event.causes)
            case events.DeadlineSet() | events.RoundClosed():
                self._absence = None
            case events.StateProgress():
                self.download = event
                self._gathering = None
            case events.RoundStarted():
                self.download = self._gathering = None
                self.has_round_begun = True
            case events.RoundFinished() if not event.report.underway:
                return self._finish(event.report)
            case events.TrainingProgress() if event.loss is not None:
                self._loss[event.round] = event.loss
            case events.Joined():
                brief = replace(event, choice="", names={event.peer: self.name_of(event.peer)})
                lines = [describe_event(brief, self.name_of) or ""]
                self._explains_lossy = event.choice.endswith(LOSSY_IF_SLOW)
                if event.invited_until:
                    lines.append(f"invited until {self._time_of(event.invited_until)}")
                return lines
            case events.MemberChanged(change="returned" | "joined"):
                # A member also returns from a mere suspicion, which is not printed.
                is_printed = event.change == "returned" and event.member in self._absent_members
                self._absent_members.discard(event.member)
            case events.MemberChanged():
                is_awaited = event.change == "left" and self._gathering is not None
                if is_printed := event.change == "dead" or is_awaited:
                    self._absent_members.add(event.member)
            case events.EdgeChanged():
                is_printed = event.change == "unreachable"
        return [describe_event(event, self.name_of) or ""] if is_printed else []

    def describe_wait(self, snapshot: PeerStatistics | None, t: float) -> str:
        """Describe the wait for more members or for absent ones at a time; empty if it is over."""
        if self._gathering is not None:
            wait, end = self._gathering
            if snapshot is None or len(snapshot.members) < wait.wanted:
                wait = replace(wait, in_seconds=max(0, round(end - t)), advice="")
                return describe_event(wait, self.name_of) or ""
        if self._absence is None or snapshot is None:
            return ""
        absence, end = self._absence
        full = {row.peer for row in snapshot.sites.rows if row.state == "full"}
        back = set(snapshot.members) - full
        causes = {peer: why for peer, why in absence.causes.items() if peer not in back}
        absence = replace(absence, causes=causes, in_seconds=round(end - t))
        return describe_absence(absence, self.name_of) if causes and t < end else ""

    def _finish(self, report: RoundReport) -> list[str]:
        """Return a report's line, with the time that is left; nothing for a known report."""
        if (key := (report.round, report.model_hash, report.seconds)) in self._described:
            return []
        self._described.append(key)
        self.last_report = report
        parts = [str(report)]
        loss = self._loss.pop(report.round, None)
        if loss is not None and "loss" not in report.metrics:
            parts.append(f"loss {short_number(loss)}")
        if (seconds := self._seconds_for(report.total_rounds + 1 - report.next_round)) is not None:
            parts.append(f"{duration(max(1, round(seconds)))} left")
        lines = [GAP.join(parts)]
        if self._explains_lossy and report.is_exact is False:
            self._explains_lossy = False
            lines += WHY_LOSSY
        return lines
