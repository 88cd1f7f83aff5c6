"""Divides a site's steps into rounds, and places a checkpoint in a plan that has changed."""

import math
from bisect import bisect_left
from collections import deque
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, field, replace
from itertools import pairwise

from p2pfl_torrent.core.errors import ConfigError
from p2pfl_torrent.core.run_length import is_unlimited

LEAST_STEPS = 2  # of a round; BatchNorm is corrected only from the second on
LONGEST_ROUND = 3  # usual lengths, which the round after a moved end may have
NEEDS_LAST_ROUND = (
    "The run has no last round, but attach and the callbacks divide a training of known length "
    "into rounds: set a number of rounds at every site, or loop over peer.rounds() of join or Peer."
)

Stops = tuple[tuple[int, int], ...]
"""Pairs of a step, and the period with which it repeats; 0 if it does not."""


@dataclass(frozen=True, slots=True)
class StepPlan:
    """The steps at which a site's rounds end.

    Attributes:
        total: the steps of all rounds.
        steps_per_round: None if the steps are divided evenly. The last round may have fewer.
        samples: the site's training samples.
        epoch: the steps of an epoch, if the length of the training is known to be in epochs.
        ends: the last step of each round, if they have been moved.
        pauses: where a loop is expected to validate or save, if ``ends`` follows that.
        has_spare: whether ``with_spare_round`` has been applied.
    """

    total: int
    rounds: int
    steps_per_round: int | None
    samples: int
    epoch: int | None = None
    ends: tuple[int, ...] = field(default=(), compare=False)
    pauses: Stops = field(default=(), compare=False)
    has_spare: bool = field(default=False, compare=False)

    def __post_init__(self) -> None:
        if is_unlimited(self.rounds):
            raise ConfigError(NEEDS_LAST_ROUND)

    def end_of(self, round: int) -> int:
        """Return the steps of all rounds up to and including this one."""
        round = min(round, self.rounds)
        if round > 0 and len(self.ends) == self.rounds:
            return self.ends[round - 1]
        if self.steps_per_round is None:
            return round * self.total // self.rounds
        return min(round * self.steps_per_round, self.total)

    def round_of(self, step: int) -> int:
        """Return the round that has this step: 0 for step 0, ``rounds`` + 1 beyond the last."""
        return bisect_left(range(self.rounds + 1), step, key=self.end_of)

    def has_steps(self, round: int) -> bool:
        """Whether the site trains in a round. A site with few steps sits some rounds out."""
        return round > self.rounds or self.end_of(round) > self.end_of(round - 1)

    def with_stops(self, stops: Iterable[int], first_round: int = 1) -> StepPlan:
        """Return the plan in which rounds end at these steps, as far as there are rounds for that.

        A stop ends the last round that an even division would end by then. So sites with equally
        many epochs end each of them in the same round, however many steps they have. A site with
        few steps takes each one early, and sits out the rounds up to that one.

        Args:
            first_round: the earlier rounds keep their ends.
        """
        total = self.total
        rounds = self.rounds
        ends = [self.end_of(round) for round in range(1, first_round)]
        pending = deque(sorted(set(stops)))
        for round in range(first_round, rounds):
            last = ends[-1] if ends else 0
            even = -(-round * total // rounds)
            due = []
            while pending and pending[0] * rounds < (round + 1) * total:
                due.append(pending.popleft())
            due = [stop for stop in due if stop > last]
            # A stop that is left over goes first only if the next round is free for this one's own.
            is_next_taken = (pending[0] if pending else total) * rounds < (round + 2) * total
            choices = [stop for stop in due if stop >= even and is_next_taken] or due
            pending.extendleft(reversed(due))
            latest = -(-(round + 1) * total // rounds) - 1
            ends.append(choices[0] if choices else max(even, min(last + LEAST_STEPS, latest)))
        return replace(self, ends=(*ends, total))

    def with_end(self, step: int, stops: Collection[int]) -> StepPlan | None:
        """Return the plan in which a round ends at this step; None if no round is left for that.

        The step takes the place of the next end that is no stop. All later ends stay, so a site
        that has missed such a step, or has made none, still ends the same rounds as the others.
        Any stops before that end come one round later.
        """
        if self.ends_round(step):
            return self
        ends = self._all_ends()
        round = self.round_of(step)
        free = next((i for i in range(round - 1, self.rounds - 1) if ends[i] not in stops), None)
        if free is None:
            return None
        del ends[free]
        ends.insert(round - 1, step)
        plan = replace(self, ends=tuple(ends))
        if (ends[round] - step) * self.rounds <= LONGEST_ROUND * self.total:
            return plan
        kept = {*stops, self.total - self.has_spare, self.total}
        return plan.shared(round + 1, step, next(end for end in ends[round:] if end in kept))

    def with_room_for(self, steps: Sequence[int], rounds: range) -> StepPlan:
        """Return the plan in which ``with_end`` finds one of these rounds for each of the steps.

        The n-th last round ends no earlier than the n-th last step.
        """
        ends = self._all_ends()
        for round, step in zip(reversed(rounds), reversed(steps), strict=False):
            ends[round - 1] = max(ends[round - 1], step)
        return self if ends == self._all_ends() else replace(self, ends=tuple(ends))

    def shared(self, first_round: int, step: int, stop: int) -> StepPlan:
        """Return the plan in which the rounds from this one on share the steps up to a stop.

        Args:
            step: the one after which the first round begins.
            stop: a step that ends that round or a later one.
        """
        ends = self._all_ends()
        count = self.round_of(stop) - first_round + 1
        before = [min(end, step) for end in ends[: first_round - 1]]
        within = [step + number * (stop - step) // count for number in range(1, count + 1)]
        return replace(self, ends=(*before, *within, *ends[first_round - 1 + count :]))

    def with_spare_round(self, round: int, stops: Collection[int]) -> StepPlan:
        """Return the plan whose last round is one step, so that ``with_end`` finds an end to move.

        Args:
            round: this one and the earlier rounds keep their ends, as do those up to the last stop.
        """
        start = max(stops, default=0)
        first = self.round_of(start)
        count = self.rounds - 1 - first
        steps = self.total - start
        if self.has_spare or self.steps_per_round or not 0 < count < steps:
            return self
        ends = self._all_ends()
        for later in range(max(round, first) + 1, self.rounds):
            end = min(start + (later - first) * steps // count, self.total - 1)
            ends[later - 1] = max(end, ends[later - 1])
        return replace(self, ends=tuple(ends), has_spare=True)

    def _all_ends(self) -> list[int]:
        return [self.end_of(round) for round in range(1, self.rounds + 1)]

    def can_follow(self, period: int) -> bool:
        """Whether there are enough rounds to end one every ``period`` steps."""
        return period * self.rounds >= self.total

    def with_added_round(self) -> StepPlan:
        """Return the plan with one more round, of at least the usual length."""
        rounds = self.rounds + 1
        if self.steps_per_round is None:
            return replace(self, total=math.ceil(self.total * rounds / self.rounds), rounds=rounds)
        return replace(self, total=rounds * self.steps_per_round, rounds=rounds)

    def ends_round(self, step: int) -> bool:
        """Whether this step is the last of a round."""
        return self.end_of(self.round_of(step)) == step

    def repeats_within_round(self, period: float) -> bool:
        """Whether something that happens every ``period`` steps happens twice in some round."""
        counts = (self.end_of(round) // period for round in range(self.rounds + 1))
        return any(after - before > 1 for before, after in pairwise(counts))


@dataclass(frozen=True, slots=True)
class PlanHistory:
    """A site's plan, and its last change.

    Attributes:
        changed_at: the step of the checkpoint with which the site began the current plan.
        epoch_counts: the loop's own count at the ends of its first epochs, if it reports them.
    """

    current: StepPlan
    previous: StepPlan | None = None
    changed_at: int = 0
    epoch_counts: tuple[int, ...] = ()

    def followed_by(self, plan: StepPlan, step: int) -> PlanHistory:
        """Return the history after a restart with this plan, from a checkpoint of this step."""
        is_same_plan = replace(plan, samples=self.current.samples) == self.current
        is_same_checkpoint = self.previous is not None and step == self.changed_at
        if is_same_plan or is_same_checkpoint:
            return replace(self, current=plan)
        return PlanHistory(plan, self.current, step)

    @property
    def is_resized(self) -> bool:
        """Whether the epochs have changed their length, which moves a checkpoint to another step.

        A training that has only been extended keeps its steps. The site's program does not say
        which it is, so two of three signs must agree.
        """
        old = self.previous
        new = self.current
        if old is None or old.total == new.total:
            return False
        if old.epoch and new.epoch:
            return old.epoch != new.epoch
        lengths = {old.steps_per_round, new.steps_per_round}
        has_other_length = len(lengths - {None}) == 2
        return sum((has_other_length, old.rounds == new.rounds, old.samples != new.samples)) >= 2

    def place(self, step: int, round: int) -> int:
        """Return a checkpoint's step in the current plan, given the swarm's current round."""
        if self.previous is None or not self.is_resized or not self.changed_at:
            return step
        plan = self.current
        converted = _convert(self.changed_at, self.previous, plan)
        if step == self.changed_at:
            # A program that computes the step from its epoch has converted it already.
            possible = [each for each in (converted, step) if each <= plan.end_of(round)]
            return max(possible, key=plan.ends_round, default=step)
        if step > plan.end_of(round) and converted < self.changed_at < step:
            return step - self.changed_at + converted  # the program has kept its own count
        return step


def _convert(step: int, old: StepPlan, new: StepPlan) -> int:
    """Return the step that is as far into the same round of the new plan."""
    round = old.round_of(step)
    if old.ends_round(step):
        return new.end_of(round)
    return min(new.end_of(round - 1) + step - old.end_of(round - 1), new.end_of(round))
