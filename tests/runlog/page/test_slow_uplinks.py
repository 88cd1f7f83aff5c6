"""The summary names the reason for lossy rounds, and what was not emulated."""

from dataclasses import replace

from p2pfl_torrent import ChoiceMade, LinksObserved
from p2pfl_torrent.runlog import RunLogWriter
from p2pfl_torrent.runlog.history.findings import Findings
from p2pfl_torrent.runlog.run_reader import load_run
from testnet.runs.run_directory import RunDir
from tests.runlog.page.written_runs import BEGAN, Written, write_demo


def run_with(folder, megabits):
    write_demo(folder, Written(peers=3, rounds=2))
    for number, rate in enumerate(megabits, 1):
        with RunLogWriter(folder / f"peer-{number}", clock=lambda: BEGAN) as log:
            log.write(LinksObserved(1, 0, 0, 0), BEGAN)
            log.write(LinksObserved(2, int(rate * 1e6 / 8), 0, 0), BEGAN)
            log.write(ChoiceMade(1, "averages", "layers", "exact values take 9 s", "rule"), BEGAN)
            log.write(ChoiceMade(2, "averages", "exact values", "it is the last", "rule"), BEGAN)
    return load_run(folder)


def test_the_summary_says_why_rounds_were_lossy(tmp_path):
    run = run_with(tmp_path, [20, 20, 2.5])
    for peer in run.peers.values():
        peer.reports = {n: replace(each, is_exact=n == 2) for n, each in peer.reports.items()}
    summary = " ".join(Findings(run).sentences)
    assert "Mbit/s" not in summary  # a short transfer does not show a link's rate
    assert "Round 1 was lossy because exact values take 9 s." in summary
    assert "chunk.compression: none" in summary


def test_the_summary_says_what_a_testnet_could_not_emulate(tmp_path):
    run_with(tmp_path, [])
    RunDir(tmp_path).log_event("limits", "Links have no rate.")
    assert "Links have no rate." in " ".join(Findings(load_run(tmp_path)).sentences)
