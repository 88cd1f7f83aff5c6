"""The displays of a run in which a slow site skips rounds, or two sites lose each other."""

import re
from dataclasses import replace

import pytest

from p2pfl_torrent.core.peer_statistics import SiteRow
from p2pfl_torrent.core.round_account import Outcome
from p2pfl_torrent.core.round_report import TAKEN
from p2pfl_torrent.core.user_events import Joined, RoundFinished, RoundStarted
from p2pfl_torrent.runlog import RunLogWriter
from p2pfl_torrent.runlog.history.findings import Findings
from p2pfl_torrent.runlog.history.round_costs import bytes_by_round
from p2pfl_torrent.runlog.history.run_history import RunHistory
from p2pfl_torrent.runlog.history.slow_links import slow_links
from p2pfl_torrent.runlog.history.traffic import Sample
from p2pfl_torrent.runlog.history.transfers import PeerRound
from p2pfl_torrent.runlog.page.run_page import html_page
from p2pfl_torrent.runlog.run_reader import load_run
from p2pfl_torrent.runlog.view.terminal_tables import rounds_table
from testnet.runs import summary
from tests.runlog.page.written_runs import ALLOWED, Written, write_run
from tests.runlog.view.swarms import IDS, drawn, owners, report, run_of

UNSCORED = dict.fromkeys(("accuracy_before", "accuracy_after", "loss_before", "loss_after"))


def merged(round, last="missing", **values):
    listed = owners("complete", "complete", last, round=round)
    usual = {"owners": listed, "expected": 3, "metrics": {"loss": 1.0}, **UNSCORED}
    return report(round, f"0{round}", **usual | values)


def taken(round, model_of):
    values = {"closed_by": TAKEN, "late": True, "attested": True, "metrics": {"loss": 4.0}}
    return report(round, f"0{model_of}", next_round=model_of + 1, **values, **UNSCORED)


def written(folder, *sites):
    """Write the logs of sites with these reports, and load them."""
    for number, reports in enumerate(sites):
        with RunLogWriter(folder / f"s{number}") as log:
            log.write(Joined("f" * 64, IDS[number], 1, 3), 1.0)
            for each in reports:
                log.write(RoundStarted(each.round, "", 3), 10.0 * each.round)
                log.write(RoundFinished(each), 10.0 * each.round + 5)
    return load_run(folder)


@pytest.fixture
def run(tmp_path):
    """Two sites merge three rounds. The third is late in two, and then takes the last model."""
    fast = [merged(round) for round in (1, 2, 3)]
    return written(tmp_path, fast, fast, [taken(1, model_of=1), taken(2, model_of=3)])


def test_a_site_that_has_taken_the_last_model_has_finished(run):
    assert Findings(run).opening == "Three peers finished round 3."
    assert "All 3 peers hold the same model after round 3." in Findings(run).sentences


def test_its_line_says_of_which_round_the_model_is():
    line = str(replace(taken(2, model_of=3), total_rounds=3))
    assert line.startswith("round 2/3")
    assert "  model 03030303 of round 3/3  " in line


def test_a_later_model_is_not_counted_among_those_of_a_round(run):
    rows = re.findall(r"all (\d) equal</td><td>complete[^<]*</td></tr>", html_page(run, []))
    assert rows == ["3", "2", "3"]  # the late site has downloaded the model of round 3
    assert drawn(rounds_table(run), 120)[2].endswith("02020202 all 2 equal")
    second = summary._round(run.round(2))
    assert (second["hashes_equal"], second["models"]) == (True, {"02" * 32: 2})


def test_a_training_loss_counts_only_in_its_own_round(run):
    assert run.means("loss", "training") == {1: 2.0, 2: 2.0, 3: 1.0}


@pytest.mark.parametrize(
    ("model", "shares"),
    [("01" * 32, [0.5, 0.5, 0.5]), ("other", [0.5, 0.5, 1.0])],
    ids=["same", "own"],
)
def test_a_late_site_with_the_others_average_does_not_lift_the_share(model, shares):
    late = replace(merged(1), model_hash=model, late=True)
    assert run_of([merged(1), merged(1), late]).round(1).merges.arrived == shares


def test_a_round_has_received_at_least_what_it_has_used():
    peer = RunHistory("s", "", 3, ["north"]).peers["north"]
    for round in (1, 2, 3):
        peer.rounds[round] = PeerRound(0, 0, 0, round, report(round, bytes_payload=100))
    # The second round's chunks came right after the first report, and others in the third round.
    counts = {0: 0, 1: 200, 2: 200, 3: 500}
    for t, count in counts.items():
        peer.traffic.add(Sample(t, t, count, 0, 0, 0, 0.0))
    first, second, third = (bytes_by_round(peer)[round][0] for round in (1, 2, 3))
    assert min(first, second - first, third - second) >= 100
    assert third == 500


@pytest.mark.parametrize(
    ("reports", "unknown"),
    [([merged(1, "complete"), taken(2, 3)], "2-3"), ([taken(1, 3)], "1-3")],
    ids=["some", "all"],
)
def test_the_headline_does_not_judge_unknown_rounds(tmp_path, reports, unknown):
    assert Findings(written(tmp_path, reports)).headline.endswith(
        f", with no record of whose updates counted in rounds {unknown}."
    )


@pytest.mark.parametrize(
    ("seconds", "cause"),
    [(2, "for s1, which stopped answering"), (60, "while s0 and s1 had no contact")],
)
def test_of_two_sites_that_miss_each_other_neither_is_blamed(tmp_path, seconds, cause):
    run = written(tmp_path, [], [])
    first, second = run.peers.values()
    first.sites = replace(first.sites, rows=(SiteRow(first.peer),))
    first.transfers.holdups[second.peer, "silent"] = 60
    second.transfers.holdups[first.peer, "silent"] = seconds
    assert f"The run waited 60 s {cause}." in Findings(run).sentences


@pytest.mark.parametrize(
    ("status", "outcome"), [("absent", Outcome.AWAY), ("missing", Outcome.TOO_LATE)]
)
def test_the_others_know_whether_they_have_waited_for_a_site(status, outcome):
    run = run_of([merged(1, status), merged(1, status), merged(1, "missing")])
    assert run.account(1).outcome(IDS[2]) is outcome


@pytest.mark.parametrize(("seconds", "blamed"), [(ALLOWED / 2, []), (2 * ALLOWED, ["peer-4"])])
def test_a_download_that_outlasts_the_deadline_points_to_a_link(tmp_path, seconds, blamed):
    late = frozenset({(1, 4)})
    run = load_run(write_run(tmp_path, Written(rounds=1, absent=late)))
    done = run.peers["peer-4"].rounds[1]
    downloaded = replace(done.report, closed_by=TAKEN, download_seconds=seconds)
    run.peers["peer-4"].rounds[1] = replace(done, report=downloaded)
    assert [link.peer.label for link in slow_links(run)] == blamed
