"""The user can end the wait for a site that works, and the wait after the last round."""

import pytest

from p2pfl_torrent.core import user_events as events
from p2pfl_torrent.runlog.history.event_text import describe_event
from tests.simulation.test_absence import FOURTH, HOUR, LARGE, MINUTE, SMALL, THIRD, Consortium

pytestmark = pytest.mark.thorough
ONE_SLOW_SITE = {"training": HOUR, "spread": 1000}


def last_line(site, kind):
    return describe_event([each for each in site.events if isinstance(each, kind)][-1], str)


def dismiss(sites, *peers):
    sites.network.wake()
    for peer in peers:
        sites[peer].life.pace.go_on({LARGE})
    sites.wait(30)


@pytest.mark.first_level
@pytest.mark.parametrize("options", [{}, {"mode": "swarm"}, {"makes_sums": True}])
def test_half_of_the_sites_go_on_without_one_that_trains_by_naming_it(options):
    sites = Consortium(4, **ONE_SLOW_SITE | options)
    sites.run.study.is_faultless = False
    sites.reach(1, 0)
    sites[SMALL].life.wait_reports.go_on_file = "state/go-on"
    sites.wait(50 * MINUTE)
    assert "write p000 into the file state/go-on" in last_line(sites[SMALL], events.WaitingForWork)
    sites.go_on(SMALL, THIRD, FOURTH)
    dismiss(sites, SMALL)
    assert sites[SMALL].round == 1
    dismiss(sites, THIRD)
    assert sites[SMALL].round >= 2
    assert "named it in a file go-on" in last_line(sites[LARGE], events.WarningIssued)


def test_a_request_without_a_majority_ends_with_its_round():
    sites = Consortium(rounds=2, **ONE_SLOW_SITE)
    for round, peer in (1, SMALL), (2, THIRD):
        sites.reach(round, 50 * MINUTE)
        dismiss(sites, peer)
    assert len(set(sites.finish().values())) == 1
    assert sites.rounds_with(LARGE) == [1, 2]


def test_a_round_stays_open_for_the_only_partner_while_that_is_stuck():
    sites = Consortium(2, rounds=2, changes={"federate.wait_timeout": HOUR}, **ONE_SLOW_SITE)
    sites.reach(1, 50 * MINUTE)
    sites[SMALL].life.pace.is_open = False
    sites[SMALL].life.pace.set_ends_if_alone(True)
    dismiss(sites, SMALL)
    assert "p000 (its program is stuck)" in last_line(sites[SMALL], events.WaitingForAbsent)
    assert len(set(sites.finish().values())) == 1
    assert sites.rounds_with(LARGE) == [1, 2]


@pytest.mark.parametrize("round", [1, 3])
def test_a_stranded_site_leaves_its_round_open_until_both_are_started_again(round):
    sites = Consortium(2, absence_timeout=20 * MINUTE, ends_if_alone=True)
    sites.reach(round, 2 * MINUTE)
    sites.lose(LARGE)
    sites.wait(19 * MINUTE)
    assert not sites[SMALL].has_left
    sites.wait(2 * MINUTE)
    assert (sites[SMALL].has_left, sites[SMALL].round) == (True, round)
    sites.bring_back(SMALL)
    sites.bring_back(LARGE)
    assert len(set(sites.finish().values())) == 1
    assert sites.rounds_with(LARGE) == [1, 2, 3]


def test_a_finished_site_reports_why_it_stays_and_leaves_on_request():
    sites = Consortium(rounds=1, training=5, changes={"bittorrent.linger": HOUR})
    sites.finish()
    for peer in LARGE, SMALL, THIRD:
        sites.lose(peer)
    sites.wait(MINUTE)
    sites.bring_back(SMALL)
    sites.wait(5)
    sites.go_on(SMALL)  # before any advice, so it is meant for another wait
    sites.wait(MINUTE)
    assert not sites[SMALL].has_finished
    assert "create the file go-on" in last_line(sites[SMALL], events.WaitingToLeave)
    sites.go_on(SMALL)
    sites.wait(15)
    assert sites[SMALL].has_finished
