"""Chooses the number of rounds for a training of known length, and checks that the two fit."""

import math

from p2pfl_torrent.config import OVERRIDES_VARIABLE
from p2pfl_torrent.config.config_schema import FederateSection
from p2pfl_torrent.config.peer_config import keys_from_environment, merge_sources
from p2pfl_torrent.core.errors import ConfigError
from p2pfl_torrent.core.program.step_plan import LEAST_STEPS, StepPlan
from p2pfl_torrent.peer.entry_point import PeerPlan

FEW_ROUNDS = FederateSection().total_round_num
USUAL_ROUNDS = 100
MOST_STEPS = 100  # of a round; the sites drift apart in longer ones


def advised_rounds(total_steps: int, *, has_noise: bool) -> int:
    """Return the number of rounds that docs/how-to/good-model.md advises for a program's steps.

    With noise, it is ``FEW_ROUNDS``, since each round spends privacy.
    """
    if has_noise:
        return min(total_steps, FEW_ROUNDS)
    usual = max(USUAL_ROUNDS, math.ceil(total_steps / MOST_STEPS))
    return max(1, min(usual, total_steps // LEAST_STEPS))


def rounds_for_epochs(total_steps: int, epochs: int) -> int:
    """Return the multiple of the epochs that is nearest to ``advised_rounds``, without noise."""
    in_epoch = round(advised_rounds(total_steps, has_noise=False) / epochs)
    return epochs * max(1, min(in_epoch, total_steps // epochs // LEAST_STEPS))


def with_default_rounds(
    plan: PeerPlan, total_steps: int, steps_per_round: int | None, epochs: int | None = None
) -> PeerPlan:
    """Return the plan with a number of rounds that suits the program, unless the user has set it.

    Without ``steps_per_round``, that number is only this site's proposal.
    """
    if has_set_rounds(plan):
        return plan
    has_noise = plan.config.privacy.noise_multiplier > 0
    if steps_per_round is not None:
        rounds = math.ceil(total_steps / steps_per_round)
    elif epochs is None or has_noise:
        rounds = advised_rounds(total_steps, has_noise=has_noise)
    else:
        rounds = rounds_for_epochs(total_steps, epochs)
    return plan.with_rounds(rounds, is_proposal=steps_per_round is None)


def has_set_rounds(plan: PeerPlan) -> bool:
    """Whether the user has set the number of rounds."""
    keys = merge_sources(*plan.sources, keys_from_environment(OVERRIDES_VARIABLE)).keys
    return "total_round_num" in keys.get("federate", {})


def how_to_set_rounds(rounds: int) -> str:
    """Return the advice to set this number of rounds, as a clause."""
    return f"pass rounds={rounds} at every site, or set it in the swarm's file"


def check_plan(plan: StepPlan, name: str, how_to_extend: str) -> None:
    """Raise ConfigError unless the last round ends with the last step.

    Args:
        name: "loop" or "trainer".
        how_to_extend: a clause.
    """
    steps = plan.steps_per_round
    possible = math.ceil(plan.total / (steps or 1))
    if possible < plan.rounds:
        raise ConfigError(
            f"The {name} would end in round {possible} of the swarm's {plan.rounds}: "
            f"{how_to_extend}{', lower steps_per_round' if steps else ''}, or "
            f"{how_to_set_rounds(possible)}."
        )
    if steps and possible > plan.rounds:
        raise ConfigError(
            f"The swarm's last round would end at step {plan.rounds * steps} of the {name}'s "
            f"{plan.total}: leave out steps_per_round, or {how_to_set_rounds(possible)}."
        )
