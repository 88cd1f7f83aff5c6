"""Terminal, page and comparison agree on what has arrived, and on the mean score."""

from dataclasses import replace

import pytest

from p2pfl_torrent.core.round_report import TAKEN
from p2pfl_torrent.runlog.comparison.targets import parse_target
from p2pfl_torrent.runlog.comparison.variants import compare_runs
from p2pfl_torrent.runlog.history.findings import Findings
from p2pfl_torrent.runlog.page.plots import create_plots
from p2pfl_torrent.runlog.page.run_page import html_page
from p2pfl_torrent.runlog.run_reader import load_run
from p2pfl_torrent.runlog.view.terminal_tables import rounds_table
from tests.runlog.page import written_runs
from tests.runlog.page.written_runs import Written, write_run
from tests.runlog.view.swarms import drawn, owners, report, run_of


@pytest.mark.parametrize("mode", ["neighbour", "reduce"])
def test_an_update_that_was_never_announced_has_not_arrived(mode, tmp_path, monkeypatch):
    usual = written_runs._report
    monkeypatch.setattr(written_runs, "_report", lambda *a: replace(usual(*a), completeness=1.0))
    directory = write_run(tmp_path, Written(rounds=1, absent=frozenset({(1, 4)}), mode=mode))
    run = load_run(directory)
    # Three of the four peers lacked one of three updates.
    assert "75.0% of the others' updates arrived" in Findings(run).headline
    assert " 75% " in drawn(rounds_table(run), 120)[1]
    assert ">75%" in html_page(run, [])
    assert compare_runs([directory]).runs[0].rounds[1]["completeness"] == pytest.approx(0.75)
    [plot] = [plot for plot in create_plots(run) if "arrived in time" in plot.title]
    assert "a merge lacked an update" in plot.caption


def test_only_a_peer_that_has_merged_counts_for_what_arrived():
    alone = report(1, owners=owners("complete", "missing", "missing"), completeness=0.0)
    whole = report(1, owners=owners("complete", "complete", "complete"))
    taken = report(1, closed_by=TAKEN, late=True, completeness=0.0)
    assert run_of([alone, whole, taken]).round(1).merges.arrived == [0.0, 1.0]


def test_a_peer_that_skips_rounds_counts_in_the_mean_but_one_that_is_gone_does_not(
    tmp_path, monkeypatch
):
    usual = written_runs._report

    def scored(run, round, number, *others):
        found = replace(usual(run, round, number, *others), accuracy_after=0.9)
        return replace(found, accuracy_after=0.1, next_round=3) if number == 4 else found

    monkeypatch.setattr(written_runs, "_report", scored)
    directory = write_run(tmp_path, Written(killed={4: 2}, mode="neighbour"))
    comparison = compare_runs([directory])
    [curve] = comparison.runs
    assert [each["accuracy"] for each in curve.rounds.values()] == pytest.approx([0.7, 0.7, 0.9])
    assert parse_target("accuracy=0.8", comparison).costs(curve)["round"] == 3
    assert "-> 0.700" in drawn(rounds_table(load_run(directory)), 120)[2]


@pytest.mark.parametrize(
    ("mode", "means"),
    [("neighbour", {1: 0.5, 2: 0.5, 3: 0.5}), ("swarm", {1: 0.5, 2: 0.9, 3: 0.9})],
)
def test_a_slow_peer_counts_with_its_latest_score_only_if_it_has_a_model_of_its_own(mode, means):
    unscored = dict.fromkeys(("accuracy_before", "accuracy_after", "loss_before", "loss_after"))
    fast = [report(round, accuracy_after=0.9) for round in (1, 2, 3)]
    late = report(2, closed_by=TAKEN, next_round=5, **unscored)
    run = run_of(
        [fast[0], report(1, accuracy_after=0.1)],
        [fast[1], late],
        [fast[2]],
        [report(4, **unscored)],
        mode=mode,
    )
    assert run.means("accuracy", "after") == means
