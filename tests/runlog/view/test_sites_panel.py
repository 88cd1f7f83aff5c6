"""The view of one site's log shows all sites."""

import io
import time

import pytest
from rich.console import Console

from p2pfl_torrent.runlog.history.live_run import LiveRun
from p2pfl_torrent.runlog.view.frame import live_frame
from p2pfl_torrent.statistics import Left, RoundStarted, SiteRow, SitesChanged, SiteTable

NOW = time.mktime((2026, 3, 2, 18, 20, 50, 0, 0, -1))
WARD = (
    SiteRow("n", "north", "waiting", NOW - 25, False, 20, 3, 3, {"accuracy": 0.822}),
    SiteRow("s", "south", "failed", NOW - 40, True, 20, 3, 3, {"accuracy": 0.77}),
    SiteRow("e", "east", "training", NOW - 45, True, 101, 2, 3),
    SiteRow("h", "harbour", "missing"),
)


def view(rows, *events, width=80, height=24):
    swarm = LiveRun("run-north", "", 12, ["north"])
    table = SiteTable("ward", "n", NOW, 4, 900.0, tuple(rows))
    for event in (SitesChanged(table), RoundStarted(4, "ab", 3), *events):
        swarm.handle_event("north", event)
    console = Console(width=width, file=io.StringIO())
    console.print(live_frame(swarm, width, height))
    return [line.rstrip() for line in console.file.getvalue().splitlines()]


def test_it_begins_with_the_awaited_site_and_the_table():
    assert view(WARD)[:8] == [
        "ward, seen from north   round 4 of 12   15 min of work left",
        "Waiting for south, which ended with an error at 18:20.",
        "",
        "site     state        for      trains up to  counted  accuracy",
        "north    waiting      25 s     20 s          3 of 3   0.822",
        "south    FAILED       40 s     20 s          3 of 3   0.770",
        "east     training     45 s     101 s         2 of 3",
        "harbour  missing",
    ]


def test_among_a_hundred_the_awaited_sites_come_first_and_the_rest_are_counted():
    crowd = [SiteRow(f"p{number}", state="waiting") for number in range(96)]
    lines = view([WARD[0], *crowd, *WARD[1:]])
    assert [line.split()[0] for line in lines[4:7]] == ["south", "east", "north"]
    assert lines[12] == "92 more: 91 waiting, 1 missing"


def test_it_says_that_its_own_site_has_stopped():
    lines = view(WARD, Left("stopped before the end"))
    assert "work left" not in lines[0]
    assert lines[1].startswith("north has stopped. This is what it knew at 18:20")
    assert lines[4].split()[:2] == ["north", "STOPPED"]


@pytest.mark.parametrize(("width", "height"), [(10, 3), (30, 9), (80, 24), (200, 50)])
def test_scores_of_another_site_cannot_break_the_view(width, height):
    scores = {f"\x1b[2J{number}" * 30: 1e300 for number in range(50)}
    lines = view([*WARD, SiteRow("x", scores=scores)], width=width, height=height)
    assert len(lines) < height
    assert all(len(line) <= width and line.isprintable() for line in lines)
