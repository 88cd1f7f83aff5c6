"""`report` of several runs: how they are grouped, and the numbers in its files."""

from __future__ import annotations

import csv
import math
from dataclasses import replace
from statistics import fmean

import pytest
from matplotlib.figure import Figure

from p2pfl_torrent import RoundFinished, fleetlog
from p2pfl_torrent.cli import main
from p2pfl_torrent.report.comparison import Spread, compare_runs
from p2pfl_torrent.report.comparison_page import comparison_plots
from p2pfl_torrent.report.comparison_tables import csv_files
from p2pfl_torrent.runlog import read_events
from tests.report.written_runs import ROUND, Written, write_demo, write_run


def a_run(path, seed, codec, **written):
    write_run(path, Written(peers=2, **written))
    settings = {"chunk.compression": codec, "backend": "netns"}
    fleetlog.write_fleet(path, replace(fleetlog.read_fleet(path), seed=seed, settings=settings))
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
    monkeypatch.setattr("tests.report.written_runs.peer_id", lambda k: f"12D3KooX{k:044d}")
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
