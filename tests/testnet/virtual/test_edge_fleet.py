"""The fleet ``edge`` runs as the README says, and its report agrees with the peers' logs."""

import os
import re
import subprocess
import sys
from collections import defaultdict
from statistics import fmean

import pytest

from p2pfl_torrent.core.user_events import ChunkReceived, RoundClosed, RoundFinished
from p2pfl_torrent.runlog import read_events
from p2pfl_torrent.runlog.fleet_files import RUNS_VARIABLE
from p2pfl_torrent.runlog.page.run_page import html_page
from p2pfl_torrent.runlog.run_reader import load_run


@pytest.mark.slow
def test_seven_of_ten_devices_learn_and_the_page_says_so(tmp_path, monkeypatch):
    monkeypatch.setenv(RUNS_VARIABLE, str(tmp_path))
    subprocess.run([sys.executable, "-m", "testnet", "up", "edge", "--plain"], check=True)
    finals = [
        logged.event.report
        for folder in tmp_path.glob("edge/peers/*/run")
        for logged in read_events(folder)
        if isinstance(logged.event, RoundFinished) and logged.event.report.round == 5
    ]
    assert [report.importance_method for report in finals] == ["snip"] * 7
    [accuracy] = {report.accuracy_after for report in finals}
    assert accuracy > 0.9
    page = html_page(load_run(tmp_path / "edge"), [])
    assert (
        f"Seven peers reached accuracy {accuracy:.3f}, with three killed on purpose; the link"
        in page
    )
    assert "peer-2, peer-5 and peer-8 were killed in round 3" in page
    assert "<td>bittorrent.timeout</td><td>600" in page
    assert not re.search("(?i)(raise|set) the deadline|too late", page)


def run_edge(runs, deadline):
    """Run the fleet with a deadline in seconds; return its directory, and what it has printed."""
    command = ["testnet", "up", "edge", "--set", f"deadline={deadline}s", "--plain"]
    variables = os.environ | {RUNS_VARIABLE: str(runs)}
    printed = subprocess.check_output([sys.executable, "-m", *command], env=variables, text=True)
    return runs / "edge", printed


def arrived_ranks(folder):
    """Yield the ranks that had arrived of each update when its round closed."""
    ranks = defaultdict(lambda: defaultdict(set))
    for event in (logged.event for logged in read_events(folder)):
        if isinstance(event, ChunkReceived):
            ranks[event.round][event.owner].add(event.rank)
        elif isinstance(event, RoundClosed):
            yield from ranks.pop(event.round, {}).values()


@pytest.mark.slow
def test_with_a_short_deadline_the_page_says_which_chunks_arrived(tmp_path):
    folder, _ = run_edge(tmp_path, 15)  # with less, no chunk of the sensor may arrive at all
    page = html_page(load_run(folder), [])
    updates = [each for run in folder.glob("peers/*/run") for each in arrived_ranks(run)]
    chunks = max(map(len, updates))
    cut = [each for each in updates if len(each) < chunks]
    halves = range(chunks // 2, chunks), range(chunks // 2)
    true = [100 * fmean(rank in each for each in cut for rank in half) for half in halves]
    shown = re.search(r"(\d+)% of the more important half .*? and (\d+)% of", page).groups()
    assert list(map(int, shown)) == pytest.approx(true, abs=3)


@pytest.mark.slow
def test_the_readmes_deadline_is_too_short_for_the_sensor_and_the_advised_one_is_not(tmp_path):
    folder, _ = run_edge(tmp_path / "short", 10)
    page = html_page(load_run(folder), [])
    assert "Seven peers reached accuracy 0.9" in page
    assert "The average was partial in every round" in page
    [deadline] = set(re.findall(r"Set the deadline to (\d+) s", page))
    _, printed = run_edge(tmp_path / "advised", deadline)
    assert re.search(r"iot_device +peer-9 +5 of 5 rounds +0\.9", printed), printed
