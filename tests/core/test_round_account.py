"""The outcomes of a round, from one site's report and from the accounts of several."""

from dataclasses import replace
from itertools import permutations

import pytest

from p2pfl_torrent.core import round_report
from p2pfl_torrent.core.round_account import Outcome, OwnerReport, RoundAccount, combine
from p2pfl_torrent.core.round_report import account_of
from tests.runlog.view.swarms import IDS, owners, report

A, B, C, D = IDS[:4]


def account(*statuses, **values):
    return account_of(report(1, owners=owners(*statuses), **{"expected": 3, "peer": A} | values))


@pytest.mark.parametrize(
    ("status", "outcome", "arrived", "is_partial"),
    [
        ("complete", Outcome.COUNTED, 1.0, False),
        ("missing", Outcome.TOO_LATE, 0.5, True),
        ("absent", Outcome.AWAY, 0.5, True),
        ("left", Outcome.LEFT, 0.5, True),
        ("refused", Outcome.UNUSABLE, 0.5, True),
        ("another base", Outcome.UNUSABLE, 0.5, True),
        ("repeated", Outcome.REPEATED, 1.0, False),
    ],
)
def test_each_status_has_one_outcome(status, outcome, arrived, is_partial):
    found = account("complete", "complete", status)
    assert (found.outcome(C), found.arrived, found.is_partial) == (outcome, arrived, is_partial)
    assert found.awaited == ({C: 1.0} if status == "missing" else {})


def test_a_part_of_an_update_counts_with_its_share():
    *whole, last = owners("complete", "complete", "partial")
    cut = report(1, owners=(*whole, replace(last, chunks=1)), expected=3, peer=A)
    assert (account_of(cut).outcome(C), cut.arrived) == (Outcome.IN_PART, 0.625)
    assert cut.completeness == 1  # with leads, that is the share of the averages


def test_a_site_that_never_joined_is_missing():
    found = account("complete", "complete")
    assert (found.never_joined, found.arrived, found.is_partial) == (1, 0.5, True)


def test_no_update_has_counted_if_nothing_was_averaged():
    assert account("complete", "complete", "missing", untouched=4).counted == set()


@pytest.mark.parametrize(
    ("values", "outcome"),
    [({}, Outcome.EXCUSED), ({"expected": 0}, Outcome.UNKNOWN), ({"group": 1}, Outcome.UNKNOWN)],
)
def test_a_site_that_is_not_listed_is_never_missing(values, outcome):
    found = account("complete", "complete", "complete", **values)
    assert (found.outcome(D), found.lacking, found.is_partial) == (outcome, set(), False)


def test_a_site_that_has_caught_up_knows_nothing():
    taken = report(1, closed_by="late", late=True)
    assert (account_of(taken).is_known, account_of(taken).lacking) == (False, set())
    assert taken.arrived is None


def test_a_round_without_an_average_is_not_unknown():
    assert account_of(report(1, closed_by="solo")).outcome(B) is Outcome.AWAY


def test_a_late_update_ends_a_sites_solitude():
    merged = owners("complete", "missing", round=2) + owners("", "late")[1:]
    found = account_of(report(2, owners=merged, expected=2, peer=A))
    assert (found.late, found.is_alone) == ([(B, 1)], False)


def test_later_news_revise_only_missing_updates():
    found = account("complete", "missing", "missing").revised(later={A, B}, lost={A, C})
    assert found.outcomes == {A: Outcome.COUNTED, B: Outcome.LATER, C: Outcome.AWAY}


WITHOUT_C = account("complete", "complete", "missing")
WITH_C = account("complete", "complete", "complete")
ONLY_C = account("absent", "absent", "complete")
TAKEN = RoundAccount(1, is_known=False)


@pytest.mark.parametrize(
    ("accounts", "counted"),
    [
        pytest.param([("x", 2, WITHOUT_C), ("y", 1, WITH_C)], {A, B}, id="most sites"),
        pytest.param(
            [("x", 1, WITHOUT_C), ("y", 1, WITH_C), ("y", 1, TAKEN)], {A, B, C}, id="taken"
        ),
        pytest.param(
            [("x", 1, WITHOUT_C), ("y", 1, WITHOUT_C), ("z", 1, WITH_C)], {A, B}, id="ring"
        ),
        pytest.param([("x", 1, WITHOUT_C), ("y", 1, ONLY_C)], {A, B}, id="most updates"),
        pytest.param([("x", 2, WITHOUT_C), ("x", 1, ONLY_C)], {A, B}, id="equal trainings"),
    ],
)
def test_the_common_model_decides_in_any_order(accounts, counted):
    for ordered in permutations(accounts):
        found = combine(1, ordered, is_shared=True)
        assert (found.counted, found.expected, found.is_known) == (counted, 3, True)


def test_a_round_is_unknown_if_no_holder_of_its_model_has_merged_it():
    found = combine(1, [("x", 2, TAKEN), ("y", 1, ONLY_C)], is_shared=True)
    assert (found.is_known, found.outcome(A), found.lacking) == (False, Outcome.UNKNOWN, set())


def test_with_own_models_an_update_must_have_counted_at_a_site_that_was_not_alone():
    assert combine(1, [("x", 1, WITHOUT_C), ("y", 1, ONLY_C)], is_shared=False).counted == {A, B}
    assert C in combine(1, [("x", 2, WITHOUT_C), ("y", 1, WITH_C)], is_shared=False).counted


def test_the_module_that_earlier_pickles_name_still_has_the_class():
    assert round_report.OwnerReport is OwnerReport
