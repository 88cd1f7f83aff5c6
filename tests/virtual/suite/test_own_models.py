"""In the modes without a common model, a slow trainer learns, and no fast site loses its model."""

import re

import pytest

from tests.virtual.cases import Link
from tests.virtual.learning_cases import learning_case

pytestmark = pytest.mark.slow


@pytest.fixture
def run_ring(run):
    def run_ring(mode, deadline, sites, **fields):
        settings = {"federate.mode": mode, "topology.type": "ring", "bittorrent.timeout": deadline}
        outcome = run(learning_case((Link(),) * sites, width=64, settings=settings, **fields))
        print(*outcome.log, sep="\n")
        assert not outcome.problems
        return outcome

    return run_ring


def rounds_of(outcome):
    """Return the site, the reason for closing and the model of every reported round."""
    return re.findall(r"(s\d) ROUND \d+: (\w+) .* model (\w+)", "\n".join(outcome.log))


@pytest.mark.parametrize(
    "mode", [pytest.param("neighbour", marks=pytest.mark.first_level), "fragment"]
)
def test_a_site_that_outlasts_every_deadline_learns_the_digits_of_another(mode, run_ring):
    outcome = run_ring(mode, deadline=2, sites=4, training=1, first_training=8, rounds=30)
    assert outcome.figures["swarm rare"] > 20  # by itself, it would get none of them right
    assert "unconfirmed weights" not in "".join(outcome.log)


@pytest.mark.first_level
def test_only_the_slow_site_takes_other_weights_and_they_are_a_neighbours(run_ring):
    outcome = run_ring("neighbour", deadline=3, sites=7, training=6, first_training=30, rounds=8)
    log = "\n".join(outcome.log)
    neighbours = set(re.findall(r"(s[1-9]) ROUND 1: .* s0:", log))
    rounds = rounds_of(outcome)
    taken = [(site, model) for site, closed_by, model in rounds if closed_by == "late"]
    assert len(neighbours) == 2
    assert {site for site, _ in taken} == {"s0"}
    of_neighbours = {model for site, _, model in rounds if site in neighbours}
    assert {model for _, model in taken} <= of_neighbours
