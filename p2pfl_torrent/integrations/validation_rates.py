"""Compares how often a trainer validates with how often the swarm shares a validation."""

from p2pfl_torrent.config.config_schema import FederateSection
from p2pfl_torrent.core.program.step_plan import StepPlan
from p2pfl_torrent.wording import joined

ADDS_VALIDATIONS = (
    "So the callback adds validations. They count for the trainer's early stopping and for a "
    "scheduler such as ReduceLROnPlateau, which then act far too soon."
)
LACKS_VALIDATIONS = "So the swarm expects scores that it does not get."


def rounds_between_validations(plan: StepPlan, steps: float) -> int:
    """Return the rounds in so many steps, rounded up; 1 unless the steps lie within the run."""
    return plan.round_of(int(steps)) if 1 <= steps < plan.total else 1


def describe_mismatch(
    plan: StepPlan, steps: float, federate: FederateSection, *, adds_validations: bool
) -> str | None:
    """Return a warning if the swarm shares validations that the trainer would not make.

    Args:
        steps: between two of the trainer's own validations; infinite if it makes none.
        adds_validations: whether the callback makes the trainer validate when one is due.
    """
    every = rounds_between_validations(plan, steps)
    if every == 1 or not set(federate.shared_metrics) - {"loss"}:
        return None
    steps = int(steps)
    is_aligned = all(plan.ends_round(step) for step in range(steps, plan.total, steps))
    if is_aligned and federate.evaluate_every % every == 0:
        return None
    settings = [f"federate.evaluate_every to {every}"]
    alignment = ""
    rounds = every * plan.total // steps
    can_change_rounds = plan.steps_per_round is None and plan.total % steps == 0
    if not is_aligned and can_change_rounds and rounds <= plan.total:
        settings.append(f"federate.total_round_num to {rounds}")
    elif not is_aligned:
        alignment = f" Let the steps between two validations be those of {every} rounds."
    if 0 < federate.patience < every:
        settings.append(f"federate.patience, which counts rounds, to {federate.patience * every}")
    return (
        f"The trainer validates every {'' if is_aligned else f'{every - 1} to '}{every} rounds, "
        f"but federate.evaluate_every is {federate.evaluate_every}. "
        f"{ADDS_VALIDATIONS if adds_validations else LACKS_VALIDATIONS} "
        f"At every site, set {joined(settings)}.{alignment}"
    )
