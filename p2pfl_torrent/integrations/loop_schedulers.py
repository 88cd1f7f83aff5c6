"""Advances the learning rate schedulers of a plain loop past the steps that its site skips."""

import math
from collections import Counter
from typing import Any

from p2pfl_torrent.core.errors import ConfigError, quoted
from p2pfl_torrent.core.exchange.short_rounds import MIN_STEPS
from p2pfl_torrent.core.program.step_plan import StepPlan
from p2pfl_torrent.learning.lr_schedules import WatchedScheduler

NEEDS_ARGUMENT = (
    "its scheduler's step() needs an argument. Compute that from site.steps_done, and do not pass "
    "the scheduler to attach"
)
NEEDS_METRIC = (
    "its scheduler follows a metric within rounds. Step it only if site.is_between_rounds"
)
UNPREDICTABLE = (
    "it cannot predict when the loop steps its scheduler. Step that with each site.step(), or only "
    "if site.is_between_rounds"
)

LEAST_SHARE = 0.75  # of the intervals that are regular; a loop omits steps whose gradients overflow


def list_schedulers(given: Any) -> list[Any]:
    """Return the argument ``scheduler`` of `attach` as a list; ConfigError if it is wrong."""
    if not isinstance(given, (list, tuple)):
        given = [] if given is None else [given]
    for each in given:
        if not hasattr(each, "step") or hasattr(each, "param_groups"):
            raise ConfigError(f"scheduler is {quoted(each)}: pass a learning rate scheduler.")
    return list(given)


class LoopScheduler:
    """Advances one scheduler as the loop was seen to step it."""

    def __init__(self, scheduler: Any, plan: StepPlan) -> None:
        self._scheduler = WatchedScheduler(scheduler)
        self._rhythm = SchedulerRhythm(plan)
        self._round_steps = plan.end_of(1)
        self._owed = 0  # steps of missed rounds, past which it is still to be advanced
        self._owed_for = 0  # steps that the loop has taken meanwhile
        self._made_up = 0  # steps that were owed, and past which it has been advanced
        self._made_up_moves = 0  # the scheduler's moves in these
        self._assumed = 0  # steps by which it was advanced before its rhythm was known

    def record_step(self, *, begins_round: bool) -> None:
        """Observe the scheduler at a call of ``Site.step``."""
        self._rhythm.record_step(self._scheduler.take_steps(), begins_round=begins_round)
        if self._assumed and not self._rhythm.moves_with_each_step:
            self._scheduler.undo_advances()
            self._owed += self._assumed
            self._assumed = 0
        elif self._rhythm.period:
            self._assumed = 0
        self._catch_up()
        self._owed_for = self._owed_for + 1 if self._owed else 0

    def miss(self, steps: int) -> None:
        """Advance the scheduler past the steps of missed rounds, as soon as that is possible."""
        can_advance = steps < self._scheduler.steps_left and not self._scheduler.needs_argument
        if can_advance and self._rhythm.moves_with_each_step:
            # Most loops have this rhythm, and their first steps need the right rate too.
            self._scheduler.advance(steps)
            self._assumed += 0 if self._rhythm.period else steps
        else:
            self._owed += steps
            self._catch_up()

    def _catch_up(self) -> None:
        period = self._rhythm.period
        if not period or self._scheduler.needs_argument:
            return
        # While gradients overflow, the period seems longer. So earlier steps are divided again.
        moves, self._owed = divmod(self._made_up + self._owed, period)
        if moves > self._made_up_moves:
            self._scheduler.advance((moves - self._made_up_moves) * self._rhythm.stride)
        self._made_up = moves * period
        self._made_up_moves = moves
        self._owed_for = 0

    @property
    def lags(self) -> bool:
        """Whether it has not been advanced past missed rounds within a round's steps."""
        is_late = self._owed_for >= max(self._round_steps, 3)  # three steps show a period of one
        return is_late and not self._scheduler.follows_metric

    @property
    def obstacle(self) -> str:
        """Why the site must take all its steps, and what to do; empty if it need not."""
        if self._scheduler.follows_metric:
            if self._rhythm.moves_within_rounds:
                return NEEDS_METRIC
        elif self._scheduler.needs_argument:
            return NEEDS_ARGUMENT
        return UNPREDICTABLE if self._rhythm.is_unpredictable else ""

    def may_skip(self, step: int, skipped: int) -> bool:
        """As ``SchedulerRhythm.may_skip``."""
        return self._rhythm.may_skip(step, skipped)

    def skip(self, skipped: int) -> None:
        """Advance the scheduler past the rest of a short round."""
        self._scheduler.advance(self._rhythm.record_short_round(skipped))

    def finish(self) -> None:
        """Let a loop of fixed length take the skipped steps after the last round."""
        self._scheduler.return_steps()


