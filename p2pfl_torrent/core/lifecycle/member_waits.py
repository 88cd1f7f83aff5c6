"""Waits for other members in the middle of a run, before this peer publishes its update.

``for_enough_members`` waits if too few are left for an exchange. With secure sums, ``for_partners``
and ``for_absent`` also wait for the members without which the update must not be masked.
"""

import math
from collections.abc import Callable
from typing import Protocol

from p2pfl_torrent.core.exchange.exchange_machine import ExchangeMachine
from p2pfl_torrent.core.exchange.waiting import ABSENT, Goal, Reason
from p2pfl_torrent.core.lifecycle.gathering import END_ROUNDS, PAUSE, Gatherer, Step
from p2pfl_torrent.core.lifecycle.own_activity import OwnActivity
from p2pfl_torrent.core.lifecycle.runtime import Runtime
from p2pfl_torrent.core.lifecycle.wait_reports import Pending, WaitReports
from p2pfl_torrent.core.membership.membership_machine import Membership
from p2pfl_torrent.core.user_events import WaitingForMembers

LONGEST_POLL = 5.0  # seconds between two looks at the members, late in a long wait
SHORTEST_WAIT = 1.0  # seconds; longer than the pause of ``until_stranded``


class Progress(Protocol):
    """How far this peer has come in its run. `Lifecycle` implements it, and describes it."""

    round: int
    total: int

    @property
    def is_alone(self) -> bool:
        """Whether there are too few members for an exchange."""

    @property
    def can_exchange(self) -> bool:
        """Whether this round's exchange has begun, or there are enough members for it."""

    @property
    def needs_update(self) -> bool:
        """Whether this peer has yet to sign its update of the round."""

    def gatherer(self, seconds: float) -> Gatherer:
        """Create the object that waits for members; after these seconds, fewer are enough."""

    async def take_final_model(self) -> None:
        """Download the result of a run that has ended without this peer."""


