"""`report` of several runs: how they are grouped, and the numbers in its files."""

import csv
import math
from dataclasses import replace
from statistics import fmean

import pytest
from matplotlib.figure import Figure

from p2pfl_torrent import RoundFinished
from p2pfl_torrent.cli import main
from p2pfl_torrent.runlog import RunLogWriter, fleet_files, read_events
from p2pfl_torrent.runlog.comparison.comparison_page import comparison_plots
from p2pfl_torrent.runlog.comparison.tables import (
    completeness_table,
    csv_files,
    paired_table,
)
from p2pfl_torrent.runlog.comparison.variants import Spread, compare_runs
from p2pfl_torrent.runlog.history.findings import Findings
from p2pfl_torrent.runlog.history.slow_links import SlowLink, advised_deadline
from p2pfl_torrent.runlog.run_reader import load_run
from tests.runlog.page import written_runs
from tests.runlog.page.written_runs import ROUND, Written, write_demo, write_run


def a_run(path, seed, codec, **written):
    write_run(path, Written(peers=2, **written))
    settings = {"chunk.compression": codec, "backend": "netns"}
    fleet_files.write_fleet(
        path, replace(fleet_files.read_fleet(path), seed=seed, settings=settings)
    )
    return path


def rows_of(data):
    return list(csv.DictReader(data.decode("utf-8-sig").splitlines()))


@pytest.mark.thorough
def test_seeds_are_grouped_and_the_csv_equals_the_logs(tmp_path, capsys):
    runs = [a_run(tmp_path / f"{c}{seed}", seed, c) for seed in (1, 2) for c in ("none", "int8")]
    out = tmp_path / "out"
    assert main(["report", *map(str, runs), "--out", str(out)]) == 0
    assert "4 runs of 2 variants." in capsys.readouterr().out
    events = [each.event for log in runs[0].glob("peers/*/run") for each in read_events(log)]
    reports = [event.report for event in events if isinstance(event, RoundFinished)]
    last = rows_of((out / "runs.csv").read_bytes())[2]
    assert (last["variant"], last["run"], last["round"]) == ("chunk.compression=none", "none1", "3")
    accuracy = fmean(each.accuracy_after for each in reports if each.round == 3)
    assert float(last["accuracy"]) == pytest.approx(accuracy)
    assert int(last["bytes"]) == sum(each.bytes_payload + each.bytes_duplicate for each in reports)
    assert 2 * ROUND < float(last["seconds"]) < 3 * ROUND
    assert {row["runs"] for row in rows_of((out / "spread.csv").read_bytes())} == {"2"}
    for across in ("round", "time", "bytes"):
        assert b"chunk.compression=int8" in (out / f"accuracy-by-{across}.svg").read_bytes()


def test_runs_of_one_seed_with_other_keys_are_noted(tmp_path, monkeypatch):
    same = [a_run(tmp_path / codec, 1, codec) for codec in ("none", "int8")]
    monkeypatch.setattr("tests.runlog.page.written_runs.peer_id", lambda k: f"12D3KooX{k:044d}")
    assert not compare_runs([*same, a_run(tmp_path / "two", 2, "none")]).notes
    [note] = compare_runs([*same, a_run(tmp_path / "old", 1, "topk")]).notes
    assert note.startswith("Runs with the same seed (1) had other graphs")


def test_unfinished_and_missing_runs_are_in_no_mean(tmp_path):
    whole, cut = (
        a_run(tmp_path / "a", 1, "none"),
        a_run(tmp_path / "b", 2, "none", killed={1: 2, 2: 2}),
    )
    found = compare_runs([whole, cut, tmp_path / "c"])
    assert [each.label for each in found.variants] == ["a", "b (unfinished)"]
    assert found.notes == ["c is left out: it has not finished a round."]


def test_a_variant_has_the_name_of_its_run_or_sweep_and_short_paths(tmp_path):
    runs = [a_run(tmp_path / name, 1, f"/home/me/{name}", rounds=1) for name in "abc"]
    found = compare_runs(runs, dict.fromkeys(runs[:2], "s")).variants
    labels = ["s, chunk.compression=a", "s, chunk.compression=b", "c"]
    assert [each.label for each in found] == labels
    assert found[2].differences == "chunk.compression=c"


def test_a_variant_keeps_its_colour_in_a_plot_that_lacks_another(tmp_path):
    runs = [a_run(tmp_path / "a", 1, "none", scored=False), a_run(tmp_path / "b", 1, "int8")]
    plots = {plot.name: plot for plot in comparison_plots(compare_runs(runs))}
    lines = []
    for name in ("accuracy-by-round", "bytes-by-round"):
        plots[name].draw(figure := Figure())
        lines.append([line.get_color() for line in figure.axes[0].lines])
    assert lines[0] == lines[1][1:]


def test_the_share_that_arrived_is_that_of_the_runs_own_page(tmp_path):
    write_run(tmp_path, Written(partial=frozenset({(1, 2)}), cut_off=frozenset({(2, 3)})))
    [[_, share]] = completeness_table(compare_runs([tmp_path])).rows
    assert share.replace(" ", "") in Findings(load_run(tmp_path)).headline


def test_an_outlier_does_not_decide_the_advised_deadline(tmp_path):
    run = load_run(write_run(tmp_path, Written()))
    peer = run.peers["peer-1"]

    def advice(*shares):
        for round, share in enumerate(shares, 1):
            peer.reports[round] = replace(
                peer.reports[round], completeness=share, bytes_payload=10**7
            )
        return advised_deadline(run, [SlowLink(peer, cut_rounds=[1, 2, 3])])

    assert advice(0.5, 0.01, 0.5) == advice(0.5, 0.5, 0.5) < advice(0.01, 0.01, 0.5)


