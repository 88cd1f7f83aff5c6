"""Every scenario with and without a deadline, and seeds that have found a fault."""

from __future__ import annotations

import pytest

from p2pfl_torrent.simulation.scenarios import SCENARIOS
from p2pfl_torrent.simulation.seed_runner import run
from p2pfl_torrent.simulation.simulated_run import Case
from tests.simulation.drawn_cases import draw_case

NO_DEADLINE = {"deadline": False, "chunks": 2}
AUTO, DRAWN = {**NO_DEADLINE, "mode": "auto"}, {**NO_DEADLINE, "draws_settings": True}
FOUND = {
    "left behind by finished peers": Case("partition", 3, 3, 652, **AUTO),
    "no fragment is drawn": Case("deadline", 2, 3, 952, **DRAWN),
    "a quick restart in round 1": Case("farewell", 3, 3, 550, absence_timeout=900, **AUTO),
    "a restart in round 1 changes the overlay": Case(
        "hub", 5, 3, 10489, absence_timeout=900, **DRAWN
    ),
    "the other has finished alone": Case("hour", 2, 3, 11653, absence_timeout=900, **DRAWN),
    "a member returns a round ahead": Case("halves", 3, 3, 20506, absence_timeout=900, **DRAWN),
    "the only other peer is still joining": Case("midway", 3, 3, 21326, **AUTO | {"chunks": 3}),
    "a file is deleted before it is announced": Case("midway", 5, 3, 3255, **AUTO),
    "a restart while a member that has published is away": draw_case(31213),
    "a split as round 1 begins": draw_case(30074),
    "a restart meets only a member that was cut off": draw_case(32121),
    "a suspended peer wakes with an old roster": draw_case(32270),
}


@pytest.mark.parametrize("name", FOUND)
def test_a_seed_that_has_failed_passes(name):
    assert run(FOUND[name]).violation == ""


@pytest.mark.parametrize("deadline", [False, True])
@pytest.mark.parametrize("peers", [2, pytest.param(3, marks=pytest.mark.slow)])
@pytest.mark.parametrize("scenario", SCENARIOS)
def test_every_scenario_passes_in_a_small_swarm(scenario, peers, deadline):
    options = {**AUTO, "deadline": deadline, "absence_timeout": 900}
    assert run(Case(scenario, peers, 3, 0, **options)).violation == ""