class SchedulerRhythm:
    """The steps of a loop at which a scheduler has moved.

    Two rhythms allow short rounds. A scheduler that moves only between rounds needs no help. One
    that moves every few steps can be advanced by whole periods, which is right whether the loop
    goes by the site's count or by its own.

    Attributes:
        stride: the scheduler's steps in one move. Accelerate takes one for each process.
        moves_within_rounds: whether it has ever done so.
        moves_with_each_step: whether nothing has contradicted that yet.
    """

    def __init__(self, plan: StepPlan) -> None:
        self.stride = 0
        self.moves_within_rounds = False
        self.moves_with_each_step = True
        self._total = plan.total
        self._round_steps = plan.end_of(1)
        self._now = 0  # the loop's steps, with those that short rounds have skipped
        self._moved_at = 0
        self._skipped_to = 0
        self._intervals: Counter[int] = Counter()
        self._unclear_steps = 0  # in a row, without a period that fits into a round
        self._follows_short_rounds = False
        self._is_erratic = False

    def record_step(self, moved: int, *, begins_round: bool) -> None:
        """Record a step, and by how much the scheduler has moved since the step before."""
        self._now += 1
        # A loop that steps its scheduler after site.step() shows no move in the first step.
        self.moves_with_each_step &= moved == 1 or (self._now == 1 and not moved)
        if moved:
            self._record_move(moved, is_between_rounds=begins_round and self._now > 1)
        is_clear = 0 < self.period <= self._round_steps - MIN_STEPS or not self.moves_within_rounds
        self._unclear_steps = 0 if is_clear else self._unclear_steps + 1

    def _record_move(self, moved: int, *, is_between_rounds: bool) -> None:
        if self.stride:
            self._intervals[self._now - self._moved_at] += 1
            self._is_erratic |= moved != self.stride
        if is_between_rounds:
            self._follows_short_rounds |= self._skipped_to == self._now - 1
        elif not self.moves_within_rounds:
            self.moves_within_rounds = True
            self._is_erratic |= self._skipped_to > 0  # earlier short rounds may have skipped moves
        self.stride = moved
        self._moved_at = self._now

    def record_short_round(self, skipped: int) -> int:
        """Record a skip that ``may_skip`` has allowed, and return the scheduler's steps in it."""
        moves = 0
        if self.moves_within_rounds:
            moves = skipped // self.period
            self._moved_at += skipped
        self._now += skipped
        self._skipped_to = self._now
        return moves * self.stride

    @property
    def period(self) -> int:
        """The loop's steps from one move to the next; 0 if they vary, or if a move is overdue."""
        intervals = self._intervals
        period = min(intervals, default=0)
        if self._is_erratic or self._now - self._moved_at >= period:
            return 0
        is_usual = intervals[period] >= LEAST_SHARE * intervals.total()
        return period if is_usual and not any(each % period for each in intervals) else 0

    @property
    def is_unpredictable(self) -> bool:
        """Whether the loop has shown that it has neither of the two rhythms."""
        if self.moves_within_rounds:
            return self._is_erratic or self._unclear_steps > self._round_steps
        if self._follows_short_rounds or not self._skipped_to:
            return False
        longest_pause = max(self._intervals, default=self._total // 2) + 1
        return self._now - self._moved_at > longest_pause

    def may_skip(self, step: int, skipped: int) -> bool:
        """Whether the scheduler stays right if the site skips so many steps after ``step``."""
        if self.moves_within_rounds:
            return self.period > 0 and skipped % self.period == 0
        if self._intervals or self._moved_at > self._round_steps:
            return True
        # The site must see an epoch's end, if that lies within a round. An epoch's length divides
        # the total, and the steps so far have ruled out the shorter lengths.
        start = step - self._now
        ends = range(step, step + skipped)
        may_end_epoch = any(math.gcd(end, self._total) >= end - start for end in ends)
        return 2 * self._now > self._round_steps and not may_end_epoch
