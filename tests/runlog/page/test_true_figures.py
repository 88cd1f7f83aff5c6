"""A score has its own round and time, and a figure over several sites names its statistic."""

import csv
from dataclasses import replace

import pytest

from p2pfl_torrent.core.round_report import TAKEN
from p2pfl_torrent.core.user_events import Joined, RoundFinished, RoundStarted
from p2pfl_torrent.runlog import RunLogWriter, fleet_files
from p2pfl_torrent.runlog.comparison.tables import csv_files, result_table
from p2pfl_torrent.runlog.comparison.variants import compare_runs
from p2pfl_torrent.runlog.history.findings import Findings
from p2pfl_torrent.runlog.page.run_page import html_page
from p2pfl_torrent.runlog.run_reader import load_run
from p2pfl_torrent.runlog.view.header import header
from p2pfl_torrent.runlog.view.terminal_tables import rounds_table
from tests.runlog.page.test_comparison import a_run
from tests.runlog.page.written_runs import Written, write_run
from tests.runlog.view.swarms import IDS, drawn, owners, report, run_of

BEGAN = 100.0


def merged(round, **values):
    """A report whose model has the accuracy 0.1 times its round."""
    usual = {"accuracy_before": 0.05, "accuracy_after": round / 10}
    usual["owners"] = owners("complete", "complete", "complete", round=round)
    return report(round, f"0{round}", **usual | values)


def downloaded(round, model_of):
    """The report of a site that has missed a round, and has taken the model of a later one."""
    values = {"closed_by": TAKEN, "late": True, "attested": True, "accuracy_before": 0.95}
    return replace(merged(model_of), round=round, owners=(), **values)


def write_sites(folder, *sites):
    """Write a log for each site, given as its reports by the second at which it logged them."""
    for number, reports in enumerate(sites):
        with RunLogWriter(folder / f"s{number}") as log:
            log.write(Joined("f" * 64, IDS[number], 1, 3), BEGAN)
            log.write(RoundStarted(1, "", 3), BEGAN)
            for second, each in reports.items():
                log.write(RoundFinished(each), BEGAN + second)
    return folder


def column(folder, file, name):
    text = csv_files(compare_runs([folder]))[file].decode()
    return [float(row[name]) for row in csv.DictReader(text.splitlines())]


def test_the_final_score_has_the_time_at_which_the_median_site_had_that_model(tmp_path):
    own = merged(1, model_hash="ee" * 32, accuracy_after=0.05)
    write_sites(tmp_path, {10: merged(1)}, {10: own, 30: merged(1)}, {10: own, 50: merged(1)})
    assert column(tmp_path, "runs.csv", "seconds") == [10]
    assert column(tmp_path, "final.csv", "accuracy") == pytest.approx([0.1])
    assert column(tmp_path, "final.csv", "seconds") == [30]
    assert "<td>final</td><td></td><td>20.0</td>" in html_page(load_run(tmp_path), [])
    assert "median" in result_table(compare_runs([tmp_path])).caption


def test_a_downloaded_model_counts_in_its_own_round_with_its_score_and_its_time(tmp_path):
    fast = {10 * round: merged(round) for round in (1, 2, 3)}
    write_sites(tmp_path, fast, {40: downloaded(1, model_of=3)})
    assert column(tmp_path, "runs.csv", "accuracy") == pytest.approx([0.1, 0.2, 0.3])
    assert column(tmp_path, "runs.csv", "seconds") == [10, 20, 35]
    assert load_run(tmp_path).means("accuracy", "before") == {1: 0.05, 2: 0.05, 3: 0.05}


def test_the_log_of_a_late_site_alone_has_the_round_of_the_model_that_it_took(tmp_path):
    write_sites(tmp_path, {10: merged(1), 40: downloaded(2, model_of=4)})
    assert load_run(tmp_path).means("accuracy", "after") == {1: 0.1, 4: 0.4}
    assert "0.400 after round 4" in Findings(load_run(tmp_path)).main[0]
    assert column(tmp_path, "final.csv", "accuracy") == [0.4]
    assert column(tmp_path, "final.csv", "seconds") == [40]


def test_the_headline_counts_every_round_in_which_the_deadline_passed(tmp_path):
    # The updates of the later rounds were announced too late for a link to be the cause.
    hurried = frozenset({(2, 3), (3, 3)})
    written = Written(peers=5, partial=hurried | {(1, 4)}, hurried=hurried)
    run = load_run(write_run(tmp_path, written))
    assert Findings(run).opening.endswith(
        "; the deadline passed in three rounds, and the link of peer-4 (iot_device) missed it in "
        "at least one."
    )
    assert html_page(run, []).count("<td>complete x1, deadline x4</td>") == 3


def test_the_time_to_merge_is_the_median_and_the_slowest_site_is_named():
    run = run_of([merged(1, seconds=seconds) for seconds in (4.0, 26.0, 8.0)])
    heads, row, caption = drawn(rounds_table(run), 80)
    assert heads.split()[:4] == ["round", "to", "merge", "slowest"]
    assert row.split()[:6] == ["1", "8.0", "s", "26.0", "s", "(peer-2)"]
    assert "median" in caption
    assert "<td>8.0 s</td><td>26.0 s (peer-2)</td>" in html_page(run, [])


def test_a_site_that_has_passed_a_round_has_no_time_to_merge_in_it():
    passed = merged(1, seconds=20.0, is_skipped=True)
    run = run_of([merged(1, seconds=4.0), merged(1, seconds=8.0), passed])
    assert "<td>6.0 s</td><td>8.0 s (peer-2)</td>" in html_page(run, [])


def first_line(run):
    return drawn(header(run, 120)[0], 120)[0]


def test_the_header_ends_with_the_score_of_the_final_model():
    own = merged(1, model_hash="ee" * 32, accuracy_after=0.7)
    run = run_of([merged(1), own, merged(1)])
    assert first_line(run).endswith("mean accuracy 0.300")
    run.handle_event("peer-2", RoundFinished(merged(1)))
    assert first_line(run).endswith("  accuracy 0.100")


def test_the_header_has_the_round_and_the_score_of_most_sites():
    run = run_of([merged(1)] * 3, *([merged(round)] * 2 for round in (2, 3)))
    for label, round in zip(run.peers, (4, 4, 2), strict=True):
        run.handle_event(label, RoundStarted(round, "", 3))
    assert "round 4 of 8 (1 behind)" in first_line(run)
    assert first_line(run).endswith("accuracy 0.300")


@pytest.mark.parametrize(
    ("typed", "labels"),
    [
        (("ring", "mesh"), ["topology=ring", "topology=mesh"]),
        (("ring", "ring"), ["chunk.compression=a", "chunk.compression=b"]),
    ],
    ids=["typed", "not enough"],
)
def test_a_variant_has_the_names_that_the_user_has_typed(tmp_path, monkeypatch, typed, labels):
    monkeypatch.setenv(fleet_files.RUNS_VARIABLE, str(tmp_path))
    varied = {
        name: {"topology": value, "lr": "0.1"} for name, value in zip("ab", typed, strict=True)
    }
    fleet_files.write_varied("s", varied)
    runs = [a_run(tmp_path / name, 1, name, rounds=1) for name in varied]
    variants = compare_runs(runs, dict.fromkeys(runs, "s")).variants
    assert [each.label for each in variants] == labels
    assert variants[0].differences == "chunk.compression=a"
