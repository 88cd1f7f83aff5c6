"""The benchmark `control`: what is counted for which purpose."""

from __future__ import annotations

import sys
from collections.abc import Iterator

from libp2p.pubsub.pb import rpc_pb2

from benchmarks.speed.control import ByteCounter, purpose_of
from p2pfl_torrent.core.transfer import messages as m
from p2pfl_torrent.core.transfer.bitfield import Bitfield

UPDATE = b"u" * 32


def test_payload_is_not_counted() -> None:
    tally = ByteCounter()
    tally.message(m.Piece(1, bytes(1000)), 1009)
    tally.message(m.Request(1, UPDATE, 0, 0, 1), 45)
    tally.message(m.Have(UPDATE, (1,)), 43)
    tally.message(m.ManifestData(b"manifest"), 99)
    tally.message(m.Ping(1), 8)
    assert tally.bytes == {
        "requests": 9 + 45, "availability": 43, "manifests": 99, "edges": 8,
    }  # fmt: skip


def test_gossip_is_counted_by_topic() -> None:
    tally = ByteCounter()
    packet = rpc_pb2.RPC(
        publish=[
            rpc_pb2.Message(data=bytes(100), topicIDs=["/p2pfl-torrent/ab/have/peer"]),
            rpc_pb2.Message(data=bytes(200), topicIDs=["/p2pfl-torrent/ab/manifests"]),
            rpc_pb2.Message(data=bytes(300), topicIDs=["/p2pfl-torrent/ab/members"]),
        ]
    ).SerializeToString()
    tally.packet(packet)
    assert sum(tally.bytes.values()) == len(packet)
    assert tally.bytes["gossip of availability"] > 100
    assert tally.bytes["gossip of manifests"] > 200
    assert tally.bytes["gossip of members"] > 300
    assert 0 < tally.bytes["gossip's own"] < 20


def test_cpu_time_is_counted_by_module() -> None:
    assert purpose_of(None) == "the event loop"
    assert purpose_of(sys._getframe()) == "the event loop"
    found: list[str] = []

    def indices() -> Iterator[int]:
        found.append(purpose_of(sys._getframe()))
        yield 0

    Bitfield.from_indices(1, indices())  # code in core calls this function
    assert found == ["requests and pieces"]
