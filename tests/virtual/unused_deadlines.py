"""Runs a healthy swarm without a deadline, and again with one that never passes."""

import random
from collections.abc import Callable
from dataclasses import replace

from tests.virtual.cases import Case, Outcome
from tests.virtual.healthy_cases import LONGEST_RUN, Training, draw_healthy_case, healthy_case

MOST_SLOWDOWN = 1.25
RING_SHARE = 0.25  # of the seeds
RING_MODES = ("auto", "swarm", "neighbour", "fragment")
FAST_RATE = 1_250_000  # bytes per second


def draw_case_without_deadline(seed: int) -> Case:
    """Return the healthy case of a seed, or a ring of ten with one slow trainer."""
    rng = random.Random(f"unused deadline {seed}")
    if rng.random() < RING_SHARE:
        return ring_with_slow_trainer(rng.choice(RING_MODES), rng.uniform(5, 20), seed)
    case = draw_healthy_case(seed)
    settings = {key: value for key, value in case.settings.items() if key != "bittorrent.timeout"}
    return replace(case, settings=settings)


def ring_with_slow_trainer(mode: str, seconds: float, seed: int = 0) -> Case:
    """Return a ring of ten. Without a common model, distant sites get rounds ahead of the last."""
    fast = Training(0.5, (FAST_RATE,) * 4)
    sites = (*[fast] * 9, fast._replace(seconds=seconds))
    return healthy_case(sites, {"federate.mode": mode, "topology.type": "ring"}, 40_000, seed=seed)


def run_twice(run: Callable[[Case], Outcome], case: Case) -> Outcome:
    """Return the outcome with the deadline, and the problems of both runs."""
    without = run(case)
    timed = run(replace(case, settings=case.settings | {"bittorrent.timeout": LONGEST_RUN}))
    problems = [f"without a deadline, {problem}" for problem in without.problems]
    problems += [f"with a deadline, {problem}" for problem in timed.problems]
    if (slowdown := timed.seconds / without.seconds) > MOST_SLOWDOWN:
        problems.append(f"a deadline makes the run {slowdown:.2f} times as long")
    return replace(timed, problems=problems, cpu_seconds=without.cpu_seconds + timed.cpu_seconds)
