"""The lines in which a schedule shows its plan when the training begins."""

from itertools import pairwise

from p2pfl_torrent.config import PeerConfig
from p2pfl_torrent.core.exchange.short_rounds import least_steps
from p2pfl_torrent.core.program.step_plan import StepPlan
from p2pfl_torrent.wording import counted


def describe_plan(plan: StepPlan, config: PeerConfig, *, may_shorten: bool) -> list[str]:
    """Return the lines on how the steps are divided into rounds."""
    rounds = plan.rounds
    steps = plan.total
    lengths = {end - begin for begin, end in pairwise(map(plan.end_of, range(rounds + 1)))}
    lines = [
        f"plan: {counted(steps, 'step')} in {counted(rounds, 'round')} of "
        f"{'' if len(lengths) == 1 else 'up to '}{counted(max(lengths), 'step')}"
    ]
    if steps < rounds:
        lines.append(f"  this site sits out {counted(rounds - steps, 'round')}")
    if config.bittorrent.enable and (config.federate.overlap or steps > rounds):
        which = "the last round" if config.federate.overlap else "a round"
        lines.append(f"  the model holds the sites' average only at the end of {which}")
    first = plan.end_of(1)
    if may_shorten and (least := least_steps(config.federate.min_work, first)) < first:
        lines.append(f"  if this site is slow, it ends a round after {least} steps or more")
    return lines


def describe_resumption(
    round: int,
    steps: range,
    *,
    saved_step: int,
    first_step: int,
    is_restart: bool,
    knows_steps: bool,
) -> list[str]:
    """Return the lines on where a training continues; none if it begins with its first step.

    Args:
        steps: those that are left of the round.
        saved_step: the checkpoint's step.
        first_step: the same step in the current plan.
        is_restart: whether the state directory has the plan of an earlier start.
        knows_steps: whether the plan has the program's steps. If not, no line names them.
    """
    done = steps.start - 1
    lines = []
    if knows_steps and first_step != saved_step:
        lines.append(f"  in this plan, the checkpoint's step {saved_step} counts as {first_step}")
    if done and not knows_steps:
        lines.append(f"  continues in round {round}")
    elif done:
        skipped = done - first_step
        skips = f", and skips {counted(skipped, 'step')}" if skipped else ""
        lines.append(
            f"  continues with steps {steps.start} to {steps.stop - 1} in round {round}{skips}"
        )
    if done and is_restart and not saved_step:
        lines.append(
            "  without a checkpoint, the optimizer starts anew, which can cost accuracy: save "
            "it after each round, and resume from that"
        )
    return lines
