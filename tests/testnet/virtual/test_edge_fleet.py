"""The fleet ``edge`` runs as the README says, and its report agrees with the peers' logs."""

import re
import subprocess
import sys

import pytest

from p2pfl_torrent.core.user_events import RoundFinished
from p2pfl_torrent.fleetlog import RUNS_VARIABLE
from p2pfl_torrent.report.html_page import html_page
from p2pfl_torrent.report.load_run import load_run
from p2pfl_torrent.runlog import read_events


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
    assert f"Three peers were killed; seven reached accuracy {accuracy:.3f}; the link of " in page
    assert "peer-2, peer-5 and peer-8 were killed in round 3" in page
    assert "<td>bittorrent.timeout</td><td>600" in page
    assert not re.search("(?i)(raise|set) bittorrent.timeout|too late", page)
