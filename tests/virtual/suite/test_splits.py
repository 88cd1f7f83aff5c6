"""What a site has learned while the network was split counts, or the site reports its loss."""

import re

import pytest

from tests.virtual.cases import Link, Split, unattended_case, with_holds
from tests.virtual.split_cases import draw_split_case
from tests.virtual.tally import values_for

pytestmark = pytest.mark.slow

DEADLINE = {"bittorrent.timeout": 10}


def split_case(trainings, rounds, split, settings):
    """The first site has most of the data."""
    sites = len(trainings)
    return unattended_case(
        trainings,
        (Link(),) * sites,
        rounds=rounds,
        settings=settings,
        task="tally",
        samples=(900, *[30] * (sites - 1)),
        values=values_for(sites),
        split=split,
        is_strict=True,
        is_attended=True,
    )


def log_of(outcome):
    assert not outcome.problems
    return "\n".join(outcome.log)


@pytest.mark.parametrize(
    "mode", [pytest.param({}, marks=pytest.mark.first_level), {"federate.mode": "swarm"}], ids=str
)
@pytest.mark.parametrize(
    ("trainings", "begun"),
    [((15, 30, 30, 30, 15), 2), ((24, 20, 20, 20, 24), 1)],
    ids=["it is ahead, and waits", "it is behind"],
)
def test_the_losing_side_counts_if_they_meet_in_the_last_round(trainings, begun, mode, run):
    split = Split((0, 4), first=2, begins_after=1, last=4, heals_after=1, longest=200)
    log = log_of(run(split_case(trainings, 4, split, DEADLINE | mode)))
    assert log.count("s0 RoundStarted(round=4") == begun  # in each chain
    assert "TrainingGivenUp" not in log


def test_a_slow_losing_side_keeps_what_it_has_learned_apart(run):
    split = Split((0, 4), first=2, begins_after=1, last=9, heals_after=0, longest=200)
    log = log_of(run(split_case((13, 5, 5, 5, 13), 12, split, DEADLINE)))
    assert not re.search(r"TrainingGivenUp\(rounds=\([1-6],", log)


@pytest.mark.first_level
def test_a_site_that_is_cut_off_in_the_last_exchange_ends_with_an_error(run):
    split = Split((3,), first=2, begins_after=6, last=2, heals_after=300, longest=300)
    log = log_of(run(split_case((5, 5, 7, 5), 2, split, {})))
    assert "a site that has ended apart" in log


@pytest.mark.first_level
def test_parts_that_meet_just_after_the_last_round_end_with_one_model(run):
    split = Split((0, 3), first=1, begins_after=1, last=2, heals_after=9, longest=200)
    log = log_of(run(split_case((5, 5, 5, 5), 2, split, DEADLINE)))
    losers = set(re.findall(r"(s\d) TrainingGivenUp\(rounds=\(1, 2\)", log))
    assert losers in ({"s0", "s3"}, {"s1", "s2"})


@pytest.mark.first_level
def test_a_site_that_returns_in_the_second_last_round_counts(run):
    split = Split((0,), first=1, begins_after=4, last=2, heals_after=5.5, longest=200)
    log = log_of(run(split_case((5, 4.5, 4.5), 4, split, {"bittorrent.timeout": 6})))
    assert re.search(r"s0 ROUND 3: .*s0:absent", log)
    assert "TrainingGivenUp" not in log


def test_all_sites_name_the_site_whose_training_comes_too_late(run):
    log = log_of(run(split_case((30, 5, 5), 4, None, DEADLINE)))
    assert re.search(r"s0 TrainingGivenUp\(.*no round left", log)
    assert len(set(re.findall(r"(s\d) Participation.*last_counted={'s0': 3}", log))) == 3


def test_a_side_that_meets_the_other_as_it_leaves_reports_its_lost_training(provoke):
    outcome = provoke(with_holds(draw_split_case(4042)), lambda log: "other final model" in log)
    assert "TrainingGivenUp(rounds=(3,)" in log_of(outcome)
