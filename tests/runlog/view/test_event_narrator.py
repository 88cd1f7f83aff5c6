"""The events of many peers are merged, so that nothing is shown twice."""

from dataclasses import replace

import pytest

from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.user_events import (
    DeadlineSet,
    EdgeChanged,
    Joined,
    Left,
    ManifestSeen,
    MemberChanged,
    PeerDropped,
    PeerEvent,
    ReachabilityChanged,
    RoundClosed,
    RoundFinished,
    RoundStarted,
    ScoresShown,
    StorageChanged,
    TrainingProgress,
    WaitingForAbsent,
    WaitingForMembers,
    WaitingToLeave,
    WarningIssued,
)
from p2pfl_torrent.runlog.history.findings import Findings
from p2pfl_torrent.runlog.history.fleet import FleetPeer
from p2pfl_torrent.runlog.history.live_run import LiveRun
from tests.runlog.view.swarms import IDS, owners, report, snapshot


def apply_to_all(swarm: LiveRun, event: PeerEvent) -> list[str]:
    """Pass an event to all peers, and return the lines that describe it."""
    return [line for label in swarm.peers for line in swarm.handle_event(label, event)]


def joined(count: int) -> tuple[LiveRun, list[str]]:
    swarm = LiveRun("s", "", 8, [f"peer-{n}" for n in range(1, count + 1)])
    lines = [
        line
        for place, label in enumerate(swarm.peers)
        for line in swarm.handle_event(label, Joined("f" * 64, PeerId(f"id-{place}"), 1, place + 1))
    ]
    return swarm, lines


def test_a_round_of_three_peers_takes_three_lines() -> None:
    swarm, lines = joined(3)
    assert lines[-1] == "peer-3 has joined (3 of 3)"
    assert apply_to_all(swarm, RoundStarted(1, "ab" * 32, 3)) == [
        "round 1 begins: each peer trains on its own data"
    ]
    assert apply_to_all(swarm, DeadlineSet(1, 45.0, "quorum")) == [
        "round 1 closes within 45 s: enough peers have finished training"
    ]
    assert apply_to_all(swarm, RoundFinished(report(1))) == [
        "round 1 is over: merging took accuracy from 0.712 to 0.935, 3 peers, one model"
    ]
    assert apply_to_all(swarm, EdgeChanged(IDS[0], "closed")) == []
    assert apply_to_all(swarm, Left("finished")) == []


def test_many_peers_are_announced_when_half_and_all_have_joined() -> None:
    swarm, lines = joined(20)
    assert lines == ["10 of 20 peers have joined", "20 of 20 peers have joined"]
    assert apply_to_all(swarm, RoundFinished(report(1, completeness=0.5))) == [
        "10 of 20 peers have finished round 1",
        "round 1 is over: merging took accuracy from 0.712 to 0.935, 50% arrived, 20 peers, "
        "one model",
    ]


def test_a_round_is_over_when_all_running_peers_have_finished_it() -> None:
    swarm, _ = joined(3)
    assert swarm.handle_event("peer-1", RoundFinished(report(1))) == []
    assert swarm.handle_event("peer-2", RoundFinished(report(1, "cd"))) == []
    assert swarm.mark_failed("peer-3", "The disk is full.") == [
        "peer-3 failed: The disk is full.",
        "round 1 is over: merging took accuracy from 0.712 to 0.935, 2 peers, 2 models",
    ]


def test_members_without_a_merged_update_are_named_once() -> None:
    swarm, _ = joined(3)
    swarm.peers["peer-1"].peer, swarm.peers["peer-2"].peer = IDS[:2]
    together = report(1, owners=owners("complete", "complete", "absent"), expected=3)
    alone = report(1, "cd", owners=owners("absent", "absent", "complete"), expected=3, peer=IDS[2])
    assert swarm.handle_event("peer-1", RoundFinished(together)) == []
    assert swarm.handle_event("peer-3", RoundFinished(replace(alone, completeness=0.0))) == [
        "peer-3 was alone in round 1: no other update was merged"
    ]
    assert swarm.handle_event("peer-2", RoundFinished(together)) == [
        "round 1 is over: merging took accuracy from 0.712 to 0.935, "
        "2 of 3 counted (without ..CCCCCC), 33% arrived, 3 logs, 2 models"
    ]


