"""For whom a peer waits, given what it knows of the members."""

from dataclasses import replace
from pathlib import Path

import pytest
from msgspec import structs

from p2pfl_torrent.core.exchange.exchange_events import RosterUpdated
from p2pfl_torrent.core.exchange.pace import Pace
from p2pfl_torrent.core.exchange.waiting import Goal, Patience, Reason
from p2pfl_torrent.core.membership.activity import (
    MAX_STANCES,
    STANCES,
    Activity,
    Stance,
    Task,
    read_activity,
)
from p2pfl_torrent.core.membership.statements import MAX_ADDR
from p2pfl_torrent.core.terms.genesis import RoundTerms

DAY = 86_400
TERMS = RoundTerms(10, 3, 2, 120.0, 3600.0, 600.0, 0.5, 0.8, 1, 1, 1000)
UNSET = Patience(edges=30, members=120, linger=10)
LOST = frozenset("c")
DEADLINE = {"exchange_timeout": 5.0}


def set_roster(pace, live, now=0, **gone):
    roster = RosterUpdated(dict.fromkeys(live, 1), **{"dead": frozenset(), **gone})
    pace.set_members(roster, roster.live, None, now)


def after_loss(usual=3600, patience=UNSET, is_open=True, **terms):
    """Return the pace of "a", which has lost "c" at the time 0."""
    pace = Pace("a", structs.replace(TERMS, **terms), is_open=is_open)
    pace.patience = patience
    set_roster(pace, "abc")
    pace.begin_round(2, 0, is_caught_up=False)
    pace.set_activity("a", Activity(2, Task.WAITING, 1, has_published=True), 0)
    pace.set_activity("c", Activity(2, Task.TRAINING, usual), 0)
    set_roster(pace, "ab", dead=LOST, away=LOST)
    return pace


def limit(pace, now=0):
    return max(
        (wait.until for wait in pace.waits(Goal.CLOSE, now) if wait.member == "c"), default=0
    )


@pytest.mark.parametrize(
    ("usual", "seconds"), [(1, 60), (59, 60), (60, 600), (3600, 10_800), (DAY, DAY)]
)
def test_the_patience_follows_the_trainings(usual, seconds):
    assert limit(after_loss(usual)) == seconds


@pytest.mark.parametrize(("usual_there", "seconds"), [(1, 60), (3600, 600)])
def test_a_peer_waits_longer_only_if_another_has_seen_that_rounds_are_long(usual_there, seconds):
    other = after_loss(usual_there).absences
    activity = Activity(
        2, Task.WAITING, stances=other.stances(0), waits_briefly=other.waits_briefly(0)
    )
    pace = after_loss(1)

    pace.set_activity("b", read_activity(activity.entries), 1)

    assert limit(pace, 1) == seconds


def test_the_manual_has_a_row_for_each_reason_with_the_key_that_limits_it():
    page = Path(__file__).parents[3] / "docs" / "reference" / "failures.md"
    table = page.read_text(encoding="utf-8").partition("| A site waits for |")[2].split("\n\n")[0]
    keys = [row.split("|")[3].strip(" `") for row in table.splitlines()[2:]]
    patience = Patience(edges=30, members=1, linger=2, is_members_set=True, away=3)
    pace = after_loss(patience=patience, join_timeout=4)
    with_deadline = after_loss(train_timeout=5, written=("train_timeout",))
    limits = {
        key: (with_deadline if reason is Reason.TRAINING else pace).longest_wait(reason)
        for key, reason in zip(keys, Reason, strict=True)
    }
    assert limits == {
        "federate.wait_timeout": 1,
        "bittorrent.linger": 2,
        "federate.absence_timeout": 3,
        "federate.join_timeout": 4,
        "federate.train_timeout": 5,
        "": DAY,
    }


def test_a_crowd_waits_only_if_the_key_is_set():
    assert limit(after_loss(client_num=21)) == 0
    assert limit(after_loss(patience=replace(UNSET, away=50), client_num=21)) == 50


@pytest.mark.parametrize("term", ["exchange_timeout", "train_timeout", "quorum"])
def test_with_a_deadline_nobody_waits_for_a_lost_member(term):
    assert limit(after_loss(patience=replace(UNSET, away=DAY), written=(term,))) == 0


def test_a_wait_timeout_that_is_set_limits_the_wait_of_too_few():
    patience = replace(UNSET, members=5, is_members_set=True, away=DAY)
    assert limit(after_loss(patience=patience, min_members=3)) == 5
    assert limit(after_loss(patience=patience)) == DAY


def test_revoking_a_lost_member_ends_the_wait():
    pace = after_loss()
    set_roster(pace, "ab", dead=LOST, revoked=LOST)
    assert not pace.reasons


def test_a_training_that_begins_within_the_patience_gets_its_own_day():
    pace = after_loss(patience=replace(UNSET, away=DAY))
    set_roster(pace, "abc", DAY - 1)
    assert pace.waits(Goal.CLOSE, DAY + 1) == [("c", Reason.TRAINING, 2 * DAY - 1)]


@pytest.mark.parametrize("is_open", [True, False])
def test_only_an_open_swarm_lets_a_member_take_the_place_of_another(is_open):
    pace = after_loss(is_open=is_open)
    pace.set_activity("b", Activity(2, Task.TRAINING, stances=(("c", Stance.REPLACED),)), 1)
    assert list(pace.absences.first_rounds()) == ["b" if is_open else "c"]


