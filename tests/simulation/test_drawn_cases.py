"""Every scenario with and without a deadline, and seeds that have found a fault."""

import pytest

from simulation.fault_injector import parse_fault
from simulation.scenarios import SCENARIOS
from simulation.seed_runner import run
from simulation.simulated_run import Case

NO_DEADLINE = {"deadline": False, "chunks": 2}
AUTO, DRAWN = {**NO_DEADLINE, "mode": "auto"}, {**NO_DEADLINE, "draws_settings": True}
HARSH = {**DRAWN, "spares_peers": False}
CORRECTED = {"federate.drift_correction": "auto"}


def faults(text):
    return tuple(map(parse_fault, text.split(",")))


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
    "a restart while a member that has published is away": Case(
        "absence", 3, 3, 31213, absence_timeout=900, **DRAWN
    ),
    "a split as round 1 begins": Case("partition", 8, 3, 30074, absence_timeout=900, **AUTO),
    "a restart meets only a member that was cut off": Case("midway", 4, 3, 32121, **AUTO),
    "a suspended peer wakes with an old roster": Case(
        "absence", 5, 3, 32270, absence_timeout=900, **DRAWN
    ),
    "too few sites wait to dismiss one": Case("pace", 3, 1, 50294, (), go_on_after=100, **HARSH),
    "a peer leaves just before its last exchange": Case(
        "hub", 2, 3, 51084, changes=CORRECTED, spares_peers=False, **AUTO | {"deadline": True}
    ),
    "an update is lost with its only disk": Case(
        "churn",
        2,
        3,
        51058,
        changes=CORRECTED,
        makes_sums=True,
        absence_timeout=900,
        spares_peers=False,
        go_on_after=100,
        **AUTO,
    ),
    "a member is back, and ahead, before its streams are": Case(
        "partition", 4, 5, 51765, absence_timeout=900, **HARSH
    ),
    "a ban stops a round": Case("poison", 2, 3, 40072, **AUTO),
    "a restart meets only a member that waits": Case(
        "midway",
        3,
        3,
        40306,
        faults("4.78 outage 0.988 12.44,10.4 freeze 0.7 10.31,12.85 stop 0.963 3,8.11 leave 0.3 0"),
        makes_sums=True,
        **HARSH | {"chunks": 8},
    ),
    "too few remain, and one is a round ahead": Case(
        "deadline", 3, 5, 40502, faults("92.01 gone 0.8 0"), **HARSH | {"deadline": True}
    ),
    "a death has one witness, and both others restart": Case(
        "absence",
        3,
        5,
        40507,
        absence_timeout=900,
        go_on_after=100,
        makes_sums=True,
        **HARSH | {"chunks": 8},
    ),
}


@pytest.mark.parametrize("key", ["federate.drift_correction", "federate.adam_correction"])
def test_a_correction_works_with_secure_sums_and_an_outer_step(key):
    settings = {key: "on", "federate.aggregator": "nesterov"}
    case = Case("midway", 3, 3, 0, secure_sums=True, changes=settings, **AUTO)
    assert run(case).violation == ""


@pytest.mark.first_level
@pytest.mark.parametrize("name", FOUND)
def test_a_seed_that_has_failed_passes(name):
    assert run(FOUND[name]).violation == ""


@pytest.mark.parametrize("deadline", [False, True])
@pytest.mark.parametrize("peers", [2, pytest.param(3, marks=pytest.mark.slow)])
@pytest.mark.parametrize("scenario", SCENARIOS)
def test_every_scenario_passes_in_a_small_swarm(scenario, peers, deadline):
    options = {**AUTO, "deadline": deadline, "absence_timeout": 900}
    assert run(Case(scenario, peers, 3, 0, **options)).violation == ""
