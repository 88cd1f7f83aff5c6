"""What the whole run of a healthy swarm with a model of 150 kB may cost.

Each limit is about a tenth above the mean of five seeds; that for the time is a fifth above. If a
change exceeds one, the printed phases show where. A limit may rise if the commit states what users
gain for it. If a change saves much, lower the limit.
"""

from dataclasses import replace
from statistics import fmean
from typing import NamedTuple

import pytest

from tests.virtual.healthy_cases import Training, healthy_case


class Budget(NamedTuple):
    """What the mean peer and the busiest write to their sockets, and the slowest peer's time.

    A write is a message or a batch of messages. The time is without training.
    """

    mean_bytes: int
    mean_writes: int
    most_bytes: int
    seconds: float


pytestmark = pytest.mark.slow
SEEDS = range(5)
ONE_SEED_SLACK = 1.25  # times the budget, since a single run varies more than the mean
SITE = Training(seconds=10, rates=(40_000,) * 3)
DEVICE = Training(seconds=2, rates=(62_500,) * 3)
FLEETS = {
    "reduce": healthy_case((SITE,) * 10),
    "mesh": healthy_case((SITE,) * 6, {"topology.type": "mesh", "bittorrent.timeout": 30}),
    "neighbour": healthy_case(
        (SITE,) * 10, {"federate.mode": "neighbour", "topology.type": "ring"}
    ),
    "sixteen": healthy_case((DEVICE,) * 16),
}
BUDGETS = {
    "reduce": Budget(685_000, 1760, 940_000, 44),
    "mesh": Budget(408_000, 1130, 447_000, 20),
    "neighbour": Budget(1_190_000, 1335, 1_213_000, 42),
    "sixteen": Budget(790_000, 2010, 1_140_000, 38),
}


def exceeded(budget, outcomes, slack=1.0):
    """Return those mean costs of some runs that are above a budget, by name."""
    for outcome in outcomes:
        print({name: round(figure, 1) for name, figure in outcome.figures.items()})
        assert not outcome.problems
    means = {
        name: fmean(each.figures[f"run {name}"] for each in outcomes) for name in budget._fields
    }
    print("means:", means)
    return {name: mean for name, mean in means.items() if mean > slack * getattr(budget, name)}


@pytest.mark.first_level
@pytest.mark.parametrize("fleet", FLEETS)
def test_one_run_of_a_fleet_is_near_its_budget(fleet, run):
    assert not exceeded(BUDGETS[fleet], [run(FLEETS[fleet])], ONE_SEED_SLACK)


@pytest.mark.timeout(1800)
@pytest.mark.parametrize("fleet", FLEETS)
def test_a_fleet_keeps_its_budget(fleet, run):
    outcomes = [run(replace(FLEETS[fleet], seed=seed)) for seed in SEEDS]
    assert not exceeded(BUDGETS[fleet], outcomes)


def test_a_small_update_costs_about_one_write_on_each_edge_of_its_way(run):
    site = Training(seconds=0.02, rates=(12_500_000,) * 5, delay=0.005)
    settings = {"federate.mode": "swarm", "topology.type": "mesh"}
    outcome = run(healthy_case((site,) * 20, settings, model_bytes=36_000, counts_calls=True))
    assert not outcome.problems
    assert fmean(outcome.figures[f"round {round} mean_writes"] for round in (3, 4, 5)) <= 45
    calls = fmean(outcome.figures[f"round {round} mean_calls"] for round in (3, 4, 5))
    assert 0 < calls <= 45_000
    assert outcome.figures["joining mean_writes"] <= 420


def test_a_ring_passes_on_the_chunks_of_a_larger_update_one_by_one(run):
    site = Training(seconds=2, rates=(625_000,) * 5, delay=0.02)
    settings = {"federate.mode": "swarm", "topology.type": "ring"}
    outcome = run(healthy_case((site,) * 8, settings))
    assert not outcome.problems
    assert fmean(outcome.figures[f"round {round} seconds"] for round in (2, 3, 4, 5)) <= 2.58
