"""What only a slow site knows reaches the model."""

import re
from dataclasses import replace

import pytest

from tests.virtual.cases import KBIT, Link
from tests.virtual.learning import MEAN_OTHERS_LOSS, MOST_RARE_LOSS, others_loss, rare_loss
from tests.virtual.learning_cases import (
    ROUTES,
    draw_learning_case,
    draw_slow_links_case,
    learning_case,
)

pytestmark = pytest.mark.slow
FAST = Link()


@pytest.fixture
def run(run):
    def run_without_problems(case):
        outcome = run(case)
        print(*outcome.log, sep="\n")
        assert not outcome.problems
        return outcome

    return run_without_problems


def case_with(*last, route="ring", sites=4, deadline=10, **fields):
    """Return a case whose last sites have these links."""
    settings = ROUTES[route] | ({"bittorrent.timeout": deadline} if deadline else {})
    return learning_case((FAST,) * (sites - len(last)) + last, settings=settings, **fields)


def depths(outcome, round):
    """Return the percent of each site's update with which it has counted at the first site."""
    [line] = (each for each in outcome.log if f" s0 ROUND {round}:" in each)
    return {site: int(share) for site, share in re.findall(r"(s\d):complete:\S+:(\d+)%", line)}


@pytest.mark.first_level
def test_a_ring_learns_the_digits_of_a_site_whose_link_is_cut_in_some_rounds(run):
    outcome = run(case_with(Link(64 * KBIT, (3, 7, 8), 16 * KBIT), rounds=18))
    assert outcome.figures["rounds with one model"] == 18
    assert outcome.figures["undisturbed rare"] > 2 * MOST_RARE_LOSS
    assert outcome.figures["undisturbed rare"] - outcome.figures["swarm rare"] <= MOST_RARE_LOSS
    assert others_loss(outcome.figures) <= MEAN_OTHERS_LOSS


@pytest.mark.first_level
def test_a_site_counts_only_those_of_its_own_chunks_that_the_others_count(run):
    link = Link(512 * KBIT, (2,), 128 * KBIT, downlink_factor=8)
    case = case_with(link, route="full", width=200, rounds=3)
    # The deadline must cut the update, whatever depth the site would choose.
    fixed = {"chunk.num_chunks": 21, "chunk.progressive_share": 0.04}
    outcome = run(replace(case, settings=case.settings | fixed))
    log = "\n".join(outcome.log)
    models = re.findall(r"(s\d) ROUND 2: deadline .* model (\w+), .* s3:partial", log)
    assert len(models) == 4
    assert [model for _, model in models].count(dict(models)["s3"]) >= 3


@pytest.mark.first_level
def test_one_slow_round_does_not_leave_a_device_out_of_the_mode_reduce(run):
    link = Link(512 * KBIT, (2,), 32 * KBIT, downlink_factor=4)
    outcome = run(case_with(link, route="reduce", deadline=20, width=512, rounds=7))
    assert "s3" not in depths(outcome, 2)
    assert "s3" in depths(outcome, 5).keys() & depths(outcome, 6).keys()


@pytest.mark.parametrize("seed", [pytest.param(0, marks=pytest.mark.first_level), 1])
def test_an_owner_offers_no_more_layers_than_its_uplink_sends_in_time(seed, run):
    link = Link(128 * KBIT, downlink_factor=4)
    outcome = run(case_with(link, route="reduce", deadline=30, width=490, rounds=4, seed=seed))
    assert all(depths(outcome, round).keys() == {"s0", "s1", "s2", "s3"} for round in (1, 2, 3))


@pytest.mark.first_level
def test_leads_wait_for_four_percent_of_a_devices_update_and_not_for_more(run):
    device = Link(512 * KBIT, downlink_factor=4)
    outcome = run(case_with(device, route="reduce", deadline=None, width=512, rounds=5))
    shares = [depths(outcome, round)["s3"] for round in range(1, 6)]
    assert min(shares) == 4
    assert shares[2:] == [4] * 3
    assert outcome.figures["exchange seconds"] < 7  # the device sends 4 % in 3 s, and 10 % in 8 s
    assert "shallow updates" not in "".join(outcome.log)


