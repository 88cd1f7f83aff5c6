"""A claim to a former key costs only the member that makes it."""

from itertools import pairwise

import pytest

from p2pfl_torrent.core.exchange.attendance import Attendance
from p2pfl_torrent.core.exchange.former_keys import FormerKeys
from p2pfl_torrent.core.membership.activity import Activity, Stance, Task, read_activity


def with_claims(claims, *, live, away, is_open=True, stance=Stance.REPEATED):
    """Return what a peer knows after these announcements. Each letter is a member."""
    keys = FormerKeys(is_open=is_open)
    keys.set_members(set(live), set(away))
    for new, old in claims.items():
        entries = Activity(1, Task.TRAINING, stances=((old, stance),)).entries
        keys.read_claims({new: read_activity(entries)})
    return keys


@pytest.mark.parametrize("stance", [Stance.REPLACED, Stance.REPEATED])
def test_a_new_key_counts_only_where_the_old_one_does_not(stance):
    keys = with_claims({"n": "o"}, live="an", away="o", stance=stance)
    assert keys.one_per_site("aon", 1) == set("ao")
    assert keys.one_per_site("an", 1) == set("an")


def test_a_long_chain_of_claims_is_followed_for_eight_keys():
    keys = with_claims(dict(pairwise("abcdefghijkl")), live="a", away="bcdefghijkl")
    assert keys.of("a", 1) == list("bcdefghi")


def test_a_closed_swarm_ignores_claims():
    keys = with_claims({"n": "o"}, live="an", away="o", is_open=False)
    assert keys.one_per_site("aon", 1) == set("aon")


def test_a_site_that_has_restarted_twice_counts_once():
    keys = with_claims({"c": "b", "b": "a"}, live="c", away="ab")
    assert keys.one_per_site("abc", 1) == keys.one_per_site("ac", 1) == {"a"}
    assert keys.one_per_site("bc", 1) == {"b"}


@pytest.mark.parametrize("claims", [{"a": "a"}, {"a": "b", "b": "a"}])
def test_claims_in_a_circle_leave_one_update(claims):
    assert len(with_claims(claims, live="", away="ab").one_per_site(claims, 1)) == 1


def test_a_claim_ends_if_the_key_returns_but_excuses_a_lead_for_that_round():
    keys = with_claims({"n": "o"}, live="n", away="o")
    keys.set_members(set("no"), set())
    assert keys.one_per_site("no", 1) == set("no")
    assert keys.successors({"o"}, 1) == {"n"}
    keys.end_round()
    assert not keys.successors({"o"}, 1)


def test_a_claim_costs_only_in_the_rounds_in_which_it_is_announced():
    keys = with_claims({"n": "o"}, live="n", away="o")
    keys.read_claims({"n": Activity(2, Task.TRAINING, stances=(("o", Stance.REPLACED),))})
    assert [keys.one_per_site("no", round) for round in (1, 2, 3)] == [{"o"}, {"o"}, {"n", "o"}]
    assert not keys.successors({"o"}, 3)
    assert keys.claimants() == {"o": "n"}


def test_a_dead_site_stays_in_the_reports_unless_the_claim_to_its_key_has_grounds():
    keys = with_claims({"n": "o"}, live="n", away="o")
    keys.note_publishers({"n", "o"}, round=2)
    assert not keys.same_sites({"n"}, round=None)
    keys.note_publishers({"n", "o"}, round=1)
    assert keys.same_sites({"n"}, round=None) == {"o"}


def test_a_second_claim_to_a_key_stands_for_its_first_claimant():
    keys = with_claims({"b": "a", "c": "a"}, live="c", away="ab")
    assert keys.claimants() == {"a": "b", "b": "c"}


def test_two_newcomers_choose_different_keys():
    keys = with_claims({"m": "a", "n": "a"}, live="mn", away="ab")
    assert [keys.choose_repeated(new, set("ab")) for new in "mn"] == ["a", "b"]


@pytest.mark.parametrize(("live", "absent"), [("abn", ()), ("ab", ("o",))])
def test_a_claimed_key_is_absent_only_if_a_site_is_lacking(live, absent):
    attendance = Attendance(client_num=3)
    attendance.update(dict.fromkeys(live, 1), 1, dead={"o"}, left=frozenset(), revoked=frozenset())
    absentees = attendance.close_round(set(live), other_keys={"o"})
    assert (absentees.absent, absentees.expected) == (absent, 3)
