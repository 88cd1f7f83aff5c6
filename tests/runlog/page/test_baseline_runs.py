"""A sweep's runs: training alone does not read like a failure, and all tables have one mean."""

import pytest

from p2pfl_torrent import Joined, RoundFinished, RoundStarted
from p2pfl_torrent.runlog import RunLogWriter
from p2pfl_torrent.runlog.history.findings import Findings
from p2pfl_torrent.runlog.history.live_run import LiveRun
from p2pfl_torrent.runlog.page.plots import (
    create_plots,
    plot_round_times,
    plot_score,
    plot_timeline,
)
from p2pfl_torrent.runlog.page.run_page import html_page
from p2pfl_torrent.runlog.run_reader import load_run
from p2pfl_torrent.runlog.view.terminal_tables import rounds_table
from tests.runlog.view.swarms import IDS, drawn, report, run_of

SOLO = report(1, closed_by="solo", completeness=0.0, accuracy_after=None, loss_after=None)


def play(folder, reports, settings):
    """Return the lines of the live view and the report's run, with one peer for each report."""
    swarm = LiveRun("run", "full", 2, [f"peer-{n}" for n in range(len(reports))])
    joins = [Joined("f" * 64, peer, 0, 1, "reduce", settings) for peer in IDS]
    for label, joined in zip(swarm.peers, joins, strict=False):
        swarm.handle_event(label, joined)
    lines = []
    for label, joined, each in zip(swarm.peers, joins, reports, strict=False):
        with RunLogWriter(folder / label) as log:
            log.write(joined, 1.0)
            for event in RoundStarted(1, "ab", 1), RoundStarted(2, "cd", 1), RoundFinished(each):
                log.write(event, 2.0)
                lines += swarm.handle_event(label, event)
    return lines, load_run(folder)


@pytest.mark.parametrize("peers", [1, 3])
def test_training_alone_on_purpose_is_no_failure(tmp_path, peers):
    lines, run = play(tmp_path, [SOLO] * peers, {"bittorrent.enable": "False"})
    assert lines[1] == "round 1 is over: trained alone, accuracy 0.712, loss 0.900"
    assert Findings(run).headline.endswith("with the exchange switched off.")
    assert not [each for each in Findings(run).sentences if "reduce" in each or "alone" in each]
    assert ">0.0%<" not in html_page(run, [])
    assert not [plot for plot in create_plots(run) if "merging" in plot.title + plot.caption]
    assert "waiting" not in html_page(run, [plot_round_times(run), plot_timeline(run)])


def test_a_peer_that_lacks_partners_is_still_reported(tmp_path):
    lines, run = play(tmp_path, [SOLO], {})
    _, next_round, finished = lines
    assert finished == "round 1 finished: alone"
    assert next_round.startswith("round 2 begins")
    assert any("was alone" in each for each in Findings(run).sentences)


def test_all_means_are_weighted_by_the_test_samples(tmp_path):
    reports = [report(1, accuracy_after=a, test_samples=n) for a, n in ((0.2, 1), (0.6, 3))]
    lines, run = play(tmp_path, reports, {})
    assert "Accuracy was 0.500" in Findings(run).sentences[0]
    assert ">0.500<" in html_page(run, [])
    assert any("to 0.500" in line for line in lines)
    assert "-> 0.500" in drawn(rounds_table(run_of(reports)), 100)[1]


@pytest.mark.parametrize(("samples", "words"), [(3, "weighted by"), (0, "equal weights")])
def test_a_plot_states_how_its_mean_is_weighted(tmp_path, samples, words):
    _, run = play(tmp_path, [report(1, test_samples=n) for n in (1, samples)], {})
    assert words in plot_score(run, "learning", "accuracy").caption