def test_peers_that_were_late_or_alone_or_stopped_are_named() -> None:
    swarm, _ = joined(2)
    late = RoundFinished(report(1, late=True))
    assert swarm.handle_event("peer-1", late) == [
        "peer-1 was too late in round 1 and caught up with the others"
    ]
    alone = RoundFinished(report(2, closed_by="solo"))
    assert swarm.handle_event("peer-1", alone) == [
        "peer-1 was alone in round 2: no other update was merged"
    ]
    stopped, *rounds = swarm.handle_event("peer-2", Left("no space"))
    assert stopped == "peer-2 stopped: no space"
    assert [line[:15] for line in rounds] == ["round 1 is over", "round 2 is over"]


def test_a_round_begins_after_the_previous_one_is_over() -> None:
    swarm, _ = joined(2)
    apply_to_all(swarm, RoundStarted(1, "ab" * 32, 2))
    lines = [
        line[:15]
        for label in swarm.peers
        for event in (RoundStarted(2, "ab" * 32, 2), RoundFinished(report(1)))
        for line in swarm.handle_event(label, event)
    ]
    assert lines == ["round 1 is over", "round 2 begins:"]


def test_repeated_events_are_shown_again_but_duplicates_are_not() -> None:
    swarm, _ = joined(2)
    death = MemberChanged(IDS[5], "dead", (IDS[0], IDS[1]))
    assert apply_to_all(swarm, death) == ["..FFFFFF is considered dead: it answers no member"]
    assert apply_to_all(swarm, MemberChanged(IDS[5], "returned")) == ["..FFFFFF is back"]
    assert apply_to_all(swarm, death) == ["..FFFFFF is considered dead: it answers no member"]
    violation = PeerDropped(IDS[5], "\x1b]0;mine\x07", 600.0)
    assert swarm.handle_event("peer-1", violation) == [
        r"peer-1 ignores ..FFFFFF for 600 s: \x1b]0;mine\x07"
    ]
    full = StorageChanged("full", "no space left")
    assert swarm.handle_event("peer-2", full) == [
        "peer-2: the state directory is full: no space left"
    ]


def test_a_peer_says_how_it_is_reached() -> None:
    swarm, _ = joined(2)
    relay, other = "/dns4/meet.example.org/tcp/443/p2p/relay", PeerId("id-1")
    events: list[PeerEvent] = [
        ReachabilityChanged("hidden"),
        ReachabilityChanged("hidden", "", (relay,)),
        EdgeChanged(other, "unreachable", "its relay is gone"),
        EdgeChanged(other, "open", via=relay),
        EdgeChanged(other, "closed"),
        EdgeChanged(other, "open", via=relay),
        EdgeChanged(other, "open"),
        EdgeChanged(other, "open"),
        ReachabilityChanged("open", "/ip4/192.0.2.1/tcp/4001"),
    ]
    assert [line for event in events for line in swarm.handle_event("peer-1", event)] == [
        "peer-1 cannot be dialled from outside and has no relay: it reaches only members that can "
        "be dialled",
        "peer-1 cannot be dialled from outside: others come through meet.example.org",
        "peer-1 cannot reach peer-2, which is there: its relay is gone",
        "peer-1 is connected to peer-2 through meet.example.org",
        "peer-1 is connected to peer-2 directly now",
        "peer-1 can be dialled from outside at /ip4/192.0.2.1/tcp/4001",
    ]


def test_a_dead_peer_does_not_hold_back_the_lines_of_later_rounds() -> None:
    swarm, _ = joined(2)
    swarm.handle_event("peer-1", MemberChanged(PeerId("id-1"), "dead"))
    assert swarm.handle_event("peer-1", RoundFinished(report(1)))[-1].startswith("round 1 is over")


def test_a_round_is_over_when_its_last_peer_dies() -> None:
    swarm, _ = joined(2)
    swarm.handle_event("peer-1", RoundFinished(report(1)))
    lines = swarm.handle_event("peer-1", MemberChanged(PeerId("id-1"), "dead"))
    assert lines[-1].startswith("round 1 is over")


def test_a_round_that_stays_open_is_not_over() -> None:
    swarm, _ = joined(2)
    apply_to_all(swarm, RoundFinished(replace(report(1, closed_by="solo"), next_round=1)))
    assert apply_to_all(swarm, RoundFinished(report(1)))[-1].startswith("round 1 is over")


