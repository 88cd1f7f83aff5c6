"""Notices a loop that asks for the swarm's model more often than the run has rounds."""

import math

from p2pfl_torrent.core.program.step_plan import StepPlan

LEAST_GAPS = 3  # equal ones in a row, which show a period
LEAST_CALLS = 8  # irregular ones, which show a rate
MARGIN = 1.25  # by which that rate must be too high
LEAST_SPAN = 0.05  # of a loop's length, for which a period must have held
MOST_UNDONE = 0.25  # of a loop's length; if no round is left for more, that is an error
SPARE_STEPS = 0.1  # of a loop's length; so many may follow the last round


class SyncCalls:
    """The steps after which a loop has called ``site.sync``.

    A burst of calls is no evidence, since many programs validate more often in their first steps.
    So the calls must have used a third of the rounds, or have kept one period for long.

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

    def exceed(self, plan: StepPlan, round: int) -> bool:
        """Whether the calls go on too fast for the rounds, if the last one ends this round."""
        steps_left = plan.total - self._last
        rounds_left = plan.rounds - round
        if steps_left <= MOST_UNDONE * plan.total:
            return False
        has_period = self._equal_gaps >= max(LEAST_GAPS, plan.rounds // 10)
        if has_period and self._equal_gaps * self._gap >= LEAST_SPAN * plan.total:
            return steps_left // self._gap > rounds_left
        has_rate = self._calls >= max(LEAST_CALLS, plan.rounds // 3)
        return has_rate and steps_left / self._mean_gap > MARGIN * rounds_left

    def advised_rounds(self, plan: StepPlan) -> int:
        """Return a number of rounds that has room for the calls."""
        needed = math.ceil(MARGIN * plan.total / self._mean_gap) + 1
        return min(plan.total, max(2 * plan.rounds, needed))

    @property
    def _mean_gap(self) -> float:
        return max(1, self._last - self._start) / max(1, self._calls)
