"""The experiments in examples/experiment, with the commands of the manual."""

import csv
import shutil
from pathlib import Path

import pytest

from p2pfl_torrent.runlog.fleet_files import RUNS_VARIABLE
from testnet.arguments import parse
from testnet.entry import main
from testnet.sweeps.trials import plan_sweep
from tests.page_reader import ROOT, blocks, commands

SMALLER = ["--peers", "4", "--rounds", "2", "--seeds", "1", "--jobs", "1", "--plain"]


def sweeps_on(page):
    shown = (block for block in blocks((ROOT / page).read_text("utf-8")) if block.language == "sh")
    return [words[3:] for block in shown for words in commands(block) if "sweep" in words]


TUTORIAL = sweeps_on("docs/tutorials/an-experiment.md")


@pytest.fixture(autouse=True)
def _in_the_examples_folder(project):
    shutil.copytree(ROOT / "examples/experiment", project, dirs_exist_ok=True)


@pytest.mark.thorough
@pytest.mark.parametrize("words", [*TUTORIAL, *sweeps_on("docs/results/README.md")])
def test_a_sweep_of_the_manual_can_be_planned(words):
    _, trials = plan_sweep(parse([*words, "--seeds", "1"]))
    assert len(trials) > 1


def run_smaller_tutorial(topologies):
    words = [word.replace("ring,mesh,wheel", topologies) for word in TUTORIAL[0]]
    assert main([*words, *SMALLER]) == 0
    return Path("comparison/runs.csv").read_text()


@pytest.mark.slow
@pytest.mark.first_level
def test_the_tutorial_writes_its_page_with_a_graph_of_the_program():
    rows = list(csv.DictReader(run_smaller_tutorial("wheel").splitlines()))
    assert [row["variant"] for row in rows] == ["federated"] * 2 + ["server"] * 2
    # A wheel of four is a full graph, so all peers have the same average. A ring would not be.
    assert rows[1]["accuracy of the worst peer"] == rows[1]["accuracy of the best peer"]
    assert float(rows[1]["accuracy"]) > 0.3
    assert "To accuracy" in Path("comparison/report.html").read_text()


@pytest.mark.slow
def test_the_tutorial_gives_another_user_the_same_figures(monkeypatch, tmp_path):
    first = run_smaller_tutorial("ring,wheel")
    monkeypatch.setenv(RUNS_VARIABLE, str(tmp_path / "other runs"))
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "other home"))
    monkeypatch.chdir(shutil.copytree(ROOT / "examples/experiment", tmp_path / "papers/a copy"))
    assert run_smaller_tutorial("ring,wheel") == first
