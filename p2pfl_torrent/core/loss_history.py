"""Follows a site's training loss, to find out whether the swarm's model fails that site.

By the end of a round, a site's own training has adapted the model to its data. If the loss of the
last rounds is far above what it once was at that point, the averages undo what the site teaches.
docs/results/pooled.md says how often that is right.
"""

from __future__ import annotations

import math
import statistics
from dataclasses import dataclass

WINDOWS = 10  # losses are averaged over a tenth of the run's rounds, since single batches are noisy
MAX_WINDOW = 100  # rounds; more would not smooth the losses further
END_PARTS = 6  # the end of a round is the last sixth of its steps
MIN_ROUNDS = 5  # with fewer, the last round still belongs to the start of the training
FAILING_RATIO = 1.5
# A small site that is memorised has losses near 0, whose ratio means nothing. So the rise must also
# be this share of the first round's loss, which gives the scale.
FAILING_RISE = 0.2


@dataclass(frozen=True, slots=True)
class LossHistory:
    """What a site keeps of its training losses.

    Attributes:
        rounds: the number of rounds that had a loss.
        first: the mean loss of the first of them.
        recent: of each of the latest rounds, the mean loss and the loss at its end.
        lowest: the lowest mean of the losses at the ends of such rounds; None until there are
            enough.
    """

    rounds: int = 0
    first: float = 0.0
    recent: tuple[tuple[float, float], ...] = ()
    lowest: float | None = None

    def after(self, mean: float, end: float, window: int) -> LossHistory:
        """Return the history with one more round, unless that has no finite losses.

        Args:
            window: the result of ``window_of``.
        """
        if not (math.isfinite(mean) and math.isfinite(end)):
            return self
        recent = (*self.recent, (mean, end))[-window:]
        lowest = self.lowest
        if len(recent) == window:
            at_ends = sum(each / window for _, each in recent)
            lowest = at_ends if lowest is None else min(lowest, at_ends)
        return LossHistory(self.rounds + 1, self.first if self.rounds else mean, recent, lowest)

    @property
    def last(self) -> float:
        """The mean loss of the latest rounds."""
        return sum(mean / len(self.recent) for mean, _ in self.recent)

    @property
    def is_comparable(self) -> bool:
        """Whether ``last`` and ``lowest`` are known, and come from a long enough training."""
        return self.lowest is not None and self.rounds >= MIN_ROUNDS

    @property
    def is_failing(self) -> bool:
        """Whether the last loss is far above the lowest, as is that of most of the latest rounds.

        That means nothing if the loss can be negative, or if it has never fallen, as the penalty
        that reinforcement learning reports.
        """
        lowest = self.lowest
        if lowest is None or not self.is_comparable or not 0 <= lowest < self.first:
            return False
        high = max(lowest + FAILING_RISE * self.first, FAILING_RATIO * lowest)
        # One unlucky batch can raise the mean, but not the median.
        median = statistics.median_low(mean for mean, _ in self.recent)
        return self.last >= high and median >= high


def window_of(total_rounds: int, *, has_one_loss: bool = False) -> int:
    """Return the number of rounds over which losses are averaged.

    Args:
        has_one_loss: whether only one loss is known for a round. It may be that of a single batch,
            so one such round is too few.
    """
    return max(2 if has_one_loss else 1, min(total_rounds // WINDOWS, MAX_WINDOW))


def is_at_end(step: int, steps: int) -> bool:
    """Whether a step, counted from 1, belongs to the end of a round with so many steps."""
    return steps - step < math.ceil(steps / END_PARTS)
