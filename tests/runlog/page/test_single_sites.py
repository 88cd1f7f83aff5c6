"""Each single site's table and page agree with what the programs of all sites really did."""

import html
import re
import sys

import msgspec
import pytest

from p2pfl_torrent.runlog import read_events
from p2pfl_torrent.runlog.history.event_text import describe_event
from p2pfl_torrent.runlog.page.plots import create_plots
from p2pfl_torrent.runlog.page.run_page import html_page
from p2pfl_torrent.runlog.run_reader import load_run
from tests.runlog.page.run_plans import open_runner
from tests.runlog.page.watched_plans import KINDS, NAMES, Notes, WatchedPlan, draw_plan

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(900),
    pytest.mark.skipif(sys.platform != "linux", reason="virtual time needs Linux"),
]

TRUE_STATES = {
    "training": {"training"},
    "exchange": {"waiting", "exchanging"},
    "down": {"silent", "missing"},
    "joining": {"joining", "waiting", "downloading"},
    "done": {"serving", "finished"},
}
NEWS_SECONDS = 12  # in which a site announces what it does, and that arrives
FAULT_SECONDS = 60  # in which the others notice a kill
TIE_SECONDS = 0.2  # by which the sites of a ring begin a round apart
EAST_FIRST = {"north": 30, "south": 30, "east": 20, "harbour": 30}


@pytest.fixture(scope="module")
def runner():
    with open_runner("tests.runlog.page.watched_runs") as run:
        yield run


@pytest.fixture
def run(runner, tmp_path):
    def run(plan):
        runner(plan, tmp_path)
        notes = msgspec.json.decode((tmp_path / "notes.json").read_bytes(), type=Notes)
        assert notes.models.keys() == plan.trainings.keys(), "not all sites have finished"
        return notes

    return run


def printed(folder):
    """Return the sentences of a site's events."""
    name_of = load_run(folder).name_of
    return "\n".join(describe_event(each.event, name_of) or "" for each in read_events(folder))


def check_rows(plan, look):
    assert {row.name for row in look.table.rows} == plan.trainings.keys()
    for row in look.table.rows:
        doing, since = look.truth[row.name]
        delay = FAULT_SECONDS if doing in ("down", "done") else NEWS_SECONDS
        assert row.name == look.site or not row.scores
        if row.usual_seconds:
            assert row.usual_seconds == pytest.approx(plan.trainings[row.name], abs=2)
        if plan.fate != "killed":
            assert row.counted == row.rounds, look
        if (doing, row.state) == ("joining", "training") and look.table.time < row.since + 1:
            continue  # the sites begin round 1 some round trips apart
        if doing != "full" and look.table.time > since + delay:
            assert not row.is_awaited or doing in ("training", "down", "joining"), (row, look)
            may_be_unknown = plan.keys.get("federate.mode") == "neighbour"
            assert row.state in TRUE_STATES[doing] or (may_be_unknown and not row.state), (
                row,
                look,
            )


def check_long_wait(look):
    """Check that a wait of over a minute names its cause; return whether there is such a wait."""
    doing, since = look.truth[look.site]
    now = look.table.time
    has_news = any(now < changed + NEWS_SECONDS for _, changed in look.truth.values())
    if doing != "exchange" or now < since + 60 or has_news:
        return False
    causes = {name for name, (what, _) in look.truth.items() if what not in ("exchange", "done")}
    assert causes & {row.name for row in look.table.rows if row.is_awaited}, look
    return True


def check_time_left(plan, notes):
    looks = [look for look in notes.looks if 2 <= look.table.round <= plan.rounds - 4]
    assert looks
    for look in looks:
        left = notes.ended[look.site] - look.table.time
        assert look.table.seconds_left == pytest.approx(left, rel=1 / 3)