class MemberWaits:
    """A peer's waits for other members, between its training and its exchange.

    Attributes:
        lacks_members: whether this peer waits because too few members are left.
        is_gathering: whether it waits for them to return, and so claims no round.
    """

    def __init__(
        self,
        progress: Progress,
        runtime: Runtime,
        machine: ExchangeMachine,
        membership: Membership,
        activity: OwnActivity,
        reports: WaitReports,
        *,
        has_secure_sums: bool,
    ) -> None:
        self._progress = progress
        self._runtime = runtime
        self._machine = machine
        self._terms = machine.round_terms
        self._pace = machine.state.pace
        self._membership = membership
        self._activity = activity
        self._reports = reports
        self._has_secure_sums = has_secure_sums
        self._gathers_until = -math.inf
        self.lacks_members = False
        self.is_gathering = False

    # --- too few members ---------------------------------------------------------------------

    @property
    def is_left_behind(self) -> bool:
        """Whether this peer has been without enough members for so long that the run seems over."""
        return self._runtime.now() >= self._pace.gives_up_at(self._activity.training_seconds)

    @property
    def too_few_until(self) -> float:
        """Until when the exchange waits because too few members are left; -inf if it does not."""
        if not self._pace.has_too_few:
            return -math.inf
        return max(self._gathers_until, self._absent_until())

    async def for_enough_members(self, *, has_data: bool) -> None:
        """Wait until there are enough members, also if they return and are lost again."""
        now = self._runtime.now
        until = now() + self._pace.longest_wait(Reason.TOO_FEW, self._activity.training_seconds)
        # ``until_stranded`` can end the rounds only during a wait.
        if self._pace.is_wait_ended or self.is_left_behind:
            until = max(until, now() + SHORTEST_WAIT)
        try:
            await self._gather_until(max(until, self._absent_until()), has_data=has_data)
        finally:
            self._gathers_until = -math.inf

    async def _gather_until(self, until: float, *, has_data: bool) -> None:
        now = self._runtime.now
        is_reported = False
        while True:
            self.lacks_members = True
            self._gathers_until = until
            try:
                await self._gather_once(until - now())
            finally:
                self.lacks_members = False
            await self.for_partners(has_data=has_data)
            # Returning without members would make this peer train on alone.
            keeps_waiting = self._absent_until() > now() or self._pace.can_strand
            if self._progress.can_exchange or not keeps_waiting:
                return
            if self._has_secure_sums:  # the wait for partners may have taken hours
                until = max(until, self._absent_until())
            if now() + PAUSE >= until:
                return
            if not is_reported:  # the gathering ends at once if another member is a round ahead
                self._report_too_few(until)
                is_reported = True
            await self._runtime.sleep(PAUSE)

    async def _gather_once(self, seconds: float) -> None:
        """Wait for members to return, as all peers do when a stopped run is started again.

        This peer does not continue with the first member that returns. Otherwise the two would
        finish rounds before the other members are back.
        """
        progress = self._progress
        self.is_gathering = True
        try:
            gatherer = progress.gatherer(seconds)
            step = await gatherer.wait(progress.round, self._is_deadline_running)
        finally:
            self.is_gathering = False  # a member without weights needs this peer's to become ready
        await gatherer.until_ready(self._runtime.now() + self._pace.patience.edges)
        if step is not Step.TAKE_OVER or gatherer.furthest <= progress.total:
            await self._for_min_members(gatherer.until)
        elif progress.is_alone:  # the others have finished
            await progress.take_final_model()

    def _is_deadline_running(self) -> bool:
        """Whether others have published in this round, so that it goes on without further ones."""
        machine = self._machine
        progress = self._progress
        clock = machine.state.clock
        is_running = clock is not None and clock.deadline is not None
        has_others = len(machine.registry.publishers(progress.round) - {machine.local}) > 0
        return self._terms.has_countdown and is_running and has_others and not progress.is_alone

    async def _for_min_members(self, until: float) -> None:
        """Wait while other members are in the run or join it, but are too few for an exchange.

        The run is still in progress, so members that return can download its weights meanwhile.
        """
        reported = 0
        while self._progress.is_alone and self._runtime.now() < until:
            if (members := len(self._machine.live)) <= 1 and not self._membership.joining():
                return
            if members != reported:
                reported = members
                self._report_too_few(until)
            await self._runtime.sleep(PAUSE)

    def _report_too_few(self, until: float) -> None:
        left = round(until - self._runtime.now(), 1)
        advice = END_ROUNDS.format(file=self._reports.go_on_file)
        self._runtime.emit(
            WaitingForMembers(len(self._machine.live), self._terms.min_members, left, advice)
        )

    def _absent_until(self) -> float:
        """Return until when the round waits for members that are away."""
        waits = self._pace.waits(Goal.CLOSE, self._runtime.now())
        return max((wait.until for wait in waits if wait.reason in ABSENT), default=-math.inf)

    # --- secure sums -------------------------------------------------------------------------

    async def for_partners(self, *, has_data: bool) -> None:
        """With secure sums, wait until all awaited members have trained."""
        if self._has_secure_sums and has_data and self._progress.needs_update:
            with self._reports.expecting(Goal.CLOSE, self._pending_partners):
                await self._wait_while(lambda: bool(self._pending_partners().members))

    def _pending_partners(self) -> Pending:
        waits = self._pace.waits(Goal.DEAL, self._runtime.now())
        until = max((wait.until for wait in waits), default=0.0)
        return Pending([wait.member for wait in waits], until, "federate.train_timeout")

    async def for_absent(self) -> bool:
        """Wait while the round waits for a member that is away; return whether it has had to.

        A member with a full disk cannot deal, so masking without it would cost the round's sum.
        With a deadline, a round waits only while too few members remain.
        """
        round = self._progress.round
        state = self._machine.state
        trained_at = state.opened_at + self._activity.training_seconds

        def is_awaited() -> bool:
            until = self._absent_until()
            lacks_room = any(state.live.get(each, math.inf) <= round for each in self._pace.full)
            may_wait_for_room = self._progress.needs_update and not self._terms.has_deadline
            if may_wait_for_room and (state.is_disk_full or lacks_room):
                until = max(until, trained_at + self._pace.longest_wait(Reason.TRANSFER))
            return self._progress.round == round and until > self._runtime.now()

        has_to_wait = is_awaited()
        with self._activity.waiting():
            await self._wait_while(is_awaited)
        return has_to_wait

    async def _wait_while(self, condition: Callable[[], bool]) -> None:
        runtime = self._runtime
        began_at = runtime.now()
        while condition():
            await runtime.sleep(min(LONGEST_POLL, (1 + runtime.now() - began_at) / 50))
