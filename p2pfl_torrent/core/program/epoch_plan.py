"""Gives each epoch of a loop its rounds, alike at all sites, whatever its steps."""

from collections.abc import Sequence
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class EpochPlan:
    """A loop's epochs, counted from 1. There are at least as many rounds.

    Attributes:
        total: the estimated steps of all epochs.
    """

    epochs: int
    rounds: int
    total: int

    def last_round(self, epoch: int) -> int:
        """Return the round that ends an epoch. It does not depend on the steps."""
        return epoch * self.rounds // self.epochs

    def last_step(self, epoch: int) -> int:
        """Return the estimated steps up to the end of an epoch."""
        return -(-epoch * self.total // self.epochs)

    def of_round(self, round: int) -> int:
        """Return the epoch that has this round."""
        return -(-round * self.epochs // self.rounds)

    def round_length(self, round: int, epoch: int, step: int) -> int:
        """Return a round's share of the steps that an epoch has left after this one; 1 or more."""
        rounds = self.last_round(epoch) - round + 1
        if rounds < 1:  # the swarm has passed the epoch
            return max(1, self.total // self.rounds)
        return max(1, (self.last_step(epoch) - step) // rounds)

    def ends(self) -> tuple[int, ...]:
        """Return the last step of each round, if the estimate is right."""
        ends = [0]
        for round in range(1, self.rounds + 1):
            epoch = self.of_round(round)
            end = ends[-1] + self.round_length(round, epoch, ends[-1])
            ends.append(min(end, self.last_step(epoch)))
        return tuple(ends[1:])

    def own_counts(self, counts: Sequence[int], epochs: int) -> list[int]:
        """Return the loop's count after 0 to ``epochs`` epochs, given those of its first epochs."""
        own = [0, *counts[:epochs]]
        surplus = own[-1] - self.last_step(len(own) - 1)
        return own + [self.last_step(epoch) + surplus for epoch in range(len(own), epochs + 1)]

    def place(self, step: int, counts: Sequence[int], round: int, epochs_done: int) -> int:
        """Return a checkpoint's step in this plan, if the swarm is in this round.

        A program may have counted its steps, or may compute them from its epoch.

        Args:
            counts: the loop's count at the ends of its first epochs.
        """
        first = self.last_step(epochs_done)
        if step == first or epochs_done >= self.epochs:
            return first
        further = max(0, step - self.own_counts(counts, epochs_done)[-1])
        is_open = self.last_round(epochs_done + 1) >= round  # so that its last step is left
        return min(first + further, self.last_step(epochs_done + 1) - is_open)