def test_shown_scores_are_described_once() -> None:
    swarm, _ = joined(3)
    event = ScoresShown(PeerId("id-1"), 2, {"dice": 0.91234, "n": 120.0})
    assert apply_to_all(swarm, event) == ["peer-2 shows dice 0.9123, n 120 after round 2"]


def test_a_warning_about_the_swarm_is_shown_once() -> None:
    swarm, _ = joined(3)
    assert apply_to_all(swarm, WarningIssued("slow", "A is slow.")) == [
        "peer-1: warning: A is slow."
    ]
    assert swarm.handle_event("peer-2", WarningIssued("slow", "B is slow.")) == [
        "peer-2: warning: B is slow."
    ]
    assert swarm.handle_event("peer-2", WarningIssued("gone", "B is gone.")) == [
        "peer-2: warning: B is gone."
    ]
    [line] = apply_to_all(swarm, RoundFinished(report(1)))
    assert line.startswith("round 1 is over")


@pytest.mark.parametrize("order", [1, -1])
def test_further_advice_does_not_repeat_a_warning(order) -> None:
    swarm, _ = joined(2)
    first, second = ["A is slow.", "A is slow. Lower its work."][::order]
    assert len(swarm.handle_event("peer-1", WarningIssued("slow", first))) == 1
    assert swarm.handle_event("peer-2", WarningIssued("slow", second)) == []
    assert len(apply_to_all(swarm, RoundFinished(report(1)))) == 1
    assert Findings(swarm).warnings == ["peer-1 and peer-2 warned: A is slow. Lower its work."]


def test_other_peers_with_a_warning_about_themselves_are_named_after_the_round() -> None:
    swarm, _ = joined(3)
    assert len(apply_to_all(swarm, WarningIssued("slow", "This site is slow."))) == 1
    others, _ = apply_to_all(swarm, RoundFinished(report(1)))
    assert others == 'peer-2 and peer-3 also warned: "This site is slow."'


def test_a_late_peer_gets_either_its_warning_or_a_line() -> None:
    swarm, _ = joined(2)
    assert swarm.handle_event("peer-1", WarningIssued("late update", "In round 1, it was late."))
    assert swarm.handle_event("peer-1", RoundFinished(report(1, late=True))) == []
    assert swarm.handle_event("peer-1", RoundFinished(report(2, late=True))) == [
        "peer-1 was too late in round 2 and caught up with the others"
    ]


def test_many_different_warnings_on_a_topic_are_not_quoted_as_the_first() -> None:
    swarm, _ = joined(7)
    shown = [swarm.handle_event(label, WarningIssued("slow", label)) for label in swarm.peers]
    assert shown == [*([f"peer-{n}: warning: peer-{n}"] for n in range(1, 6)), [], []]
    others, _ = apply_to_all(swarm, RoundFinished(report(1)))
    assert others == "peer-6 and peer-7 had further warnings, which the report's page lists"


@pytest.mark.parametrize("logs", [1, 3])
def test_a_death_takes_two_entries(logs) -> None:
    swarm, _ = joined(logs)
    death = [
        EdgeChanged(IDS[5], "closed"),
        MemberChanged(IDS[5], "suspected", 3),
        MemberChanged(IDS[5], "dead", 3),
        WaitingForAbsent(round=1, causes={IDS[5]: "silent"}, in_seconds=600, go_on_file="go-on"),
        WarningIssued("absent members", "The average lacks it."),
    ]
    happened, advice = (line for event in death for line in apply_to_all(swarm, event))
    assert happened.startswith("..FFFFFF is considered dead")
    assert "create the file go-on" in advice


def test_the_peers_of_a_fleet_do_not_repeat_each_other_when_they_leave() -> None:
    swarm, _ = joined(3)
    apply_to_all(swarm, RoundFinished(report(1)))
    assert len(apply_to_all(swarm, WaitingToLeave((IDS[0],), 5.0))) == 1
    assert len(apply_to_all(swarm, WarningIssued("final model", "It lacks A."))) == 1
    assert len(apply_to_all(swarm, WarningIssued("disk", "This site is full."))) == 1
    assert apply_to_all(swarm, Left("finished")) == [
        'peer-2 and peer-3 also warned: "This site is full."'
    ]


