"""Notices a loop that asks for the swarm's model more often than the run has rounds."""

import math

from p2pfl_torrent.core.program.step_plan import StepPlan

LEAST_GAPS = 3  # equal ones in a row, which show a period
LEAST_CALLS = 8  # irregular ones, which show a rate
MARGIN = 1.25  # by which that rate must be too high
SPARE_STEPS = 0.1  # of a loop's length; so many may follow the last round


class SyncCalls:
    """The steps after which a loop has called ``site.sync``.

    A burst of calls is no evidence, since many programs validate more often in their first steps.
    So a period must have held for a tenth of the rounds, and any other rate for a third.

    Args:
        start: the step after which the loop begins.
    """

    def __init__(self, start: int) -> None:
        self._start = start
        self._last = start
        self._calls = 0
        self._gap = 0
        self._equal_gaps = 0

    def record(self, step: int) -> None:
        """Record a call after this step."""
        if (gap := step - self._last) > 0:
            self._calls += 1
            self._equal_gaps = self._equal_gaps + 1 if gap == self._gap else 1
            self._gap = gap
            self._last = step

    def needed_rounds(self, plan: StepPlan, round: int) -> int:
        """Return the rounds that the calls need, if the last cannot end this one; otherwise 0."""
        steps_left = plan.total - self._last
        rounds_left = plan.rounds - round
        if not self._calls or steps_left <= SPARE_STEPS * plan.total:
            return 0
        gap = (self._last - self._start) / self._calls
        if self._equal_gaps >= max(LEAST_GAPS, plan.rounds // 10):
            gap = self._gap
            is_short = steps_left // gap > rounds_left
        else:
            is_steady = self._calls >= max(LEAST_CALLS, plan.rounds // 3)
            is_short = not rounds_left or (is_steady and steps_left / gap > MARGIN * rounds_left)
        if not is_short:
            return 0
        return min(plan.total, max(2 * plan.rounds, math.ceil(MARGIN * plan.total / gap) + 1))
