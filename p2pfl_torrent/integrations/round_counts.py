"""Chooses the number of rounds for a training of known length, and checks that the two fit."""

from __future__ import annotations

import math

from p2pfl_torrent.config.config_schema import FederateSection
from p2pfl_torrent.core.errors import ConfigError
from p2pfl_torrent.core.step_plan import StepPlan

DEFAULT_ROUNDS = FederateSection().total_round_num


def default_rounds(total_steps: int, steps_per_round: int | None) -> int:
    """Return the number of rounds for a program that sets none."""
    if steps_per_round is None:
        return min(total_steps, DEFAULT_ROUNDS)
    return math.ceil(total_steps / steps_per_round)


def how_to_set_rounds(rounds: int) -> str:
    """Return the advice to set this number of rounds, as a clause."""
    return f"pass rounds={rounds} at every site (in a swarm's file, federate.total_round_num)"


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
