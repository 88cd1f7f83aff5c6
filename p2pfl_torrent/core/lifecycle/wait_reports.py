"""Reports to the user for whom the program waits, why, and until when."""

from __future__ import annotations

import math
from collections.abc import Sequence

from p2pfl_torrent.core.exchange.exchange_state import ExchangeState
from p2pfl_torrent.core.exchange.waiting import ABSENT, Goal, Reason, Wait
from p2pfl_torrent.core.lifecycle.runtime import Runtime
from p2pfl_torrent.core.membership.activity import Task
from p2pfl_torrent.core.membership.membership_machine import Membership
from p2pfl_torrent.core.membership.statements import Farewell, read_farewell
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.user_events import WaitingForAbsent, WaitingForWork

REMINDER = 600.0  # seconds after which a wait for the same absent members is reported again


class WaitReports:
    """Turns what ``waiting.decide`` returns into events, whenever the awaited members change.

    Attributes:
        go_on_file: the path of the file by which the user can end the patience.
    """

    def __init__(self, runtime: Runtime, state: ExchangeState, membership: Membership) -> None:
        self.go_on_file = ""
        self._runtime = runtime
        self._state = state
        self._membership = membership
        self._reported_work: object = None
        self._reported_absent: object = None
        self._remind_at = 0.0
        self._computing: set[PeerId] = set()  # at the last call

    def report(self, goal: Goal | None, *, is_long_round: bool) -> None:
        """Report what keeps the program from a goal; None if the program does not wait."""
        waits = [] if goal is None else self._state.pace.waits(goal, self._runtime.now())
        self._report_work(waits if is_long_round else [], goal)
        self._report_absent([] if goal is Goal.LEAVE else waits)

    @property
    def _round(self) -> int:
        return min(self._state.round, self._state.round_terms.total)

    def _report_work(self, waits: Sequence[Wait], goal: Goal | None) -> None:
        state, activities = self._state, self._state.pace.activities
        awaited = {wait.member for wait in waits if wait.reason is Reason.TRAINING} - {state.local}
        tasks = {member: activities[member].task for member in awaited & activities.keys()}
        computing = {member for member, task in tasks.items() if task is Task.COMPUTING}
        # Encoding an update is worth a line only if it lasts, as it does on a full disk.
        members, self._computing = computing & self._computing, computing
        members.update(member for member, task in tasks.items() if task is Task.TRAINING)
        usual = {member: activities[member].usual_seconds for member in sorted(members)}
        now = self._runtime.now()
        # A usual training needs no advice on leaving its site out.
        overdue_at = state.opened_at + max(usual.values(), default=0) + REMINDER
        file = self.go_on_file if now >= overdue_at else ""
        before = self._reported_work
        self._reported_work = state.round, members, file
        if members and before != self._reported_work:
            has_quorum = state.clock is not None and state.clock.opened_at < math.inf
            key = "bittorrent.timeout" if has_quorum else "federate.train_timeout"
            key = "bittorrent.linger" if goal is Goal.LEAVE else key
            until = max(wait.until for wait in waits if wait.member in members)
            seconds = min(until - now, state.pace.longest_wait(Reason.TRAINING))
            if goal is Goal.CLOSE and state.clock is not None and state.clock.deadline is not None:
                seconds = max(0.0, state.clock.deadline - now)
            self._runtime.emit(WaitingForWork(self._round, usual, key, round(seconds), file))

    def _report_absent(self, waits: Sequence[Wait]) -> None:
        state, now = self._state, self._runtime.now()
        is_needed = state.has_too_few_members
        if state.round_terms.has_deadline:
            return  # the deadline ends the wait, and has been reported
        reasons = ABSENT if is_needed else {Reason.AWAY}
        waits = [wait for wait in waits if wait.reason in reasons]
        # The wait for a member that has left for good is over within seconds.
        waits = [wait for wait in waits if wait.member not in self._membership.left_for_good()]
        causes = {wait.member: self._cause(wait.member) for wait in waits}
        before, self._reported_absent = self._reported_absent, (state.round, causes, is_needed)
        if causes and (before != self._reported_absent or now >= self._remind_at):
            self._remind_at, seconds = now + REMINDER, max(wait.until for wait in waits) - now
            file = "" if is_needed else self.go_on_file
            self._runtime.emit(WaitingForAbsent(self._round, causes, round(seconds), file))

    def _cause(self, member: PeerId) -> str:
        if member in self._membership.joining():
            return "starting"
        if member in self._membership.stuck():
            return "stuck"
        record = self._membership.member_table.get(member)
        if record is None or (farewell := read_farewell(record.addrs)) is None:
            return "silent"
        return "stopped" if farewell is Farewell.STOPPED else "failed"
