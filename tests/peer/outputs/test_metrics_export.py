"""Exports a peer's metrics to Prometheus and TensorBoard."""

import socket
import urllib.request
from contextlib import closing
from pathlib import Path

import pytest
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator
from torch import nn

from p2pfl_torrent import P2PFLError, Peer, PeerConfig

ROUNDS = 2


def alone(**metrics: object) -> PeerConfig:
    return PeerConfig.from_mapping(
        {
            "federate": {"client_num": 1, "total_round_num": ROUNDS},
            "bittorrent": {"enable": False},
            "metrics": metrics,
        }
    )


def free_port() -> int:
    with closing(socket.create_server(("127.0.0.1", 0))) as server:
        return int(server.getsockname()[1])


def test_a_running_peer_exports_its_metrics(tmp_path: Path) -> None:
    port = free_port()
    config = alone(prometheus_port=port, tensorboard_dir=str(tmp_path))
    with Peer(config, nn.Linear(4, 2)) as peer:
        for _ in peer.rounds():
            peer.exchange(num_samples=1, metrics={"loss": 0.5})
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics", timeout=10) as answer:
            assert b"p2pfl_torrent_rounds_planned 2.0" in answer.read()
    with pytest.raises(OSError, match="refused"):
        socket.create_connection(("127.0.0.1", port))
    written = EventAccumulator(str(tmp_path)).Reload()
    assert [(point.step, point.value) for point in written.Scalars("training/loss")] == [
        (1, 0.5),
        (2, 0.5),
    ]


def test_a_port_in_use_is_an_error_before_joining() -> None:
    with closing(socket.create_server(("127.0.0.1", 0))) as taken:
        config = alone(prometheus_port=taken.getsockname()[1])
        with pytest.raises(P2PFLError, match=r"metrics\.prometheus_port"):
            Peer(config, nn.Linear(4, 2)).__enter__()
