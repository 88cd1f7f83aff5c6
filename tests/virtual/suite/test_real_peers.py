"""Real peers on virtual time survive faults; tests/virtual/README.md describes the tool."""

from dataclasses import replace

import pytest

from tests.virtual.cases import PATIENCE, SHORT_PATIENCE, Case, Fault, with_holds
from tests.virtual.fault_cases import draw_case, with_new_key
from tests.virtual.runner import open_runner
from tests.virtual.suite.found_cases import FOUND

pytestmark = pytest.mark.slow
OVERLAP = {"federate.overlap": True}
SECURE = {"federate.secure_sums": True}


@pytest.fixture
def passes(run):
    """Run a case, which must pass with all its faults."""

    def passes(case):
        outcome = run(case)
        print(*outcome.log, sep="\n")
        assert (outcome.problems, outcome.missed) == ([], [])
        return outcome

    return passes


@pytest.mark.parametrize("seed", range(20))
def test_a_seed_passes(seed, run):
    outcome = run(with_new_key(with_holds(draw_case(seed))))
    assert not outcome.problems, f"see python -m tests.virtual --seed {seed} --log"


@pytest.mark.first_level
@pytest.mark.parametrize("name", FOUND)
def test_a_case_that_has_failed_passes(name, run):
    assert not run(FOUND[name]).problems


@pytest.mark.parametrize("seed", [82090, pytest.param(91029, marks=pytest.mark.first_level)])
def test_a_wait_after_a_restart_is_explained(seed, run):
    assert not run(with_holds(draw_case(seed))).problems


# --- the tool -----------------------------------------------------------------------------------


def test_a_case_repeats_in_another_process(case_runner):
    faults = (Fault("kill", 0, 1, "transfer", 0.1, 3), Fault("outage", 2, 2, "training", 1, 9))
    case = Case((1, 2, 3), faults=faults, hidden=(1, 2), uses_init=False)
    with open_runner() as run_again:
        other = run_again(replace(case, seed=1))
        second = run_again(case)
    first = case_runner(case)
    assert first.trace == second.trace != other.trace


@pytest.mark.first_level
def test_a_case_with_threads_repeats(passes):
    case = Case((1, 8), faults=(Fault("interrupt", 0, 1, "waiting", 0.1, 3),), program="trainer")
    assert passes(case).trace == passes(case).trace


def test_a_fault_that_was_not_injected_is_reported(run):
    early, late = (Fault("kill", 1, 1, "training", delay, 2) for delay in (0.5, 1000))
    assert run(Case((1, 1), rounds=1, faults=(early, late))).missed == [late]


def test_a_model_that_is_not_fedavgs_is_reported(run):
    outcome = run(Case((1, 1, 1), rounds=1, settings={"federate.aggregator": "fedmedian"}))
    assert "s2 has a share of 0.000 to 0.000 in round 1, and 0.500 with FedAvg" in outcome.problems


def test_a_lost_round_is_not_expected_to_take_an_outer_step(run):
    assert not run(draw_case(82187)).problems


def test_a_round_that_does_not_wait_is_reported(run):
    fault = Fault("kill", 2, 1, "training", 1, 15)
    outcome = run(Case((1, 1, 2), rounds=1, faults=(fault,), settings={PATIENCE: 1}))
    assert "s2 has a share of 0.000 to 0.000 in round 1, and 0.500 with FedAvg" in outcome.problems


# --- a site that returns has cost only time -----------------------------------------------------


@pytest.mark.parametrize("kind", ["outage", "kill", "interrupt", "error"])
@pytest.mark.parametrize("trainings", [(3, 1), (3, 1, 1)], ids=["two", "three"])
def test_a_site_counts_in_the_first_and_the_last_round_that_it_left(kind, trainings, passes):
    faults = tuple(Fault(kind, 0, round, "training", 1.5, 12) for round in (1, 2))
    passes(Case(trainings, faults=faults))


@pytest.mark.first_level
@pytest.mark.parametrize(
    ("trainings", "round", "delay", "settings"),
    [
        pytest.param((20, 2), 2, 1, {}, id="before publishing"),
        pytest.param((2, 20), 3, 15, {}, id="after publishing, in the last round"),
        pytest.param((20, 20), 2, 3, OVERLAP, id="overlap, before publishing"),
        pytest.param((2, 20), 2, 15, OVERLAP, id="overlap, a round ahead"),
        pytest.param((2, 20, 2), 1, 15, SECURE, id="secure sums"),
    ],
)
def test_a_stranded_loop_with_its_own_count_resumes(trainings, round, delay, settings, passes):
    faults = (Fault("kill", 1, round, "training", delay, 70),)
    case = Case(trainings, 3, faults, settings=settings | SHORT_PATIENCE, program="own count")
    outcome = passes(case)
    assert not outcome.exemptions
    log = "\n".join(outcome.log)
    assert "The run is not finished" in log
    assert "lacks the training" not in log