@pytest.mark.first_level
def test_a_slow_downlink_does_not_make_the_last_average_coarser(run):
    outcome = run(case_with(Link(128 * KBIT), route="reduce", sites=3, width=300, rounds=3))
    coarser = re.findall(r"round (\d): averages, only .* downlink", "\n".join(outcome.log))
    assert set(coarser) == {"2"}


def test_sites_warn_of_a_device_that_is_too_slow_for_four_percent(run):
    device = Link(256 * KBIT, downlink_factor=8)
    outcome = run(case_with(device, route="reduce", deadline=None, width=670, rounds=5))
    warnings = [each for each in outcome.log if " s0 " in each and "shallow updates" in each]
    assert "updates of s3" in warnings[0]
    assert "chunk.progressive_share" in warnings[0]


def test_fast_sites_send_four_percent_beside_a_slow_one(run):
    outcome = run(case_with(Link(64 * KBIT), route="mesh", sites=5, deadline=None, rounds=6))
    assert all(4 <= depths(outcome, 5)[f"s{site}"] < 100 for site in range(4))


@pytest.mark.first_level
def test_a_small_model_adapts_to_a_slow_uplink(run):
    case = case_with(Link(1000 * KBIT), route="reduce", sites=3, deadline=None, width=310, rounds=5)
    assert run(case).figures["exchange seconds"] < 2


def test_the_only_fast_site_keeps_leading_although_all_its_receivers_are_slow(run):
    dsl = Link(4000 * KBIT, downlink_factor=8)
    outcome = run(case_with(dsl, dsl, dsl, route="reduce", deadline=None, width=350, rounds=5))
    leads = re.findall(r"s0 chose in round [2-5]: leads, (\d) of", "\n".join(outcome.log))
    assert leads == ["4"] * 4


@pytest.mark.parametrize("route", ["ring", pytest.param("reduce", marks=pytest.mark.first_level)])
def test_fast_links_get_exact_averages_although_a_member_claims_a_hopeless_downlink(route, run):
    outcome = run(case_with(route=route, false_downlink=1, rounds=5))
    assert set(depths(outcome, 4).values()) == {100}


@pytest.mark.first_level
def test_sites_on_equally_slow_links_keep_their_deadline(run):
    outcome = run(case_with(*[Link(64 * KBIT)] * 4, route="full", rounds=4))
    seconds = re.findall(r"ROUND [23]: \w+ after ([\d.]+) s", "\n".join(outcome.log))
    assert len(seconds) == 8
    assert max(map(float, seconds)) < 10 + 3


@pytest.mark.first_level
def test_a_slow_site_merges_what_its_neighbour_has_merged_and_not_all_that_it_holds(run):
    case = replace(draw_slow_links_case(101), rounds=13)
    assert run(case).figures["rounds with one model"] == 13


@pytest.mark.first_level
def test_a_site_that_has_missed_a_rounds_averages_does_not_download_the_whole_model(run):
    link = Link(512 * KBIT, (2,), 8 * KBIT)
    outcome = run(case_with(link, route="reduce", width=512, rounds=7))
    assert "s3" in depths(outcome, 6)


@pytest.mark.first_level
def test_two_slow_sites_count_only_those_of_their_own_chunks_that_the_other_has_got(run):
    link = Link(256 * KBIT, (3,), 16 * KBIT)
    outcome = run(case_with(link, link, route="full", sites=2, width=400, rounds=4))
    own = re.findall(r"(s\d) ROUND 3: .*\1:(\w+)", "\n".join(outcome.log))
    assert len(own) == 2
    assert "complete" not in dict(own).values()


@pytest.mark.parametrize("seed", [0, 1])
def test_a_seed_passes(seed, run):
    figures = run(draw_learning_case(seed)).figures
    assert rare_loss(figures) <= MOST_RARE_LOSS
