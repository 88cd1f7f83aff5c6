"""Advances the learning rate schedulers of a plain loop past the steps that its site skips."""

from __future__ import annotations

from typing import Any

from p2pfl_torrent.core.errors import ConfigError, quoted
from p2pfl_torrent.core.step_plan import StepPlan
from p2pfl_torrent.integrations.scheduler_rhythm import SchedulerRhythm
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