def check_page(plan, site, folder, *, has_waited):
    run = load_run(folder)
    page = html.unescape(html_page(run, []))
    assert f"Seen from {site}: {site} reached accuracy 0.{1 + NAMES.index(site)}00." in page
    assert f"rounds by {len(plan.trainings)} peers" in page
    assert all(f"<tr><td>{name}</td>" in page.split("</header>")[0] for name in plan.trainings)
    assert not re.search("link was slow|slowest measured uplink", page)
    for plot in create_plots(run):
        assert not re.search("all peers|Every peer|The peers|Topology", plot.title + plot.caption)
    held_up = set(re.findall(r"The run waited .*? for (\w+), which", page))
    assert held_up <= {plan.victim}
    if plan.fate in ("late", "killed", "full") and site != plan.victim:
        # Among neighbours, a distant site can finish before the fault holds it up.
        assert held_up or not (has_waited or run.has_common_model or plan.fate == "late")
    blamed = set(re.findall(r"of the waiting was for (\w+)\.", page))
    longest = max(plan.trainings.values())
    slowest = {name for name, seconds in plan.trainings.items() if seconds > longest - TIE_SECONDS}
    assert blamed <= {plan.victim, *slowest}
    if plan.fate == "slow" and site != plan.victim and run.has_common_model:
        assert blamed == {plan.victim}


@pytest.mark.parametrize("seed", range(20))
def test_table_and_page_of_each_site_are_true(run, tmp_path, seed):
    plan = draw_plan(seed)
    notes = run(plan)
    for look in notes.looks:
        check_rows(plan, look)
    waiting = {look.site for look in notes.looks if check_long_wait(look)}
    assert waiting or plan.fate not in ("killed", "full")
    if not plan.fate:
        check_time_left(plan, notes)
    for site in plan.trainings:
        check_page(plan, site, tmp_path / site, has_waited=site in waiting)


@pytest.mark.parametrize(
    "keys",
    [{}, {"federate.mode": "swarm", "chunk.compression": "progressive"}],
    ids=["auto", "swarm"],
)
def test_the_time_left_includes_an_exact_last_round(run, tmp_path, keys):
    plan = WatchedPlan(dict.fromkeys(NAMES[:3], 2), keys, values=2**18, rate=25_000)
    check_time_left(plan, run(plan))
    reports = load_run(tmp_path / "north").peers["north"].reports
    assert reports[7].seconds > 4 * reports[6].seconds


@pytest.mark.parametrize(
    "keys",
    [{}, KINDS["ring"], {**KINDS["secure"], "federate.secure_absent": 1}],
    ids=["auto", "ring", "secure"],
)
def test_go_on_leaves_out_a_full_site_until_it_has_room(run, tmp_path, keys):
    notes = run(WatchedPlan(EAST_FIRST, keys, "full", "east", voters=("north", "south"), rounds=12))
    assert re.search(r"for east \(its disk is full\). To go on now", printed(tmp_path / "north"))
    assert notes.counted["north"][5] == ["north", "south", "harbour"]
    assert notes.counted["north"][12] == list(EAST_FIRST)
    assert len(set(notes.models.values())) == 1


def test_one_of_three_waiting_sites_cannot_leave_out_a_full_one(run):
    notes = run(WatchedPlan(EAST_FIRST, {}, "full", "east", voters=("north",), rounds=4))
    assert list(notes.counted["north"].values()) == [list(EAST_FIRST)] * 4


def test_go_on_cannot_leave_out_a_full_site_that_a_secure_sum_needs(run, tmp_path):
    voters = "north", "south", "harbour"
    notes = run(WatchedPlan(EAST_FIRST, KINDS["secure"], "full", "east", voters=voters, rounds=4))
    lines = printed(tmp_path / "north")
    assert re.search(r"for east \(its disk is full\). Too few .* next --drop", lines)
    assert "go-on cannot leave out east, because an average needs 4 sites" in lines
    assert list(notes.counted["north"].values()) == [list(EAST_FIRST)] * 4


def test_with_secure_sums_a_site_names_the_one_that_still_trains(run, tmp_path):
    run(WatchedPlan({"north": 5, "south": 5, "east": 700}, KINDS["secure"], rounds=1))
    first, overdue = re.findall("round 1: waits .*", printed(tmp_path / "north"))
    assert "for east (still training)" in first
    assert "next --drop" in overdue
    assert "go-on" not in overdue


def test_a_sum_blames_no_site_that_is_in_it_and_supplies_the_shown_scores(run):
    notes = run(WatchedPlan({"north": 9, "south": 2, "east": 100}, shows="south", rounds=2))
    tables = [look.table for look in notes.looks if look.site == "north"]
    assert {row.name for table in tables for row in table.rows if row.is_awaited} == {"east"}
    assert [row.scores.get("accuracy") for row in tables[-1].rows] == [0.1, 0.2, None]
