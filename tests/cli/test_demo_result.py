import io
from dataclasses import replace

import pytest
from rich.console import Console

from p2pfl_torrent.cli.demo_result import (
    HINT,
    BaselineAccuracies,
    describe_slow_link,
    failure_reason,
    json_result,
    print_results,
)
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.round_report import OwnerReport, RoundReport
from p2pfl_torrent.core.user_events import Joined, Left, RoundFinished
from p2pfl_torrent.runlog.history.fleet import FleetPeer
from p2pfl_torrent.runlog.history.live_run import LiveRun
from p2pfl_torrent.runlog.history.peer_history import PeerHistory

REPORT = RoundReport(
    round=1, next_round=2, closed_by="complete", members=2, owners=(), completeness=1.0,
    viable=True, bytes_payload=1000, bytes_duplicate=10, bytes_uploaded=900, seconds=0.5,
    exchange_seconds=0.4, aggregate_seconds=0.1, model_hash="ab" * 32,
    accuracy_before=0.5, accuracy_after=0.75,
    metrics={"loss": 0.1, "train_seconds": 2.0},
)  # fmt: skip


def finished(label: str, *reports: RoundReport) -> PeerHistory:
    """A peer that has finished these rounds and ended."""
    peer = PeerHistory(label, FleetPeer(label, "", ""))
    peer.handle_event(Joined("ff" * 32, PeerId(f"id of {label}"), 0, 2), 0.0)
    for report in reports:
        peer.handle_event(RoundFinished(report), 0.0)
    peer.handle_event(Left("finished"), 0.0)
    return peer


def swarm_of(*peers: PeerHistory) -> LiveRun:
    swarm = LiveRun("demo", "", 2, [peer.label for peer in peers])
    swarm.peers.update((peer.label, peer) for peer in peers)
    return swarm


def second(**values: object) -> RoundReport:
    return replace(REPORT, round=2, next_round=3, **values)  # type: ignore[arg-type]


BASELINES = BaselineAccuracies(alone=(0.6, 0.7), central=0.9)


def test_the_json_has_the_documented_keys() -> None:
    records = [
        finished("peer-1", REPORT, second()),
        finished(
            "peer-2",
            replace(REPORT, completeness=0.5, seconds=1.5),
            second(model_hash="cd" * 32, accuracy_after=0.8),
        ),
    ]
    made = json_result(records, BASELINES, 12.5)
    assert (made["peers"], made["seconds"]) == (2, 12.5)
    assert (made["accuracy_central"], made["accuracy_alone"]) == (0.9, (0.6, 0.7))
    first, last = made["rounds"]
    assert first["round"] == 1
    assert first["seconds"] == 3.5  # the slowest peer's: 2.0 of training and 1.5 of exchange
    assert first["completeness"] == 0.75
    assert (first["bytes_payload"], first["bytes_duplicate"]) == (2000, 20)
    assert first["hashes_equal"]
    assert first["peers"][0] == {
        "peer_id": "id of peer-1",
        "accuracy_local": 0.5,
        "accuracy_merged": 0.75,
        "model_hash": "ab" * 32,
        "completeness": 1.0,
        "viable": True,
        "untouched": 0,
        "closed_by": "complete",
        "late": False,
    }
    assert not last["hashes_equal"]
    assert [peer["accuracy_merged"] for peer in last["peers"]] == [0.75, 0.8]


def test_a_round_lists_only_the_peers_that_finished_it() -> None:
    made = json_result(
        [finished("peer-1", REPORT, second()), finished("peer-2", REPORT)], BASELINES, 1.0
    )
    assert [len(round["peers"]) for round in made["rounds"]] == [2, 1]


def test_a_repeated_solo_round_counts_once() -> None:
    solo = replace(REPORT, closed_by="solo", next_round=1)
    made = finished("peer-1", solo, solo, REPORT)
    assert made.reports == {1: replace(REPORT, peer="id of peer-1")}


CAUGHT_UP = replace(REPORT, closed_by="late", late=True, next_round=3, model_hash="cd" * 32)


@pytest.mark.parametrize(
    ("reports", "sentence"),
    [
        ([REPORT, second()], None),
        ([second()], None),  # it joined during round 1
        ([REPORT, second(late=True, closed_by="late")], None),
        ([replace(REPORT, late=True, next_round=3)], None),
        ([], "peer-1 did not finish round 1. "),
        ([REPORT], "peer-1 did not finish round 2. "),
        ([REPORT, second(closed_by="solo")], "peer-1 was alone in round 2. "),
    ],
)
def test_a_peer_that_finished_or_caught_up_has_the_final_model(
    reports: list[RoundReport], sentence: str | None
) -> None:
    assert failure_reason([finished("peer-1", *reports)], 2) == (sentence and sentence + HINT)


def test_a_demo_fails_if_models_differ_but_not_if_a_peer_was_late() -> None:
    one, late = (
        finished("peer-1", REPORT, second(model_hash="cd" * 32)),
        finished("peer-2", CAUGHT_UP),
    )
    assert failure_reason([one, late], 2) is None
    assert failure_reason([one, finished("peer-2", REPORT)], 2) == (
        f"peer-2 did not finish round 2. {HINT}"
    )
    assert failure_reason([one, finished("peer-2", REPORT, second()), late], 2) == (
        f"The peers ended with different models: cdcdcdcd on 2, abababab on 1. {HINT}"
    )


def test_late_peers_are_printed_and_in_the_json() -> None:
    records = [finished("peer-1", REPORT, second()), finished("peer-2", CAUGHT_UP)]
    console = Console(width=80, record=True, file=io.StringIO())
    print_results(console, swarm_of(*records), BASELINES)
    late = "peer-2 was too late in round 1 and caught up with the others."
    assert late in console.export_text().splitlines()
    [first, _] = json_result(records, BASELINES, 1.0)["rounds"]
    assert [peer["late"] for peer in first["peers"]] == [False, True]


def test_the_tables_compare_the_swarm_with_the_baselines() -> None:
    console = Console(width=80, record=True, file=io.StringIO())
    print_results(
        console, swarm_of(finished("peer-1", REPORT), finished("peer-2", REPORT)), BASELINES
    )
    text = console.export_text()
    assert "abababab all 2 equal" in text
    assert "0.600" in text
    assert "0.900" in text


def test_a_peer_that_finished_no_round_has_a_row() -> None:
    console = Console(width=80, record=True, file=io.StringIO())
    print_results(console, swarm_of(finished("peer-1", REPORT), finished("peer-2")), BASELINES)
    assert "peer-2" in console.export_text()


def test_the_result_says_how_much_of_the_slow_peers_updates_has_arrived() -> None:
    half = OwnerReport(PeerId("id of slow"), 1, 10, 10.0, 10, 0, 20, "partial", critical=1.0)
    nothing = replace(half, trained_round=2, chunks=0, status="missing", critical=0.0)
    fast = finished("fast", replace(REPORT, owners=(half,)), second(owners=(nothing,)))
    arrived, models = describe_slow_link([fast, finished("slow", REPORT, second())])
    assert "25 % arrived on average, and 50 % of the most important chunks" in arrived
    assert models == "All 2 peers end with one model, abababab."
    apart = finished("slow", REPORT, second(model_hash="cd" * 32))
    assert list(describe_slow_link([fast, apart])) == [arrived]
