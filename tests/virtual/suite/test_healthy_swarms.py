"""A swarm in which nothing fails neither idles nor warns; ``invariants/health.py`` checks it."""

import re

import pytest

from tests.virtual.healthy_cases import Training, draw_healthy_case, healthy_case
from tests.virtual.unused_deadlines import (
    draw_case_without_deadline,
    ring_with_slow_trainer,
    run_twice,
)

pytestmark = pytest.mark.slow
MBIT = 125_000  # bytes per second
RING = {"topology.type": "ring"}
MESH = {"topology.type": "mesh"}


@pytest.fixture
def problems_of(run):
    def problems_of(case):
        outcome = run(case)
        print(case, *outcome.log, sep="\n")
        return outcome.problems

    return problems_of


@pytest.mark.parametrize("seed", range(4))
def test_a_seed_passes(seed, problems_of):
    assert not problems_of(draw_healthy_case(seed))


@pytest.mark.parametrize("seed", range(2))
def test_a_seed_passes_with_a_deadline_that_never_passes(seed, run):
    assert not run_twice(run, draw_case_without_deadline(seed)).problems


@pytest.mark.parametrize(
    "mode", [pytest.param("neighbour", marks=pytest.mark.first_level), "fragment", "auto"]
)
def test_distant_sites_do_not_leave_the_neighbours_of_a_slow_trainer_behind(mode, run):
    assert not run_twice(run, ring_with_slow_trainer(mode, 10)).problems


def test_a_late_site_with_its_own_model_is_not_advised_to_compare_models(problems_of):
    assert not problems_of(draw_healthy_case(92044))


@pytest.mark.parametrize(
    "mode",
    [pytest.param("reduce", marks=pytest.mark.first_level), "swarm", "neighbour", "fragment"],
)
def test_the_checks_notice_an_idle_wait(mode, problems_of):
    settings = {"federate.mode": mode, "topology.type": "full"}
    case = healthy_case((Training(1, (MBIT,)),) * 2, settings, 20_000, planted_wait=11)
    assert any("has idled" in problem for problem in problems_of(case))


@pytest.mark.first_level
def test_sites_whose_links_all_get_slower_do_not_wait_for_each_other(problems_of):
    site = Training(10, (3 * MBIT, 3 * MBIT, MBIT, MBIT))
    assert not problems_of(healthy_case((site,) * 4, RING | {"bittorrent.timeout": 30}, 1_200_000))


@pytest.mark.first_level
def test_a_deadline_holds_although_the_site_with_the_best_link_still_trains(problems_of):
    sites = (*[Training(20, (MBIT,) * 2)] * 3, Training(70, (20 * MBIT,) * 2))
    assert not problems_of(healthy_case(sites, MESH | {"bittorrent.timeout": 10}, 1_200_000))


@pytest.mark.first_level
def test_ten_sites_without_a_firewall_use_no_relay(problems_of):
    assert not problems_of(draw_healthy_case(4, sizes=[10]))


@pytest.mark.first_level
def test_a_small_model_tells_fast_uplinks_from_usual_ones(run):
    fast = Training(1, (50 * MBIT,) * 2, delay=0.001)
    usual = Training(1, (6 * MBIT,) * 2, delay=0.001)
    outcome = run(healthy_case((fast,) * 2 + (usual,) * 5))
    found = re.findall(r"s(\d) chose in .* uplink counts as ([\d.]+)", "\n".join(outcome.log))
    rates = [float(rate) for _, rate in sorted(dict(found).items())]
    assert min(rates[:2]) > max(rates[2:])