@pytest.mark.first_level
@pytest.mark.parametrize(
    ("trainings", "phase", "settings"),
    [
        pytest.param((20, 1), "waiting", {}, id="after publishing"),
        pytest.param((1, 2, 1), "training", OVERLAP | {PATIENCE: 600}, id="overlap"),
        pytest.param((2, 75), "training", {}, id="the round turns out to be long"),
    ],
)
def test_nobody_stalls_if_a_site_returns_with_a_new_key(trainings, phase, settings, passes):
    fault = Fault("interrupt", 1, 1, phase, 1, 0.5, has_new_key=True)
    passes(Case(trainings, 3, (fault,), uses_init=False, settings=settings, values=4096))


TWO_AWAY = {
    "the other site is frozen": (
        Fault("freeze", 3, 1, "training", 0.8, 60),
        Fault("interrupt", 2, 1, "training", 1.9, 5.9, has_new_key=True),
    ),
    "the other site returns without weights": (
        Fault("lost weights", 3, 2, "training", 0.8, 60),
        Fault("interrupt", 2, 2, "training", 1.9, 20, has_new_key=True),
    ),
    "both sites have new keys": (
        Fault("interrupt", 3, 1, "training", 1, 20, has_new_key=True),
        Fault("interrupt", 2, 1, "training", 1, 20, has_new_key=True),
    ),
    "the old key has published": (
        Fault("outage", 2, 1, "training", 3, 60),
        Fault("interrupt", 3, 1, "waiting", 1, 20, has_new_key=True),
    ),
}


@pytest.mark.parametrize("seed", range(3))  # the keys decide whose place a newcomer takes first
@pytest.mark.parametrize("name", TWO_AWAY)
def test_all_count_if_a_site_returns_with_a_new_key_while_another_is_away(name, seed, passes):
    settings = {"federate.mode": "swarm" if seed else "auto", PATIENCE: 600}
    trainings = (2.1, 5.8, 6.5, 1.7)
    passes(Case(trainings, 3, TWO_AWAY[name], uses_init=False, settings=settings, seed=seed))


def test_long_rounds_wait_for_a_site_with_nothing_set(passes):
    case = Case((10, 20, 75), faults=(Fault("kill", 2, 2, "training", 30, 45),), uses_init=False)
    assert case.is_patient
    passes(case)


@pytest.mark.parametrize("kind", ["outage", "freeze"])
def test_an_absence_just_before_masking_does_not_cost_the_round(kind, passes):
    passes(Case((4, 4, 20), faults=(Fault(kind, 1, 2, "training", 17, 15),), settings=SECURE))


@pytest.mark.parametrize("outages", [(4, 6), (6, 4)])
def test_hidden_sites_meet_at_their_relay_soon_after_an_outage(outages, passes):
    calm = Case((3, 4), hidden=(0, 1), uses_init=False)
    faults = tuple(Fault("outage", n, 2, "transfer", 0.01, outages[n]) for n in (0, 1))
    assert passes(replace(calm, faults=faults)).seconds < passes(calm).seconds + 20


@pytest.mark.first_level
def test_a_site_without_weights_gets_them_from_the_only_other_site(passes):
    outcome = passes(Case((2, 6), faults=(Fault("lost weights", 0, 2, "training", 1, 10),)))
    assert outcome.seconds < 40


@pytest.mark.parametrize("site", range(3))
def test_a_drawn_site_does_not_end_the_run_alone_in_an_outage(site, passes):
    fault = Fault("outage", site, 1, "training", 1, 15)
    passes(Case((2, 2, 2), rounds=1, faults=(fault,), settings={"federate.sample": 2}))


def test_a_lead_that_has_seen_a_member_fail_is_not_blamed(passes):
    faults = (Fault("freeze", 2, 1, "training", 2, 31), Fault("outage", 0, 1, "waiting", 0.3, 38))
    passes(
        Case(
            (2.2, 3, 2.4),
            2,
            faults,
            uses_init=False,
            hidden=(0, 1),
            values=4096,
            longest_job=0.2,
            seed=78,
        )
    )


def test_a_restart_is_not_taken_for_a_slow_link(passes):
    fault = Fault("interrupt", 0, 1, "waiting", 0.011, 10)
    outcome = passes(Case((3, 2, 4), faults=(fault,), values=4096))
    assert not [line for line in outcome.log if "too slow even for all layers" in line]


@pytest.mark.first_level
def test_a_lead_that_cannot_open_a_sum_in_time_is_not_blamed(passes):
    settings = SECURE | {"federate.train_timeout": 17.4, "bittorrent.timeout": 30}
    faults = (Fault("outage", 2, 1, "transfer", 0.039, 2.5),)
    passes(Case((7, 5.5, 1.9), 3, faults, settings=settings, longest_job=0.2, seed=1036))
