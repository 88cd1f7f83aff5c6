"""A relay in ``network.relay_nodes`` that cannot carry chunks is named, with the reason."""

import json
from functools import partial

import pytest
import trio
from libp2p.relay.circuit_v2.pb import circuit_pb2 as pb
from torch import nn

from p2pfl_torrent import AsyncPeer, PeerConfig, WarningIssued
from p2pfl_torrent.cli import main
from p2pfl_torrent.overlay.libp2p_messages import write_message
from p2pfl_torrent.overlay.reach import relay_server
from p2pfl_torrent.peer.bootstrap_node import serve_bootstrap
from tests.overlay.hosts import LOOPBACK
from tests.overlay.relays import a_relay

SECP256K1 = "/ip4/127.0.0.1/tcp/1/p2p/16Uiu2HAmLhLvBoYaoZfaMUKuibM6ac163GwKY74c5kiSLg5KvLpY"

pytestmark = pytest.mark.filterwarnings("ignore::p2pfl_torrent.P2PFLWarning")


def limit_relays(monkeypatch: pytest.MonkeyPatch, **limit: int) -> None:
    async def write_with_limit(stream, message) -> None:
        message.limit.CopyFrom(pb.Limit(**limit))
        await write_message(stream, message)

    monkeypatch.setattr(relay_server, "write_message", write_with_limit)


async def first_warning(count: int, **values: object) -> str:
    """Start peers that accept no connections, and return the first one's first warning."""
    config = PeerConfig().with_values(network__listen=[], federate__client_num=3)
    peers = [AsyncPeer(config.with_values(**values), nn.Linear(2, 2)) for _ in range(count)]
    events, warnings = peers[0].events(), []

    async def join(peer: AsyncPeer) -> None:
        async with peer:
            await trio.sleep_forever()

    async with trio.open_nursery() as nursery:
        for peer in peers:
            nursery.start_soon(join, peer)
        while not warnings:
            await trio.sleep(0.01)
            warnings = [event for event in events.drain() if isinstance(event, WarningIssued)]
        nursery.cancel_scope.cancel()
    return warnings[0].message


async def test_a_relay_with_another_kind_of_key_is_named() -> None:
    warning = await first_warning(1, network__relay_nodes=SECP256K1)
    assert warning.startswith(f"network.relay_nodes: {SECP256K1} does not relay")
    assert "Ed25519" in warning


@pytest.mark.real_time
@pytest.mark.parametrize(
    ("limit", "state", "text"),
    [
        ({}, "works", "relays"),
        ({"data": 128 << 10, "duration": 120}, "missing", "carries only 131,072 bytes and 120 s"),
        ({"duration": 120}, "missing", "ends each connection after 120 s"),
    ],
)
async def test_doctor_names_the_limit_of_a_relay(limit, state, text, tmp_path, monkeypatch) -> None:
    limit_relays(monkeypatch, **limit)
    file, result = tmp_path / "swarm.yaml", tmp_path / "result.json"
    for slow in ("check_system", "check_extras", "check_testnet"):
        monkeypatch.setattr(f"p2pfl_torrent.cli.commands.doctor_command.{slow}", list)
    async with a_relay() as relay:
        file.write_text(f"network: {{relay_nodes: {relay.host.addrs()[0]}}}")
        await trio.to_thread.run_sync(partial(main, ["doctor", str(file), "--json", str(result)]))
    [found] = [one for one in json.loads(result.read_text())["findings"] if one["name"] == "relay"]
    assert found["state"] == state
    assert text in found["text"]


async def test_peers_name_the_limit_that_keeps_them_apart(monkeypatch, processor_clock) -> None:
    limit_relays(monkeypatch, data=128 << 10)
    async with trio.open_nursery() as nursery:
        send, receive = trio.open_memory_channel(1)
        nursery.start_soon(serve_bootstrap, LOOPBACK, None, send.send_nowait)
        warning = await first_warning(2, network__bootstrap=await receive.receive())
        nursery.cancel_scope.cancel()
    assert warning.startswith("The relay carries only 131,072 bytes")
