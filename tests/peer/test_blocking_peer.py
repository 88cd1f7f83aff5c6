"""The thread of a blocking peer starts and ends with its ``with`` block, also after errors."""

from pathlib import Path

import pytest
from torch import nn

from p2pfl_torrent import Peer, PeerConfig, PeerStoppedError
from p2pfl_torrent.config.swarm_secret import without_secret
from p2pfl_torrent.core.user_events import Left


def alone(state_dir: Path, **network: list[str]) -> Peer:
    config = PeerConfig.from_mapping(
        {
            "federate": {"client_num": 1, "total_round_num": 1},
            "bittorrent": {"enable": False},
            "storage": {"state_dir": str(state_dir)},
            "network": network,
        }
    )
    return Peer(config, nn.Linear(4, 2))


def test_an_error_while_loading_the_start_weights_stops_the_peer(tmp_path: Path) -> None:
    peer = alone(tmp_path)

    def fail(arrays: object) -> None:
        raise KeyboardInterrupt

    peer._model._write = fail  # type: ignore[method-assign]
    with pytest.raises(KeyboardInterrupt), peer:
        raise AssertionError("must not get in")
    with alone(tmp_path):  # the state directory is free again
        pass


def test_an_error_in_the_block_is_raised_unchanged(tmp_path: Path) -> None:
    peer = alone(tmp_path)
    events = peer.events()
    with pytest.raises(ZeroDivisionError):
        with peer:
            raise ZeroDivisionError
    *_, left = events
    assert left == Left("stopped before the end")
    assert left.error == "ZeroDivisionError"
    with alone(tmp_path):
        pass


def test_calls_outside_the_block_are_errors(tmp_path: Path) -> None:
    peer = alone(tmp_path)
    with pytest.raises(PeerStoppedError, match="use it in a with block"):
        peer.exchange(num_samples=1)
    with pytest.raises(PeerStoppedError, match="use it in a with block"):
        peer.statistics()
    assert peer.snapshot() is None
    with peer:
        peer.exchange(num_samples=1)
    with pytest.raises(PeerStoppedError, match="has stopped: make this call inside its with"):
        peer.exchange(num_samples=1)
    with pytest.raises(PeerStoppedError, match="has stopped: make this call inside its with"):
        peer.sum({"n": 1})
    assert peer.snapshot() is None


def test_an_announced_address_ends_in_the_peer_id(tmp_path: Path) -> None:
    outside = "/ip4/192.0.2.1/tcp/4001"
    peer = alone(tmp_path, announce=[outside])
    with peer:
        assert list(map(without_secret, peer.addrs)) == [f"{outside}/p2p/{peer.peer_id}"]
        PeerConfig.from_mapping({"network": {"bootstrap": list(peer.addrs)}})
    with alone(tmp_path, announce=[f"{outside}/p2p/{peer.peer_id}"]) as again:
        assert again.addrs == peer.addrs