def newcomer_after_two_losses(published=frozenset()):
    """Return the pace of "n", which has chosen a place while "c" and "d" are away."""
    pace = Pace("n", TERMS)
    pace.patience = replace(UNSET, away=600)
    set_roster(pace, "abnz", away=frozenset("cd"))
    pace.begin_round(2, 0, is_caught_up=True)
    stances = ("c", Stance.AWAITED), ("d", Stance.AWAITED)
    pace.set_activity("a", Activity(2, Task.WAITING, stances=stances), 0)
    assert pace.absences.choose_predecessor(0, published, is_settled=False)
    return pace


@pytest.mark.parametrize("member", "cd")
def test_a_newcomer_replaces_the_member_whose_update_the_round_has(member):
    assert newcomer_after_two_losses({"a", member}).absences.predecessor == member


def test_a_newcomer_takes_the_other_place_if_its_predecessor_returns():
    pace = newcomer_after_two_losses()
    pace.absences.correct_predecessor(50)
    assert pace.absences.predecessor == "d"
    set_roster(pace, "abdnz", 100, away=LOST)
    pace.absences.correct_predecessor(100)
    assert pace.absences.predecessor == "c"


@pytest.mark.parametrize(("rival", "predecessor"), [("b", "c"), ("z", "d")])
def test_of_two_newcomers_the_lower_id_keeps_a_place(rival, predecessor):
    pace = newcomer_after_two_losses()
    pace.set_activity(rival, Activity(2, Task.TRAINING, stances=(("d", Stance.REPLACED),)), 1)
    pace.absences.correct_predecessor(1)
    assert pace.absences.predecessor == predecessor


def test_a_newcomer_does_not_replace_a_member_that_ran_beside_it():
    pace = newcomer_after_two_losses()
    set_roster(pace, "acdnz", 100, away=frozenset("b"))
    pace.absences.correct_predecessor(100)
    assert ("b", Stance.AWAITED) in pace.absences.stances(100)


@pytest.mark.parametrize(("joined_at", "predecessor"), [(5, None), (15, "c")])
def test_a_settled_newcomer_replaces_only_a_member_lost_before_it_joined(joined_at, predecessor):
    pace = Pace("n", TERMS)
    pace.patience = replace(UNSET, away=600)
    set_roster(pace, "abcn")
    pace.begin_round(2, 0, is_caught_up=True)
    set_roster(pace, "abn", 10, away=LOST)
    pace.absences.choose_predecessor(20, set(), is_settled=True, joined_at=joined_at)
    assert pace.absences.predecessor == predecessor


def test_a_peer_follows_an_earlier_version_that_has_gone_on():
    pace = after_loss()
    pace.set_activity("b", Activity(3, Task.TRAINING), 1)
    assert not pace.absences.follow_later_round(1)
    assert not pace.absences.follow_later_round(29)
    assert pace.absences.follow_later_round(30)
    assert limit(pace, 30) == 0


def test_a_peer_that_wakes_in_an_old_round_waits_for_news_before_it_follows():
    pace = after_loss()
    pace.set_activity("b", Activity(3, Task.TRAINING), 100)
    assert not pace.absences.follow_later_round(100)
    assert pace.absences.follow_later_round(110)


def test_stances_fit_into_a_record():
    stances = tuple((f"{k:08}", list(Stance)[k % 4]) for k in range(MAX_STANCES))
    activity = Activity(2, Task.WAITING, stances=stances)
    assert max(map(len, activity.entries)) <= MAX_ADDR
    assert read_activity([*activity.entries, "/ip4/127.0.0.1/tcp/1"]) == activity


def test_unknown_stances_are_ignored():
    entries = Activity(2, Task.WAITING).entry, f"{STANCES}xAB//w/w123456789/gCD"
    assert read_activity(entries).stances == (("CD", Stance.GIVEN_UP),)


@pytest.mark.parametrize("has_deadline", [False, True])
def test_a_full_disk_holds_up_the_end_only_without_a_deadline(has_deadline):
    pace = after_loss(**(DEADLINE if has_deadline else {}))
    behind = Activity(1, Task.TRAINING, 10)
    pace.set_activity("b", behind, 0)
    assert "b" in {wait.member for wait in pace.waits(Goal.LEAVE, 1)}
    pace.set_activity("b", replace(behind, is_disk_full=True), 0)
    assert ("b" in {wait.member for wait in pace.waits(Goal.LEAVE, 1)}) != has_deadline


@pytest.mark.parametrize(("usual", "seconds"), [(1, 600), (3600, 10_800)])
def test_a_first_training_holds_up_the_end_for_three_trainings_of_the_others(usual, seconds):
    pace = after_loss(usual, **DEADLINE)
    pace.set_activity("a", Activity(2, Task.WAITING, usual), 0)
    pace.set_activity("b", Activity(1, Task.TRAINING), 0)
    assert [(wait.member, wait.until) for wait in pace.waits(Goal.LEAVE, 1)] == [("b", seconds)]


def test_a_restarted_site_of_two_gives_up_after_ten_minutes_with_a_deadline():
    pace = Pace("a", structs.replace(TERMS, client_num=2, **DEADLINE), is_open=True)
    pace.patience = UNSET
    set_roster(pace, "a")
    pace.begin_round(2, 50, is_caught_up=False)
    assert (pace.gives_up_at(1), pace.gives_up_at(1000)) == (650, 3050)
