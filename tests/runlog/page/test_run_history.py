"""The model of a run that the live view and the report share."""

from p2pfl_torrent.core.round_account import Outcome
from p2pfl_torrent.core.user_events import Joined, RoundFinished
from p2pfl_torrent.runlog.history.fleet import FleetEvent, FleetPeer
from p2pfl_torrent.runlog.history.run_history import RunHistory
from tests.runlog.view.swarms import IDS, owners, report


def a_run(peers: int) -> RunHistory:
    seats = [FleetPeer(f"peer-{n}", "", "") for n in range(1, peers + 1)]
    run = RunHistory("s", "", 2, seats)
    for peer, peer_id in zip(run.peers.values(), IDS, strict=False):
        run.handle_event(peer.label, Joined("f" * 64, peer_id, 1, peers))
    return run


def test_a_fault_that_changes_its_strength_stays_one_until_the_peer_is_killed() -> None:
    run = a_run(1)
    for t in (1.0, 2.0, 3.0):
        run.handle_fleet_event(FleetEvent(t, "battery_drain", "", "faults[1]", ("peer-1",)))
    assert run.active_faults("peer-1") == ["low battery"]
    run.handle_fleet_event(FleetEvent(4.0, "kill", "", "faults[1]", ("peer-1",)))
    assert [(fault.what, fault.began, fault.ended) for fault in run.faults] == [
        ("battery_drain", 1.0, 4.0),
        ("kill", 4.0, 4.0),
    ]
    assert run.down == {"peer-1"}


def test_whose_update_counted_is_what_most_peers_merged() -> None:
    run = a_run(4)
    most = owners("complete", "complete", "complete", "absent")
    alone = owners("absent", "absent", "absent", "complete")
    for peer, seen in zip(run.peers.values(), (most, most, most, alone), strict=True):
        # A few blocks of the others' updates had reached the peer that was cut off.
        run.handle_event(
            peer.label,
            RoundFinished(
                report(1, "ab" if seen is most else "cd", owners=seen, expected=4, completeness=0.1)
            ),
        )
    assert run.round(1).merges.alone == {"peer-4"}
    account = run.account(1)
    assert account.counted == set(IDS[:3])
    assert account.lacking == account.sites(Outcome.AWAY) == {IDS[3]}


def test_the_attendance_of_a_swarm_with_groups_is_that_of_all_groups() -> None:
    run, everybody = a_run(4), owners("complete", "complete", "absent", "complete")
    for peer, group in zip(run.peers.values(), (0, 0, 0, 1), strict=True):
        seen = everybody[3:] if group else everybody[:3]
        run.handle_event(
            peer.label, RoundFinished(report(1, owners=seen, expected=len(seen), group=group))
        )
    account = run.account(1)
    assert account.counted == {IDS[0], IDS[1], IDS[3]}
    assert (account.sites(Outcome.AWAY), account.expected) == ({IDS[2]}, 4)


def test_a_member_that_only_one_neighbour_has_merged_is_counted_once() -> None:
    run = a_run(4)
    merged = owners(*["complete"] * 4)
    missed = owners(*["missing"] * 4)
    views = (
        (missed[3], merged[0], merged[1]),
        (merged[0], merged[1], missed[2]),
        (missed[1], merged[2], merged[3]),
        (missed[2], merged[3], missed[0]),
    )
    for peer, seen in zip(run.peers.values(), views, strict=True):
        run.handle_event(peer.label, RoundFinished(report(1, owners=seen, expected=0, members=5)))
    account = run.account(1)
    assert (account.counted, account.lacking, account.expected) == (set(IDS[:4]), set(), 4)


def test_equal_entries_of_round_reports_are_stored_once() -> None:
    run = a_run(2)
    for peer in run.peers.values():
        run.handle_event(
            peer.label, RoundFinished(report(1, owners=owners("complete", "complete")))
        )
    first, second = (peer.reports[1].owners for peer in run.peers.values())
    assert all(one is other for one, other in zip(first, second, strict=True))