def test_a_peer_that_merged_nothing_lowers_the_share() -> None:
    swarm, _ = joined(3)
    merged = owners("complete", "partial", "absent")
    together = report(1, owners=merged, expected=3, completeness=0.6)
    alone = report(
        1, "cd", owners=owners("absent", "absent", "complete"), completeness=0.0, peer=IDS[2]
    )
    swarm.handle_event("peer-1", RoundFinished(together))
    swarm.handle_event("peer-3", RoundFinished(alone))
    [line] = swarm.handle_event("peer-2", RoundFinished(together))
    assert "40% arrived" in line


@pytest.mark.parametrize("labels", [["north"], ["north", "south"]])
def test_a_warning_names_sites_as_the_table_does_and_keeps_addresses(labels):
    swarm = LiveRun("s", "", 2, labels)
    known, unknown = (PeerId(f"12D3KooW{letter * 44}") for letter in "AB")
    swarm.handle_event("north", Joined("f" * 64, known, 1, 2))
    address = f"/ip4/127.0.0.1/tcp/4001/p2p/{known}"
    warning = WarningIssued("gone", f"{unknown} has lost {known}. Give it {address}")
    [line] = swarm.handle_event("north", warning)
    assert line.endswith(f"warning: ..BBBBBB has lost north. Give it {address}")


def test_a_wait_for_peers_that_have_joined_is_shown_only_with_advice():
    swarm, _ = joined(6)
    assert swarm.handle_event("peer-2", WaitingForMembers(2, 6, 60.0)) == []
    [line] = swarm.handle_event("peer-2", WaitingForMembers(2, 6, 60.0, "Open the port."))
    assert line.endswith("2 of 6 are here. Open the port.")


def test_each_key_of_a_restarted_peer_keeps_one_name():
    swarm, _ = joined(2)
    swarm.handle_event("peer-2", Joined("f" * 64, PeerId("new"), 1, 2))
    assert [swarm.name_of(each) for each in ("id-1", "new")] == ["peer-2", "peer-2#2"]


def test_the_first_peer_is_counted_when_further_logs_appear():
    swarm, _ = joined(1)
    swarm.add_peer(FleetPeer("peer-2", "", ""))
    lines = swarm.handle_event(
        "peer-2", Joined("f" * 64, PeerId("id-1"), 1, 2, "", {"federate.client_num": "5"})
    )
    assert lines == ["peer-2 has joined (2 of 5)"]


def without_the_last(count: int, round: int) -> RoundFinished:
    listed = owners(*["complete"] * (count - 1), "missing", round=round)
    return RoundFinished(report(round, owners=listed, expected=count))


def with_known_ids(count: int) -> LiveRun:
    swarm, _ = joined(count)
    for peer, peer_id in zip(swarm.peers.values(), IDS, strict=False):
        peer.peer = peer_id
    return swarm


def test_a_round_is_over_without_a_peer_that_the_others_have_not_waited_for():
    swarm = with_known_ids(3)
    lines = [
        line[:15]
        for event in (without_the_last(3, 1), RoundStarted(2, "", 3), DeadlineSet(2, 4.0, "quorum"))
        for label in ("peer-1", "peer-2")
        for line in swarm.handle_event(label, event)
    ]
    assert lines == ["round 1 is over", "round 2 begins:", "round 2 closes "]
    assert swarm.handle_event("peer-3", DeadlineSet(1, 4.0, "extension")) == []


def test_a_round_is_over_without_a_peer_whose_update_the_deadline_has_cut_short():
    swarm = with_known_ids(3)
    cut = RoundFinished(report(1, owners=owners("complete", "complete", "partial"), expected=3))
    assert swarm.handle_event("peer-1", cut) == []
    [line] = swarm.handle_event("peer-2", cut)
    assert line.startswith("round 1 is over")


def test_a_peer_that_still_downloads_holds_a_round_only_until_the_next_one_closes():
    swarm = with_known_ids(3)
    whole = RoundFinished(report(1, owners=owners(*["complete"] * 3), expected=3))
    apply_to_all(swarm, RoundStarted(1, "", 3))
    for event in (whole, RoundStarted(2, "", 3), DeadlineSet(2, 4.0, "quorum")):
        assert swarm.handle_event("peer-1", event) == swarm.handle_event("peer-2", event) == []
    [line] = swarm.handle_event("peer-1", RoundClosed(2, "deadline", 1.0))
    assert line.startswith("round 1 is over")


