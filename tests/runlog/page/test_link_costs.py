"""The first sentence of a page, and the cost of a slow link in it."""

from dataclasses import replace

import pytest

from p2pfl_torrent.runlog.history.findings import Findings
from p2pfl_torrent.runlog.history.fleet import FleetEvent
from p2pfl_torrent.runlog.history.slow_links import describe_links, lost_seconds, slow_links
from p2pfl_torrent.runlog.history.traffic import Sample, Traffic
from p2pfl_torrent.runlog.page.run_page import html_page
from p2pfl_torrent.runlog.run_reader import load_run
from tests.runlog.page.written_runs import Written, write_run


def with_slow_receivers(folder, seconds, others_train=1.0, skew=0.0, stalls=False, processor=0.05):
    """Return two rounds of five peers, whose exchanges take one second, or as ``seconds`` says."""
    run = load_run(write_run(folder, Written(peers=5, rounds=2)))
    for label, peer in run.peers.items():
        took = seconds.get(label, 1.0)
        for number, done in peer.rounds.items():
            called = 8.0 * number + (skew if label == "peer-1" else 0.0)
            peer.rounds[number] = replace(
                done,
                training_started=called - (1.0 if label in seconds else others_train),
                exchange_started=called,
                all_announced=called,
                averaging_started=called + took,
                ended=called + took,
                all_published=called,
                transfer_seconds=[-1 if o.owner == peer.peer else took for o in done.report.owners],
            )
        peer.traffic = Traffic()
        received = 0
        for second in range(-60, 80):
            now = second - (skew if label == "peer-1" else 0.0)
            is_receiving = any(8 * n < now <= 8 * n + took for n in (1, 2))
            received += 100_000 * (is_receiving and (now % 8 in (1, 7) or not stalls))
            peer.traffic.add(Sample(second, 1, received, 0, 0, 0, processor * (second + 60)))
    return run


@pytest.mark.parametrize("skew", [-50.0, 0.0, 50.0])
def test_a_link_costs_the_time_beyond_that_of_the_others_whatever_the_clocks(tmp_path, skew):
    run = with_slow_receivers(tmp_path, {"peer-2": 7.0}, skew=skew)
    assert lost_seconds(run, slow_links(run)) == 12
    assert Findings(run).opening.endswith("; the link of peer-2 (iot_device) took 75% of the time.")


def test_a_delay_that_the_training_of_the_others_hides_costs_nothing(tmp_path):
    run = with_slow_receivers(tmp_path, {"peer-2": 7.0}, others_train=30.0)
    assert lost_seconds(run, slow_links(run)) == 6  # no training follows the last round


def test_two_slow_links_have_one_cost(tmp_path):
    run = with_slow_receivers(tmp_path, {"peer-2": 7.0, "peer-4": 6.0})
    assert list(describe_links(run, slow_links(run))) == [
        "The links of peer-2 and peer-4 were slow in rounds 1-2, which made the rounds about 12 s "
        "longer in all."
    ]


def test_the_page_begins_with_the_kills_the_result_and_the_slow_link(tmp_path):
    kill = FleetEvent(15.0, "kill", "", "faults[1]", ("peer-5", "peer-6"))
    written = Written(peers=6, killed={5: 2, 6: 2}, partial=frozenset({(1, 4)}), faults=(kill,))
    assert (
        "<p class=headline>Four peers reached accuracy 0.816, with two killed on purpose;"
        " the link of peer-4 "
        "(iot_device) missed the deadline in one round.</p>"
    ) in html_page(load_run(write_run(tmp_path, written)), [])


def test_a_calm_run_without_scores_begins_with_its_rounds(tmp_path):
    run = load_run(write_run(tmp_path, Written(scored=False)))
    assert Findings(run).opening == "Four peers finished round 3."


def test_no_link_is_blamed_for_a_round_in_which_a_peer_died(tmp_path):
    run = with_slow_receivers(tmp_path, {"peer-2": 7.0})
    dead = run.peers["peer-3"]
    del dead.reports[2], dead.rounds[2]
    dead.last_report = dead.reports[1]
    dead.ending = ""
    run.down.add("peer-3")
    assert [list(link.rounds) for link in slow_links(run)] == [[1]]


@pytest.mark.parametrize("cause", [{"stalls": True}, {"processor": 0.9}], ids=str)
def test_a_link_that_was_not_full_is_not_blamed(tmp_path, cause):
    run = with_slow_receivers(tmp_path, {"peer-2": 7.0}, **cause)
    assert "link" not in " ".join([Findings(run).opening, *Findings(run).sentences])
