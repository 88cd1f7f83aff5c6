"""Both peer classes write a run directory."""

import json
from pathlib import Path

import pytest
from torch import nn

from p2pfl_torrent import AsyncPeer, P2PFLError, Peer, PeerConfig
from p2pfl_torrent.core.user_events import Joined, Left, RoundFinished
from p2pfl_torrent.runlog import RunLogError, read_events, read_statistics
from p2pfl_torrent.runlog.log_format import CONNECTIONS, EXCHANGE, METRICS
from tests.peer.swarms import ANY_SECRET

ROUNDS = 2


def alone(run_dir: Path) -> PeerConfig:
    """A swarm of one peer, whose rounds close at once."""
    return PeerConfig.from_mapping(
        {
            "federate": {"client_num": 1, "total_round_num": ROUNDS},
            "bittorrent": {"enable": False},
            "storage": {"run_dir": str(run_dir)},
        }
    )


def check(run_dir: Path, peer_id: str) -> None:
    events = [logged.event for logged in read_events(run_dir)]
    assert isinstance(events[0], Joined)
    assert events[0].peer == peer_id
    finished = [event.report.round for event in events if isinstance(event, RoundFinished)]
    assert finished == list(range(1, ROUNDS + 1))
    assert events[-1] == Left("finished")
    statistics = read_statistics(run_dir)
    assert statistics is not None
    assert (statistics.peer, statistics.phase) == (peer_id, "stopped")
    assert "finished round=2" in (run_dir / EXCHANGE).read_text()
    assert "Joined" in (run_dir / CONNECTIONS).read_text()
    assert len(json.loads((run_dir / METRICS).read_text())["rounds"]) == ROUNDS


def test_a_blocking_peer_writes_its_run_directory(tmp_path: Path) -> None:
    with Peer(alone(tmp_path), nn.Linear(4, 2)) as peer:
        for _ in peer.rounds():
            peer.exchange(num_samples=1)
    check(tmp_path, peer.peer_id)


async def test_an_async_peer_writes_its_run_directory(tmp_path: Path) -> None:
    async with AsyncPeer(alone(tmp_path), nn.Linear(4, 2)) as peer:
        async for _ in peer.rounds():
            await peer.exchange(num_samples=1)
    check(tmp_path, peer.peer_id)


def test_the_log_contains_the_error(tmp_path: Path) -> None:
    unused_address = "/ip4/127.0.0.1/tcp/9/p2p/12D3KooWGQmdpzHXCqLno4mMxWXKNFQHASBeF99gTm2JR8Vu5Bdc"
    config = PeerConfig.from_mapping(
        {
            "topology": {"max_connection_attempts": 1},
            "network": {"bootstrap": [unused_address + ANY_SECRET]},
            "storage": {"run_dir": str(tmp_path)},
        }
    )
    with pytest.raises(P2PFLError, match="No bootstrap peer"), Peer(config, nn.Linear(4, 2)):
        raise AssertionError("must not get in")
    [left] = [logged.event for logged in read_events(tmp_path)]
    assert isinstance(left, Left)
    assert left.reason.startswith("No bootstrap peer")


def test_an_unusable_run_directory_is_an_error_before_joining(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    peer = Peer(alone(tmp_path / "file"), nn.Linear(4, 2))
    events = peer.events()
    with pytest.raises(RunLogError, match="cannot be written"), peer:
        raise AssertionError("must not get in")
    assert list(events) == []  # and the iteration over the events ends


def test_a_failed_write_is_an_error_at_the_end(tmp_path: Path) -> None:
    trained = []
    with pytest.raises(P2PFLError, match="could not be written"):
        with Peer(alone(tmp_path), nn.Linear(4, 2)) as peer:
            (tmp_path / "statistics.new").mkdir()
            for round in peer.rounds():
                peer.exchange(num_samples=1)
                trained.append(round)
    assert trained == [1, 2]  # the run was finished