def test_a_single_log_has_no_line_on_what_auto_has_chosen():
    swarm = LiveRun("s", "", 2, ["north"])
    [line] = swarm.handle_event("north", Joined("f" * 64, IDS[0], 1, 2, choice="auto chose it."))
    assert "auto" not in line


def test_the_start_of_a_round_is_not_announced_after_its_end():
    swarm = with_known_ids(2)
    for round in (1, 2):
        swarm.handle_event("peer-1", RoundStarted(round, "", 2))
        swarm.handle_event("peer-1", DeadlineSet(round, 4.0, "quorum"))
        swarm.handle_event("peer-1", without_the_last(2, round))
    swarm.handle_event("peer-1", RoundStarted(3, "", 2))
    caught_up = RoundFinished(report(1, closed_by="late", next_round=3))
    lines = [line[:15] for line in swarm.handle_event("peer-2", caught_up)]
    assert lines == ["round 1 is over", "round 2 is over", "round 3 begins:"]


def test_a_peer_that_is_lost_later_has_still_finished_its_round():
    swarm, _ = joined(2)
    swarm.handle_event("peer-1", RoundFinished(report(1)))
    swarm.mark_failed("peer-1", "out of memory")
    [line] = swarm.handle_event("peer-2", RoundFinished(report(1)))
    assert line.endswith("2 peers, one model")


def test_a_site_that_comes_back_was_not_too_late():
    swarm = with_known_ids(3)
    without = report(1, owners=owners("complete", "complete", "absent"), expected=3)
    swarm.handle_event("peer-3", RoundStarted(1, "", 3))
    for label in ("peer-1", "peer-2"):
        swarm.handle_event(label, RoundFinished(without))
    swarm.handle_event("peer-3", Joined("f" * 64, IDS[2], 1, 3))
    lines = swarm.handle_event("peer-3", RoundFinished(report(1, closed_by="late", late=True)))
    assert lines == ["peer-3 had been away, and was not waited for in round 1"]


def test_a_round_waits_for_the_report_of_a_peer_whose_statistics_are_read_first():
    swarm = with_known_ids(2)
    apply_to_all(swarm, RoundStarted(1, "", 2))
    swarm.update_statistics("peer-2", replace(snapshot(1, "training"), round=2))
    assert swarm.handle_event("peer-1", RoundFinished(report(1))) == []
    [line] = swarm.handle_event("peer-2", RoundFinished(report(1)))
    assert line.endswith("2 peers, one model")


def test_a_new_round_has_no_progress_of_the_last_one():
    swarm = with_known_ids(2)
    swarm.handle_event("peer-1", RoundStarted(1, "", 2))
    swarm.handle_event("peer-1", TrainingProgress(1, 20, 20, None))
    swarm.update_statistics("peer-1", replace(snapshot(0, "training"), round=2))
    assert swarm.peers["peer-1"].batches is None


def test_the_bytes_of_a_peer_do_not_fall_when_it_restarts():
    swarm = with_known_ids(2)
    for sent in (1000, 3000, 500, 700):
        swarm.update_statistics("peer-1", replace(snapshot(0), bytes_up=sent, bytes_down=2 * sent))
    peer = swarm.peers["peer-1"]
    assert (peer.bytes_sent, peer.bytes_received) == (3700, 7400)


def test_the_current_round_is_not_that_of_a_peer_which_the_others_have_left_behind():
    swarm = with_known_ids(3)
    apply_to_all(swarm, RoundStarted(1, "", 3))
    without = report(1, owners=owners("complete", "complete", "missing"), expected=3)
    for label in ("peer-1", "peer-2"):
        swarm.handle_event(label, RoundFinished(without))
        swarm.handle_event(label, RoundStarted(2, "", 3))
    assert swarm.current_round == 2


def test_a_peer_that_has_skipped_a_round_does_not_lack_its_chunks():
    swarm = with_known_ids(3)
    merged = report(1, owners=owners("complete", "complete", "absent"), expected=3)
    for label, other in (("peer-1", IDS[1]), ("peer-2", IDS[0])):
        swarm.handle_event(label, ManifestSeen(other, 1, other, 1, 100))
        swarm.handle_event(label, RoundFinished(merged))
    swarm.handle_event("peer-3", RoundStarted(2, "", 3))
    assert swarm.chunk_holders() == (1, {IDS[0]: [1.0] * 4, IDS[1]: [1.0] * 4})
