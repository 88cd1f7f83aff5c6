"""No display contradicts what has happened; ``displays.py`` lists what is compared."""

from dataclasses import replace

import pytest

from p2pfl_torrent import RoundReport
from p2pfl_torrent.core import round_report
from p2pfl_torrent.core.round_account import Outcome, RoundAccount
from p2pfl_torrent.runlog.history import findings, live_run
from p2pfl_torrent.runlog.history.round_history import RoundHistory
from p2pfl_torrent.runlog.history.run_history import RunHistory
from p2pfl_torrent.runlog.history.slow_links import SENT, SlowLink
from tests.virtual import displays
from tests.virtual.accounts import MODES, draw_account_case, open_recorder
from tests.virtual.cases import Case, Fault

pytestmark = pytest.mark.slow

STATEMENTS = (
    "warnings",
    "lines of rounds",
    "kinds of averages in the view",
    "kinds of averages in the page",
    "cells of the table of rounds",
    "rounds in the headline",
    "rows of the page's table",
    "outcomes in sentences",
    "scores",
)
"""What the displays of ``late_and_killed`` must have in a form that the comparison recognises."""


def late_and_killed(mode):
    """Return four sites, of which s2 trains beyond the deadline, and s3 is killed in round 3."""
    return Case(
        trainings=(4, 4, 11, 4),
        rounds=6,
        faults=(Fault("gone", 3, 3, "training", 1, 0),),
        uses_init=False,
        settings=mode | {"bittorrent.timeout": 5},
    )


@pytest.fixture(scope="module")
def recorder(tmp_path_factory):
    with open_recorder(tmp_path_factory.mktemp("accounts") / "logs") as record:
        yield record


@pytest.fixture
def record(recorder, _seed):
    """A function that runs a case, and returns its logs. ``TEST_SEEDS`` shifts its seed."""
    return lambda case: recorder(replace(case, seed=case.seed + 1000 * _seed))


@pytest.mark.first_level
@pytest.mark.parametrize("mode", MODES, ids=["ring", "reduce"])
def test_a_late_and_a_killed_site(record, mode):
    run = record(late_and_killed(mode))
    assert run.problems() == []
    assert run.seen[Outcome.TOO_LATE]
    assert run.seen[Outcome.AWAY]
    assert [name for name in STATEMENTS if not run.checked[name]] == []
    has_panel = mode["federate.mode"] == "swarm"
    assert bool(run.checked["rows of chunks"]) == has_panel


@pytest.mark.parametrize("mode", ["neighbour", "independent"])
def test_sites_with_models_of_their_own(record, mode):
    run = record(late_and_killed({"federate.mode": mode, "topology.type": "ring"}))
    fault = round_report, "_shortcomings", _without_late_updates
    find({"the late updates are wrong": fault}, run)


@pytest.mark.parametrize("seed", range(4))
def test_a_drawn_case(record, seed):
    assert record(draw_account_case(seed)).problems() == []


def _without_late_updates(report, account, name_of, describe=round_report._shortcomings):
    return describe(report, replace(account, late=()), name_of)


def _nothing_held(peer, round, held=live_run._held_chunks):
    found = held(peer, round)
    return found and (found[0], dict.fromkeys(found[1], range(0)))


def _mean_with_a_stale_score(round, name, when, mean=RoundHistory.mean):
    value = mean(round, name, when)
    return value and value - 0.01


def _blame_a_healthy_link(run):
    return [SlowLink(run.peers["s1"], {2: SENT})]


FAULTS = {
    "the view shows s3 as training": (RunHistory, "is_lost", lambda run, peer: False),
    "has waited: s2 was not waited for": (findings, "LEAST_WAIT", 1000),
    "the page calls the average of round": (RoundAccount, "is_partial", False),
    "the gauge is 1.00": (RoundReport, "arrived", property(lambda report: report.completeness)),
    "the header has the score": (RoundHistory, "mean", _mean_with_a_stale_score),
    "s1 is blamed, but it was not full": (displays, "slow_links", _blame_a_healthy_link),
}


@pytest.mark.first_level
def test_the_comparison_finds_wrong_displays(record):
    find(FAULTS, record(late_and_killed(MODES[0])))


def test_the_comparison_finds_a_wrong_panel_of_chunks(record):
    calm = Case((4, 4, 4), uses_init=False, settings=MODES[0])
    find({"the panel has 0% of s0": (live_run, "_held_chunks", _nothing_held)}, record(calm))


def find(faults, run):
    assert run.problems() == []
    for words, fault in faults.items():
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(*fault)
            problems = run.problems()
        assert any(words in problem for problem in problems), (words, problems)
