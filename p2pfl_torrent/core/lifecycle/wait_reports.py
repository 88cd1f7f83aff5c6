"""Reports to the user for whom the program waits, why, and until when."""

import math
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from typing import NamedTuple

from p2pfl_torrent.core.exchange.exchange_state import ExchangeState
from p2pfl_torrent.core.exchange.waiting import ABSENT, LONG_ROUND, Goal, Reason, Wait
from p2pfl_torrent.core.lifecycle.runtime import Runtime
from p2pfl_torrent.core.membership.activity import Task
from p2pfl_torrent.core.membership.membership_machine import Membership
from p2pfl_torrent.core.membership.statements import Farewell, read_farewell
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.user_events import (
    WaitingForAbsent,
    WaitingForData,
    WaitingForMembers,
    WaitingForWork,
)

REMINDER = 600.0  # seconds after which a wait for the same absent members is reported again
STANDSTILL = LONG_ROUND + 15.0  # seconds, by which members that work have announced that

# A peer cannot tell whether the missing members are only late, or have finished and left.
MISSED_THE_END = (
    "If the others have finished the run, start one of them again: it provides the final model. "
    "Or ask one of them for the file that `p2pfl-torrent export` writes."
)


class Pending(NamedTuple):
    """The members from which a step needs data, and when its time-out ends."""

    members: Collection[PeerId]
    until: float
    key: str = "bittorrent.timeout"


class ModelWaitNotice:
    """Reports that this peer waits until a time for a member that offers its current model."""

    def __init__(self, runtime: Runtime, until: float) -> None:
        self._runtime = runtime
        self._until = until
        self._due_at = runtime.now() + LONG_ROUND / 2

    def report_if_due(self, *, is_unanswered: bool = False) -> None:
        """Report the wait once it lasts, and again from time to time.

        Args:
            is_unanswered: whether no member has answered. A peer without weights suspects nobody,
                so members that have gone still count as live.
        """
        now = self._runtime.now()
        if now >= self._due_at:
            self._due_at = now + REMINDER
            members = 1 + len(self._runtime.others())
            advice = MISSED_THE_END if members == 1 or is_unanswered else ""
            self._runtime.emit(
                WaitingForMembers(members, members, round(self._until - now), advice)
            )


