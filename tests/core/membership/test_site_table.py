"""The table of all sites follows from a peer's facts."""

from dataclasses import replace

from p2pfl_torrent.core.membership.activity import Activity, Task, read_activity
from p2pfl_torrent.core.membership.site_table import SiteFacts, site_rows, work_left

FACTS = SiteFacts(
    local="a",
    names=dict.fromkeys("abcd", ""),
    states={"a": "exchanging"},
    round=4,
    live=dict.fromkeys("abc", 1),
    partners={"b", "c"},
    published={"a", "b"},
    is_waiting=True,
)


def states(**changes):
    """Return the rows' states, with a star for each awaited site."""
    rows = site_rows(replace(FACTS, **changes), (), 0.0)
    return [row.state + "*" * row.is_awaited for row in rows]


def test_without_activities_the_manifests_give_the_states():
    assert states() == ["waiting", "waiting", "training*", "missing"]
    assert states(published=set("abc"))[:3] == ["exchanging"] * 3


def test_a_lost_key_that_a_newcomer_claims_keeps_a_row_that_names_the_newcomer():
    changes = {"states": {"a": "exchanging", "d": "silent"}, "claimants": {"d": "c"}}
    *_, row = site_rows(replace(FACTS, **changes), (), 0.0)
    assert (row.peer, row.state, row.replaced_by) == ("d", "replaced", "c")
    assert states(blocking={"d"}, **changes)[-1] == "silent*"


def test_a_manifest_overrules_an_older_activity():
    assert states(activities={"b": Activity(4, Task.TRAINING)})[1] == "waiting"


def test_with_overlap_a_site_that_has_published_trains_on_and_is_not_awaited():
    activities = {"b": Activity(4, Task.TRAINING, has_published=True)}
    assert states(may_run_ahead=True, activities=activities)[1] == "training"
    assert states(may_run_ahead=True)[1] == ""


def test_a_site_that_is_not_drawn_is_not_awaited():
    assert states(live={"a": 1, "b": 1, "c": 5}, partners={"b"})[2] == "excused"


def test_a_neighbour_is_not_blamed_for_the_site_that_it_waits_for():
    activities = {
        "b": Activity(3, Task.WAITING, has_published=True),
        "c": Activity(3, Task.TRAINING),
    }
    found = states(partners={"b"}, published={"a"}, activities=activities)
    assert found[1:3] == ["waiting", "training*"]
    assert states(partners={"b"})[2] == ""


def test_a_state_has_a_time_only_if_the_peer_saw_it_begin():
    rows = site_rows(FACTS, (), 10.0)
    assert [row.since for row in rows] == [10.0, None, None, None]
    failed = replace(FACTS, states={"a": "exchanging", "b": "failed"})
    rows = site_rows(failed, site_rows(failed, rows, 20.0), 30.0)
    assert [row.since for row in rows] == [10.0, 20.0, None, None]


def test_a_long_wait_changes_the_work_left_by_one_round_at_most():
    assert work_left([], 5, 0, 0) is None
    assert work_left([10, 5000, 10], 5, elapsed=4, exact_seconds=30) == 76
    assert work_left([10, 5000, 10], 5, elapsed=900, exact_seconds=30) == 70


def test_a_full_disk_is_a_flag_which_older_sites_ignore():
    activity = Activity(4, Task.WAITING, 20, has_published=True, is_disk_full=True)
    assert activity.entry == "/result/activity/4/waiting/20/pf"
    assert read_activity(activity.entries) == activity
