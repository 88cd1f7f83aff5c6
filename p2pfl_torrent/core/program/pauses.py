"""Predicts the steps after which a loop will validate or save, so that rounds can end there.

A wrong prediction only changes the length of a round.
"""

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from enum import Enum, auto

from p2pfl_torrent.core.program.step_plan import StepPlan, Stops


class Pause(Enum):
    """What a program does with its model between two steps."""

    VALIDATION = auto()
    COPY = auto()  # it reads the weights, to save them or for any other purpose


def steps_of(stops: Stops, total: int) -> list[int]:
    """Return all steps that the pairs stand for."""
    return [step for first, period in stops for step in range(first, total, period or total)]


def epoch_in(stops: Stops) -> int:
    """Return the length of an epoch if a `Forecast` has put its ends among the stops, or else 0."""
    return max((period for first, period in stops if first == period), default=0)


def epoch_ends(total: int, epochs: int) -> list[int]:
    """Return the last step of each epoch."""
    return [-(-epoch * total // epochs) for epoch in range(1, epochs)]


@dataclass(frozen=True, slots=True)
class EpochLengths:
    """The steps that an epoch may have.

    Attributes:
        likely: the likeliest first.
        of_tokens: those that hold if the model's input has tokens, and each counts as a sample.
    """

    likely: Sequence[int] = ()
    of_tokens: Sequence[int] = ()


def guess_epoch(lengths: EpochLengths, plan: StepPlan) -> int:
    """Return the likeliest length of which the steps are whole epochs; 0 if there is none.

    Tokens that are mistaken for rows give a multiple of the true length, which may fit too. So a
    length for tokens wins if it divides the likeliest: its ends include those of that one.
    """

    def first_divisor(candidates: Iterable[int], steps: int) -> int:
        return next((each for each in candidates if plan.can_follow(each) and steps % each == 0), 0)

    guess = first_divisor(lengths.likely, plan.total)
    if not guess:
        return 0
    return first_divisor(lengths.of_tokens, guess) or guess


class Forecast:
    """Combines a guess of the epoch's length with the pauses that a loop was seen to make.

    Args:
        start: the step after which the loop begins.
        keeps_even_ends: whether the program may count on rounds of equal length. A guess then
            moves only one end, until a pause confirms it.

    Attributes:
        epoch: the guess; 0 if there is none.
    """

    def __init__(self, start: int, *, keeps_even_ends: bool) -> None:
        self.epoch = 0
        self._keeps_even_ends = keeps_even_ends
        self._is_confirmed = False
        self._rhythms = {pause: _Rhythm(start) for pause in Pause}

    def record(self, pause: Pause, step: int, plan: StepPlan) -> None:
        """Record a pause after this step."""
        self._rhythms[pause].record(step, plan)
        if self.epoch and step and step % self.epoch == 0:
            self._is_confirmed = True

    def trust(self) -> None:
        """Record that the program asks where its rounds end. If it has chosen them, they stay."""
        if self._keeps_even_ends and not self._is_confirmed:
            self.epoch = 0

    def stops(self, step: int, plan: StepPlan) -> Stops:
        """Return where rounds should end, if the loop has come to this step."""
        seen = tuple(stop for each in self._rhythms.values() for stop in each.stops)
        is_refuted = bool(seen) and step > self.epoch and not self._is_confirmed
        if not self.epoch or is_refuted:
            return seen
        if self._keeps_even_ends and not self._is_confirmed:
            return *seen, (plan.total // plan.rounds, 0), (self.epoch, 0)
        return *seen, (self.epoch, self.epoch)


class _Rhythm:
    """The pauses of one kind."""

    def __init__(self, start: int) -> None:
        self.stops: Stops = ()
        self._last = start
        self._divisor = 0  # of all gaps; a program that saves only its best epochs omits some

    def record(self, step: int, plan: StepPlan) -> None:
        gap = step - self._last
        if gap <= 0:
            return
        is_first = not self._divisor
        # The program may follow the rounds, and then the rounds must not follow it.
        is_after_round = plan.ends_round(step) and self._last == plan.end_of(
            plan.round_of(step) - 1
        )
        self._last = step
        self._divisor = math.gcd(self._divisor, gap)
        if is_after_round:
            return
        period = self._divisor if plan.can_follow(self._divisor) else gap
        if not plan.can_follow(period):
            self.stops = ()
            return
        self.stops = ((step % period, period),)
        if is_first and plan.total % period:  # a loop that counts from 0 pauses after N + 1 steps
            self.stops += ((step + period - 1, 0),)
