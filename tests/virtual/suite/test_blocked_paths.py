"""Two sites that cannot reach each other say so, and use a relay if they have one."""

import re
from itertools import pairwise
from statistics import median

import pytest

from tests.virtual.cases import BlockedPair, Case, Fault

pytestmark = pytest.mark.slow

NO_RELAYS = {"network.relay": False}
ROUNDS = 14
SECURE = {"federate.secure_sums": True}


def blocked_case(sites, first, **changes):
    """The files of ``init``, and a firewall between s1 and s2 from the round ``first`` on."""
    return Case((1,) * sites, ROUNDS, blocked=(BlockedPair((1, 2), first),), **changes)


def times_of(outcome, site, pattern):
    lines = (line.split(maxsplit=2) for line in outcome.log)
    return [float(when) for when, name, text in lines if name == site and re.search(pattern, text)]


def usual_round(outcome, site):
    """Return the median seconds of a site's last rounds."""
    ends = times_of(outcome, site, "^ROUND")[-6:]
    return median(after - before for before, after in pairwise(ends))


def warned_of_paths(outcome):
    return {line.split()[1] for line in outcome.log if " path to " in line}


@pytest.mark.parametrize(
    ("sites", "first"), [pytest.param(3, 3, marks=pytest.mark.first_level), (5, 3)]
)
def test_both_ends_name_the_path_and_a_restart_of_the_relay_rescues_the_run(sites, first, run):
    restart = Fault("interrupt", 0, max(1, first), "waiting", 65, 2)
    outcome = run(
        blocked_case(sites, first, faults=(restart,), later_relays=(0,), settings=NO_RELAYS)
    )

    blocked_at = times_of(outcome, "s1", f"training, round {first}$")[0] if first else 0
    for site, other in ((1, 2), (2, 1)):
        warning = f"cannot reach s{other} at /ip4/198.18.{other}.1/tcp/4001, although"
        [warned_at] = times_of(outcome, f"s{site}", warning)
        assert warned_at < blocked_at + 60
        assert times_of(outcome, f"s{site}", "so s0 relays between the two")
    assert warned_of_paths(outcome) == {"s1", "s2"}
    assert (outcome.problems, outcome.missed) == ([], [])
    assert outcome.seconds < 200


@pytest.mark.parametrize(
    ("sites", "first", "settings"),
    [pytest.param(3, 3, {}, marks=pytest.mark.first_level), (3, 0, SECURE), (5, 3, SECURE)],
)
def test_with_a_relay_rounds_take_at_most_twice_as_long(sites, first, settings, run):
    usual = run(Case((1,) * sites, 6, settings=settings))
    outcome = run(blocked_case(sites, first, settings=settings))

    assert not outcome.problems
    assert usual_round(outcome, "s1") < 2 * usual_round(usual, "s1")
    assert times_of(outcome, "s1", f"^ROUND {max(1, first)}:")[0] < 60
    assert warned_of_paths(outcome) == {"s1", "s2"}


def test_a_new_run_with_a_blocked_path_and_no_relay_stops(run):
    outcome = run(blocked_case(3, 0, settings=NO_RELAYS))

    errors = [problem for problem in outcome.problems if " raises " in problem]
    assert errors  # the first error ends the case
    assert all("s1 (s1) and s2 (s2) cannot reach each other" in error for error in errors)
    assert outcome.seconds < 120
    assert not any(times_of(outcome, site, "^ROUND") for site in ("s0", "s1", "s2"))


def test_the_relay_is_spared_once_the_path_works_again(run):
    blocked = (BlockedPair((1, 2), 2, 2),)
    outcome = run(Case((20, 20, 20), 7, blocked=blocked, relays=(0,)))

    opened = [line for line in outcome.log if "s1 EdgeChanged(neighbour='s2', change='open" in line]
    assert ["via=''" in line for line in opened] == [True, False, True]
    assert not outcome.problems


@pytest.mark.parametrize("kind", ["power cut", "freeze", "outage"])
def test_a_site_that_is_away_has_no_blocked_path(kind, run):
    away = Fault(kind, 2, 2, "training", 0.5, 70)
    outcome = run(Case((1, 1, 1), 10, (away,), relays=(0,)))
    assert (outcome.problems, warned_of_paths(outcome)) == ([], set())


@pytest.mark.first_level
def test_hidden_sites_have_no_blocked_path(run):
    outcome = run(Case((20, 20, 20), 3, hidden=(1, 2)))
    assert (outcome.problems, warned_of_paths(outcome)) == ([], set())
