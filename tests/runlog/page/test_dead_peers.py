"""A dead peer is in no current mean, is not called late, and causes no advice on deadlines."""

from dataclasses import replace

import pytest

from p2pfl_torrent import PeerConfig
from p2pfl_torrent.cli.exchange_estimate import example_layout
from p2pfl_torrent.config.swarm_terms import swarm_terms
from p2pfl_torrent.core.user_events import Left, RoundFinished
from p2pfl_torrent.peer.outputs.round_warnings import round_warnings
from p2pfl_torrent.runlog.history.findings import Findings
from p2pfl_torrent.runlog.history.fleet import FleetEvent
from p2pfl_torrent.runlog.page.run_page import html_page
from p2pfl_torrent.runlog.run_reader import load_run
from p2pfl_torrent.runlog.view.frame import live_frame
from p2pfl_torrent.runlog.view.header import describe_endings
from tests.runlog.page.written_runs import Written, write_run
from tests.runlog.view.swarms import IDS, drawn, owners, report, snapshot
from tests.runlog.view.test_fleet_state import a_fleet, fault

ENDINGS = {
    "killed": lambda state: state.handle_fleet_event(fault("kill", "peer-1")),
    "failed": lambda state: state.mark_failed("peer-1", "out of memory"),
    "stopped": lambda state: state.handle_event("peer-1", Left("interrupted")),
}


@pytest.mark.parametrize("ending", ENDINGS)
def test_the_view_has_the_scores_and_the_loss_of_the_remaining_peers(ending):
    state = a_fleet({"phone": 30, "server": 1})
    first = report(1, accuracy_after=0.1, metrics={"loss": 9.0})
    state.handle_event("peer-1", RoundFinished(first))
    ENDINGS[ending](state)
    second = report(2, accuracy_after=0.8, metrics={"loss": 0.123})
    for label in list(state.peers)[1:]:
        state.handle_event(label, RoundFinished(second))
    lines = drawn(live_frame(state, 200, 20), 200)
    assert lines[0].endswith("accuracy 0.800")
    [phones] = [line for line in lines if line.startswith("phone")]
    assert {"0.123", "0.800"} <= set(phones.split())


def test_the_chunk_map_is_not_drawn_from_the_last_statistics_of_a_dead_peer():
    state = a_fleet({"phone": 6})
    for peer, peer_id in zip(state.peers.values(), IDS, strict=True):
        peer.peer = peer_id
    state.update_statistics("peer-1", snapshot(0))
    assert "chunks of round" in "".join(drawn(live_frame(state, 120, 40), 120))
    state.handle_fleet_event(fault("kill", "peer-1"))
    assert "chunks of round" not in "".join(drawn(live_frame(state, 120, 40), 120))


def test_the_view_reports_a_kill_in_the_round_of_the_fleet():
    state = a_fleet({"phone": 3})
    state.handle_fleet_event(replace(fault("kill", "peer-1"), round=3))
    assert describe_endings(state) == ["peer-1: killed in round 3"]


def test_the_page_says_only_that_the_peers_were_killed(tmp_path):
    kill = FleetEvent(15.0, "kill", "", "faults[1]", ("peer-9", "peer-10"), round=3)
    written = Written(
        peers=10,
        rounds=4,
        killed={9: 2, 10: 2},
        absent=frozenset((round, peer) for round in (2, 3, 4) for peer in (9, 10)),
        dropped=frozenset({(2, 9)}),
        faults=(kill,),
    )
    run = load_run(write_run(tmp_path, written))
    assert Findings(run).headline == (
        "4 rounds by 10 peers: 8 of 10 counted in rounds 2-4 (without peer-9 and peer-10)."
    )
    assert (
        "peer-9 and peer-10 were killed in round 3 and not started again."
        in Findings(run).sentences
    )
    page = html_page(run, [])
    assert not [words for words in ("too late", "in time", "waited for") if words in page]


@pytest.mark.parametrize("status", ["missing", "dropped"])
@pytest.mark.parametrize("is_live", [True, False])
def test_a_peer_advises_a_longer_deadline_only_for_a_live_member(status, is_live):
    config = PeerConfig.from_mapping({"bittorrent.timeout": 60})
    layout = example_layout(config, 1)
    terms = swarm_terms(config, layout.spec, layout)
    live = dict.fromkeys(IDS[: 3 if is_live else 2], 1)
    finished = report(1, owners=owners("complete", "complete", status))
    warnings = round_warnings(finished, terms, IDS[0], live, 4)
    assert any("Raise the deadline" in each.message for each in warnings) == is_live
