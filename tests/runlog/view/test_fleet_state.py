"""The view of a fleet fits the terminal, shows devices and faults, and groups many peers."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfl_torrent.core.peer_statistics import NeighbourStatistics, PeerStatistics
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.user_events import Joined, Left, RoundFinished, RoundStarted
from p2pfl_torrent.runlog.history.fleet import FleetEvent, FleetPeer
from p2pfl_torrent.runlog.history.live_run import LiveRun
from p2pfl_torrent.runlog.view.frame import live_frame
from p2pfl_torrent.runlog.view.peers_panel import groups_to_fold
from tests.runlog.view.swarms import drawn, report

TEN_DEVICES = {"phone_high": 2, "phone_low": 4, "raspberry_pi": 2, "iot": 1, "edge_server": 1}


def snapshot(label: str, completeness: float) -> PeerStatistics:
    neighbours = tuple(
        NeighbourStatistics(PeerId(f"n{n}"), True, True, 2, 312_500, 64_000, 1, 1, 1, 0, 0.05)
        for n in range(3)
    )
    return PeerStatistics(
        PeerId(label), "f" * 64, 2, 3, "exchanging", 42.4, (PeerId(label),), (), "mesh", neighbours,
        (), completeness, 5_000_000, 4_000_000, 0, 100, 100, 10, 0,
    )  # fmt: skip


def a_fleet(devices: dict[str, int]) -> LiveRun:
    names = [device for device, count in devices.items() for _ in range(count)]
    seats = [
        FleetPeer(f"peer-{n}", device, f"peers/peer-{n}/run", 300 if "phone" in device else None)
        for n, device in enumerate(names, 1)
    ]
    state = LiveRun("seed", "mesh of 3", 3, seats, is_fleet=True)
    for n, seat in enumerate(seats, 1):
        state.handle_event(seat.label, Joined("f" * 64, PeerId(seat.label), 1, len(seats)))
        state.handle_event(seat.label, RoundStarted(2, "cd" * 32, len(seats)))
        state.handle_event(seat.label, RoundFinished(report(1)))
        state.update_statistics(seat.label, snapshot(seat.label, n / len(seats)))
    return state


def fault(
    what: str, *peers: str, name: str = "f", ends: bool = False, ok: bool = True
) -> FleetEvent:
    text = f"{what} of {', '.join(peers)}"
    return FleetEvent(1.0, what, text, fault=name, peers=peers, ends=ends, ok=ok)


@pytest.mark.parametrize("width", [80, 110, 200])
def test_a_fleet_of_ten_devices_fits(width: int) -> None:
    state = a_fleet(TEN_DEVICES)
    state.handle_fleet_event(fault("freeze", "peer-3"))
    state.handle_fleet_event(fault("kill", "peer-9", name="g"))
    lines = drawn(live_frame(state, width, 40), width)
    text = "\n".join(lines)
    assert max(map(len, lines)) <= width
    assert len(lines) <= 40
    assert lines[0].startswith("seed  round 2 of 3  9 exchanging, 1 killed")
    assert all(f"peer-{n} " in text for n in range(1, 11))
    for device in TEN_DEVICES:
        assert sum(line.startswith(device) for line in lines) == 1
    assert "frozen" in text
    assert "killed" in text
    assert "freeze of peer-3" in text
    assert ("30%" in lines[4]) == (width >= 110)
    assert "938 kB/s" in text
    assert "0.935" in text


@pytest.mark.parametrize(("width", "height"), [(80, 24), (110, 50), (200, 30), (80, 10)])
def test_peers_of_a_hundred_devices_are_grouped(width: int, height: int) -> None:
    state = a_fleet({"phone_high": 30, "phone_low": 55, "raspberry_pi": 9, "iot": 5, "edge": 1})
    state.handle_fleet_event(fault("freeze", "peer-3", "peer-4"))
    state.handle_fleet_event(fault("kill", "peer-9", name="g"))
    lines = drawn(live_frame(state, width, height), width)
    assert len(lines) <= height
    assert max(map(len, lines)) <= width
    text = "\n".join(lines)
    assert "55 peers" in text
    assert "1 lost" in text


@given(
    sizes=st.dictionaries(st.text(min_size=1, max_size=3), st.integers(1, 60), max_size=8),
    room=st.integers(1, 60),
)
def test_no_more_groups_are_folded_than_needed(sizes: dict[str, int], room: int) -> None:
    def lines(folded: frozenset[str]) -> int:
        return sum(1 if group in folded else size for group, size in sizes.items())

    folded = groups_to_fold(sizes, room)
    assert lines(folded) <= max(room, len(sizes))
    if folded:
        assert lines(folded - {min(folded, key=lambda group: sizes[group])}) > room


def test_faults_are_shown_until_they_end() -> None:
    state = a_fleet({"phone": 3})
    state.handle_fleet_event(fault("freeze", "peer-1", name="a"))
    state.handle_fleet_event(fault("partition", "peer-1", name="b"))
    state.handle_fleet_event(fault("slow_link", "peer-2", name="c", ok=False))
    assert state.active_faults("peer-1") == ["frozen", "cut off"]
    assert state.active_faults("peer-2") == []
    state.handle_fleet_event(FleetEvent(2.0, "heal", "all partitions healed", fault="h"))
    state.handle_fleet_event(fault("freeze", "peer-1", name="a", ends=True))
    assert state.active_faults("peer-1") == []


def test_a_killed_peer_is_shown_as_killed_until_it_is_restarted() -> None:
    state = a_fleet({"phone": 2})
    state.handle_fleet_event(fault("kill", "peer-1"))
    state.update_statistics("peer-1", snapshot("peer-1", 0.5))  # from before the kill
    assert state.peers["peer-1"].phase == "killed"
    state.handle_fleet_event(fault("start", "peer-1"))
    assert state.peers["peer-1"].phase == "starting"
    state.update_statistics("peer-1", snapshot("peer-1", 0.5))
    assert state.peers["peer-1"].phase == "exchanging"


def test_events_of_many_peers_are_summarised() -> None:
    state = a_fleet({"phone": 20})
    lines = [
        line
        for label in state.peers
        for line in state.handle_event(label, RoundFinished(report(2)))
    ]
    assert lines == [
        "10 of 20 peers have finished round 2",
        "round 2 is over: merging took accuracy from 0.712 to 0.935, 20 peers, one model",
    ]
    assert state.handle_event("peer-1", Left("finished")) == []
    assert state.handle_event("peer-2", Left("the disk is full")) == [
        "peer-2 stopped: the disk is full"
    ]


def test_a_fleets_last_event_ends_it() -> None:
    state = a_fleet({"phone": 2})
    assert not state.has_ended
    state.handle_fleet_event(FleetEvent(1.0, "ended", "all peers have ended"))
    assert state.has_ended
