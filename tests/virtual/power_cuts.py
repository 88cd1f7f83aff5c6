"""Draws power cuts among the syncs of a run, and compares each with a kill."""

import random
from collections.abc import Callable
from dataclasses import replace
from functools import cache
from typing import get_args

from tests.virtual.cases import Case, Cut, Loss, Outcome

Run = Callable[[Case], Outcome]

SETTINGS = {
    "default": {},
    "swarm": {"federate.mode": "swarm"},
    "secure sums": {"federate.secure_sums": True},
    # So little noise that the model still shows the share of each training.
    "noise": {"privacy.clip_norm": 0.2, "privacy.noise_multiplier": 0.001},
}
LONGER_THAN_KILL = 60.0  # seconds
NEVER = Cut(sync=-1, delay=0.0, hits_all=False, loss="nothing")


def uncut_case(settings: str, sites: int = 3) -> Case:
    """Return a run of three rounds that only counts its syncs."""
    trainings = (1.0, 2.0, 4.0, 3.0)[:sites]
    return Case(trainings, 3, settings=SETTINGS[settings], values=1024, cut=NEVER)


@cache
def run_uncut(run: Run, settings: str, sites: int = 3) -> Outcome:
    """Return the outcome of ``uncut_case``. Its log lists the syncs."""
    return run(uncut_case(settings, sites))


def draw_cut_case(run: Run, seed: int) -> Case:
    """Draw a case with a cut. The seeds take turns with the settings."""
    rng = random.Random(f"cut {seed}")
    settings = list(SETTINGS)[seed % len(SETTINGS)]
    sites = rng.choice([3, 3, 4] if settings == "secure sums" else [2, 3, 3, 4])
    cut = Cut(
        sync=rng.randrange(int(run_uncut(run, settings, sites).figures["syncs"])),
        delay=rng.choice([0.0, rng.uniform(0, 0.1), rng.uniform(0, 1)]),
        hits_all=rng.random() < 0.5,
        loss=rng.choice([*get_args(Loss)[1:], "some"]),
        seed=seed,
    )
    return replace(uncut_case(settings, sites), cut=cut)


def run_against_kill(run: Run, case: Case) -> Outcome:
    """Run a cut, and add a problem if it takes much longer than a kill at the same moment."""
    outcome = run(case)
    if outcome.seconds > LONGER_THAN_KILL:
        kill = run(replace(case, cut=replace(case.cut, loss="nothing")))
        if outcome.seconds > kill.seconds + LONGER_THAN_KILL:
            outcome.problems.append(
                f"{outcome.seconds:.0f} s, but {kill.seconds:.0f} s with a kill"
            )
    return outcome