def test_the_advised_deadline_allows_for_a_late_start_but_not_for_a_wrong_clock(tmp_path):
    run = load_run(write_run(tmp_path, Written()))
    peer = run.peers["peer-1"]
    links = [SlowLink(peer, cut_rounds=[1])]
    usual = advised_deadline(run, links)
    first = peer.rounds[1]
    peer.rounds[1] = replace(
        first,
        training_started=first.training_started + 100,
        exchange_started=first.exchange_started + 100,
    )
    assert usual < 100 < advised_deadline(run, links) < 200
    peer.first_event += 100
    assert advised_deadline(run, links) < 2 * usual


def test_each_varied_name_has_a_column_and_a_property_of_the_lines(tmp_path, monkeypatch):
    monkeypatch.setenv(fleet_files.RUNS_VARIABLE, str(tmp_path))
    varied = {
        f"{graph}{rate}": {"topology": graph, "task.lr": rate}
        for graph in ("ring", "star")
        for rate in ("0.1", "2")
    }
    fleet_files.write_varied("s", varied)
    runs = [a_run(tmp_path / name, 1, name, rounds=1) for name in varied]
    comparison = compare_runs(runs, dict.fromkeys(runs, "s"))
    for data in csv_files(comparison).values():
        assert rows_of(data)[-1].items() >= varied["star2"].items()
    comparison_plots(comparison)[0].draw(figure := Figure())
    [axes] = figure.axes
    assert [line.get_linestyle() for line in axes.lines] == ["-", "--", "-", "--"]
    colours = [line.get_color() for line in axes.lines]
    assert colours[0] == colours[1] != colours[2] == colours[3]
    labels = [text.get_text() for text in axes.get_legend().texts]
    assert labels == ["topology ring", "topology star", "lr 0.1", "lr 2"]


def test_a_baseline_that_sends_nothing_is_a_horizontal_line_by_bytes(tmp_path):
    runs = [a_run(tmp_path / name, 1, "none") for name in ("federated", "pooled")]
    for run in runs:
        fleet_files.write_fleet(run, replace(fleet_files.read_fleet(run), training=run.name))
    comparison = compare_runs(runs)
    plots = {plot.name: plot for plot in comparison_plots(comparison)}
    plots["accuracy-by-bytes"].draw(figure := Figure())
    final = comparison.variants[1].at_end("accuracy").mean
    assert list(figure.axes[0].lines[1].get_ydata()) == [final, final]


def test_the_spread_of_values():
    assert Spread.of([1.0, 2.0, 3.0]) == Spread(3, 2.0, 1.0, 1.0, 3.0)
    assert Spread.of([1.0]).deviation is None
    assert math.isnan(Spread.of([1.0, math.inf]).mean)


@pytest.mark.parametrize("name", ["=1+1", "@a", "-a", "1e-3", "007", "mar-1", "TRUE"])
def test_names_stay_text_in_a_spreadsheet(tmp_path, name):
    runs = [write_demo(tmp_path / each, Written(peers=2, rounds=1)) for each in (name, "Zürich")]
    rows = rows_of(csv_files(compare_runs(runs))["runs.csv"])
    assert (
        [row["variant"] for row in rows] == [row["run"] for row in rows] == [f"'{name}", "Zürich"]
    )


def scored_runs(folder, monkeypatch, accuracies):
    """Write a run for each codec and seed, with its accuracy in all rounds."""
    usual = written_runs._report
    runs = []
    for (codec, seed), value in accuracies.items():

        def report(*arguments, value=value):
            return replace(usual(*arguments), accuracy_after=value)

        monkeypatch.setattr(written_runs, "_report", report)
        runs.append(a_run(folder / f"{codec}{seed}", seed, codec, rounds=1))
    return runs


def test_differences_are_paired_by_seed(tmp_path, monkeypatch):
    accuracies = {("none", 1): 0.5, ("none", 2): 0.7, ("none", 3): 0.9, ("none", 4): 0.1}
    accuracies |= {("int8", 3): 0.88, ("int8", 2): 0.67, ("int8", 1): 0.46}
    comparison = compare_runs(scored_runs(tmp_path, monkeypatch, accuracies))
    [row] = paired_table(comparison).rows
    assert row[:4] == [
        "chunk.compression=int8",
        "chunk.compression=none",
        "3",
        "-0.030 ± 0.010 (3)",
    ]
    rows = rows_of(csv_files(comparison)["differences.csv"])
    [accuracy] = [row for row in rows if row["value"] == "accuracy"]
    assert float(accuracy["mean"]) == pytest.approx(-0.03)


def test_a_curve_ends_with_its_last_round_and_the_result_is_the_final_model(tmp_path, monkeypatch):
    [run] = scored_runs(tmp_path, monkeypatch, {("none", 1): 0.5})
    last = load_run(run).peers["peer-2"].last_report
    with RunLogWriter(run / "peers/peer-2/run") as log:
        log.write(RoundFinished(replace(last, model_hash="ef" * 32, accuracy_after=0.7)))
    files = csv_files(compare_runs([run]))
    assert [rows_of(files[name])[0]["accuracy"] for name in ("runs.csv", "final.csv")] == [
        "0.5",
        "0.6",
    ]
