"""Decides how a site continues from its program's checkpoint: see docs/reference/restarts.md."""

from dataclasses import dataclass
from enum import Enum

from p2pfl_torrent.core.program.step_plan import StepPlan


@dataclass(frozen=True, slots=True)
class KeptTraining:
    """Where a site still has its training of the swarm's current round.

    Attributes:
        is_in_model: the model holds a checkpoint that was trained from the round's start weights.
        is_stored: the state directory has it, because the round was left open.
        is_underway: with overlap, the round's exchange had begun in the background.
    """

    is_in_model: bool = False
    is_stored: bool = False
    is_underway: bool = False


class Weights(Enum):
    """The weights with which a site continues."""

    START = "those from which the round starts"
    CHECKPOINT = "those of the program's checkpoint"
    STORED = "the training in the state directory"


@dataclass(frozen=True, slots=True)
class Resumption:
    """What a site does before its first step.

    Attributes:
        exchanges: it ends the round at once. If the checkpoint has steps of the next round too,
            the site then decides again.
        loses_training: the checkpoint counts steps whose training the site no longer has.
        is_ahead: the checkpoint counts so many steps that a whole later round is left without any.
    """

    weights: Weights
    exchanges: bool = False
    loses_training: bool = False
    is_ahead: bool = False


def decide_resumption(
    plan: StepPlan, step: int, round: int, kept: KeptTraining, *, is_restart: bool
) -> Resumption:
    """Return how a site continues from a checkpoint of ``step``, if the swarm is in ``round``.

    A checkpoint's step does not prove that its weights have the training of those steps: a stranded
    site ends with the last average, and its program saves that. So ``kept`` decides which weights
    count. The cases overlap, and the first that applies is taken.

    Args:
        is_restart: whether the state directory has the plan of an earlier start.
    """
    end = plan.end_of(round)
    # A loop that is stranded in its last step gets its error before it can save that step.
    if is_restart and kept.is_stored and round == plan.rounds and step <= end:
        return Resumption(Weights.STORED, exchanges=True)
    # The checkpoint has no step of this round, and the swarm's weights are at least as new.
    if step <= plan.end_of(round - 1):
        return Resumption(Weights.START)
    # At a first start, the step may be that of another run, so the site trains before it exchanges.
    is_due = is_restart and step == end
    next_end = plan.end_of(round + 1)
    # The round was left open. The stored training goes before the checkpoint, which has the last
    # average and whatever the program did to it. The loop may have counted further steps by then.
    if is_restart and kept.is_stored and end <= step <= next_end:
        return Resumption(Weights.STORED, exchanges=True)
    # With overlap, the site had trained the next round while this one was exchanged, so it is not
    # ahead. This round's exchange must end first.
    if is_restart and kept.is_underway and end < step == next_end:
        return Resumption(Weights.START, exchanges=True)
    # In the last round, ``next_end`` equals ``end``, and an exchange that is due is not ahead.
    is_ahead = step >= next_end and not is_due
    # A checkpoint from a later round was trained from an aggregate that the swarm does not have.
    if kept.is_in_model and step <= end:
        return Resumption(Weights.CHECKPOINT, exchanges=is_due, is_ahead=is_ahead)
    # The update was published before the restart, and counts whatever the model holds now.
    if kept.is_underway and step == end:
        return Resumption(Weights.START, exchanges=is_due, is_ahead=is_ahead)
    # The caller warns of this case or refuses it, so a warning of lost training would add nothing.
    if is_ahead:
        return Resumption(Weights.START, is_ahead=True)
    # The site should take a step rather than send an untrained update at once. Only in the last
    # round is no step left that could end the round.
    return Resumption(Weights.START, exchanges=is_due and round == plan.rounds, loses_training=True)