class WaitReports:
    """Turns what ``waiting.decide`` returns into events, whenever the awaited members change.

    Args:
        go_on_file: the path of the file by which the user can end the patience.
        advises_min_work: as in ``WaitingForWork``.
    """

    def __init__(
        self,
        runtime: Runtime,
        state: ExchangeState,
        membership: Membership,
        *,
        go_on_file: str,
        advises_min_work: bool,
    ) -> None:
        self.go_on_file = go_on_file
        self._advises_min_work = advises_min_work
        self._runtime = runtime
        self._state = state
        self._membership = membership
        self._reported_work: object = None
        self._reported_absent: object = None
        self._remind_at = 0.0
        self._computing: set[PeerId] = set()  # at the last call
        self._pending: dict[Goal, Callable[[], Pending]] = {}
        self._explained_at = 0.0  # when the program last ran, or its wait had another report
        self._reported_data: Pending | None = None

    @contextmanager
    def expecting(self, goal: Goal, pending: Callable[[], Pending]) -> Iterator[None]:
        """Report what ``pending`` returns, if the block stands still for no other known reason."""
        self._pending[goal] = pending
        self._explained_at = self._runtime.now()
        try:
            yield
        finally:
            self._pending.pop(goal, None)
            self._reported_data = None

    def report(self, goal: Goal | None, *, is_long_round: bool) -> None:
        """Report what keeps the program from a goal; None if the program does not wait."""
        waits = [] if goal is None else self._state.pace.waits(goal, self._runtime.now())
        has_work = self._report_work(waits if is_long_round else [], goal)
        has_absent = self._report_absent(waits, goal, is_long_round=is_long_round)
        is_explained = has_work or has_absent or self._state.is_disk_full
        if goal is None or goal not in self._pending or is_explained:
            self._reported_data = None
            self._explained_at = self._runtime.now()
        else:
            self._report_standstill(self._pending[goal], waits)

    def full_members(self) -> set[PeerId]:
        """Return the members whose full disks hold up the round; this peer may be among them."""
        state = self._state
        if state.terms.mode == "reduce":  # each member also averages chunks for the others
            return state.pace.full
        return {
            m
            for m in state.pace.full
            if m == state.local or not state.registry.find(m, state.round)
        }

    def stalled_members(self) -> set[PeerId]:
        """Return the members of the last ``WaitingForData``, while that wait lasts."""
        members = () if self._reported_data is None else self._reported_data.members
        return set(members) - {self._state.local}

    @property
    def _round(self) -> int:
        return min(self._state.round, self._state.round_terms.total)

    def _report_work(self, waits: Sequence[Wait], goal: Goal | None) -> bool:
        """Report the members that train, unless that was done; return whether there are any."""
        state, activities = self._state, self._state.pace.activities
        awaited = {wait.member for wait in waits if wait.reason is Reason.TRAINING} - {state.local}
        if not state.round_terms.has_deadline:
            awaited -= state.pace.full  # they are reported like absent members
        tasks = {member: activities[member].task for member in awaited & activities.keys()}
        computing = {member for member, task in tasks.items() if task is Task.COMPUTING}
        if state.layout.is_masked and state.pace.full:
            computing = set()  # they only wait for the secrets of that member
        # Encoding an update is worth a line only if it lasts.
        members, self._computing = computing & self._computing, computing
        members.update(member for member, task in tasks.items() if task is Task.TRAINING)
        usual = {member: activities[member].usual_seconds for member in sorted(members)}
        now = self._runtime.now()
        # A usual training needs no advice on leaving its site out.
        overdue_at = state.opened_at + max(usual.values(), default=0) + REMINDER
        do_half_wait = 2 * len(members) <= len(state.live)
        can_go_on = do_half_wait and not state.round_terms.has_deadline
        file = self.go_on_file if now >= overdue_at and can_go_on else ""
        too_few_remain = len(state.live) - len(members) < state.round_terms.min_members
        are_needed = bool(file) and state.layout.is_masked and too_few_remain
        before = self._reported_work
        self._reported_work = state.round, members, file
        if members and before != self._reported_work:
            has_quorum = state.clock is not None and state.clock.opened_at < math.inf
            key = "bittorrent.timeout" if has_quorum else "federate.train_timeout"
            key = "bittorrent.linger" if goal is Goal.LEAVE else key
            until = max(wait.until for wait in waits if wait.member in members)
            seconds = min(until - now, state.pace.longest_wait(Reason.TRAINING))
            if goal is Goal.CLOSE and state.clock is not None and state.round_terms.has_deadline:
                seconds = max(0.0, state.clock.latest_end(now + seconds) - now)
            file = "" if are_needed else file
            event = WaitingForWork(
                self._round, usual, key, round(seconds), file, are_needed, self._advises_min_work
            )
            self._runtime.emit(event)
        return bool(members)

    def _report_absent(
        self, waits: Sequence[Wait], goal: Goal | None, *, is_long_round: bool
    ) -> bool:
        """Likewise for the members that are away, or whose disks are full."""
        state = self._state
        now = self._runtime.now()
        is_needed = state.has_too_few_members
        if state.round_terms.has_deadline and not (is_needed and is_long_round):
            return False  # the deadline ends the wait, unless too few members remain
        reasons = ABSENT if is_needed else {Reason.AWAY}
        waits = [wait for wait in waits if wait.reason in reasons and goal is not Goal.LEAVE]
        # The wait for a member that has left for good is over within seconds.
        waits = [wait for wait in waits if wait.member not in self._membership.left_for_good()]
        if goal in (Goal.CLOSE, Goal.SUM) and (full := self.full_members() - {state.local}):
            is_needed |= not state.pace.can_spare_full
            until = min(now, state.pace.waited_since) + state.pace.longest_wait(Reason.TRANSFER)
            waits += [Wait(member, Reason.AWAY, until) for member in sorted(full) if now < until]
        causes = {wait.member: self.cause_of(wait.member) for wait in waits}
        before, self._reported_absent = self._reported_absent, (state.round, causes, is_needed)
        if causes and (before != self._reported_absent or now >= self._remind_at):
            seconds = round(max(wait.until for wait in waits) - now)
            # A member that returns for a moment prolongs the wait past the reported time.
            self._remind_at = now + min(REMINDER, seconds + LONG_ROUND / 2)
            go_on_file = "" if is_needed else self.go_on_file
            end_file = self.go_on_file if state.has_too_few_members else ""
            self._runtime.emit(WaitingForAbsent(self._round, causes, seconds, go_on_file, end_file))
        return bool(causes)

    def _report_standstill(self, find: Callable[[], Pending], waits: Sequence[Wait]) -> None:
        now = self._runtime.now()
        if now < max(self._explained_at, self._state.piece_arrived_at) + STANDSTILL:
            self._reported_data = None
        elif self._reported_data is None or now > self._reported_data.until:
            members, until, key = find()
            if until == math.inf:  # the clock stands still
                until = now + self._state.pace.longest_wait(Reason.TRANSFER)
                until = min(until, max((wait.until for wait in waits), default=until))
            if until > now:
                self._reported_data = Pending(members, until, key)
                others = tuple(sorted(set(members) - {self._state.local}))
                self._runtime.emit(WaitingForData(self._round, others, round(until - now), key))

    def cause_of(self, member: PeerId) -> str:
        """Return why a member takes no part, as in ``WaitingForAbsent.causes``."""
        activity = self._state.pace.activities.get(member)
        is_running = member in self._state.live or member in self._membership.stuck()
        if is_running and activity is not None and activity.is_disk_full:
            return "full"
        if member in self._membership.joining():
            return "starting"
        if member in self._membership.stuck():
            return "stuck"
        record = self._membership.member_table.get(member)
        if record is None or (farewell := read_farewell(record.addrs)) is None:
            return "silent"
        return "stopped" if farewell is Farewell.STOPPED else "failed"
