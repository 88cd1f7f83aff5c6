"""A bootstrap node: its addresses, and peers that break its protocols."""

import base64
import logging
import socket
import string
from functools import partial
from pathlib import Path

import base58
import pytest
import trio

from p2pfl_torrent import ConfigError, PeerConfig
from p2pfl_torrent.core.membership.member_messages import PROTOCOL_ID as MEMBERS
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.drivers.interfaces import EdgeClosedError
from p2pfl_torrent.overlay.host import open_host
from p2pfl_torrent.overlay.identity import Identity
from p2pfl_torrent.peer.bootstrap_node import serve_bootstrap
from p2pfl_torrent.peer.node import swarm_discovery
from p2pfl_torrent.peer.node.swarm_discovery import parse_bootstrap
from p2pfl_torrent.protocols.admission_protocol import PROTOCOL_ID as ADMISSION
from tests.peer.strangers import counted
from tests.peer.swarms import TEST_TIMEOUT, Member, all_done, at_once, config, identities, until

LOOPBACK = ["/ip4/127.0.0.1/tcp/0"]


def _as_cid(peer_id: str, base: str) -> str:
    """A PeerId as a CIDv1 with the codec libp2p-key, as IPFS tools print it."""
    cid = b"\x01\x72" + base58.b58decode(peer_id)
    if base == "base32":
        return "b" + base64.b32encode(cid).decode().rstrip("=").lower()
    number, digits = int.from_bytes(cid, "big"), ""
    while number:
        number, digit = divmod(number, 36)
        digits = (string.digits + string.ascii_lowercase)[digit] + digits
    return "k" + digits


@pytest.mark.parametrize(("base", "prefix"), [("base36", "k51"), ("base32", "bafz")])
async def test_an_address_may_contain_the_peer_id_as_a_cid(base: str, prefix: str) -> None:
    async with open_host(Identity.ephemeral(), LOOPBACK) as node:
        prefix_of_address = node.addrs()[0].removesuffix(node.peer_id)
        address = prefix_of_address + _as_cid(node.peer_id, base)
        assert address.startswith(prefix_of_address + prefix)
        settings = PeerConfig().with_values(network__bootstrap=[address])
        [(peer, found_address)] = parse_bootstrap(settings.network.bootstrap)
        assert peer == node.peer_id
        async with open_host(Identity.ephemeral(), []) as host:
            await host.connect(peer, [found_address], TEST_TIMEOUT)


def test_a_host_name_with_an_underscore_is_an_explained_error() -> None:
    address = f"/dns4/my_hub/tcp/4001/p2p/{Identity.ephemeral().peer_id}"
    with pytest.raises(ConfigError, match="host names have letters, digits, hyphens and dots"):
        parse_bootstrap([address])


async def test_a_peer_that_breaks_a_protocol_is_disconnected_and_nothing_is_logged(
    caplog: pytest.LogCaptureFixture,
) -> None:
    found: list[tuple[PeerId, str]] = []
    async with trio.open_nursery() as nursery:
        nursery.start_soon(
            serve_bootstrap, LOOPBACK, None, lambda addrs: found.extend(parse_bootstrap(addrs))
        )
        await until(lambda: bool(found))
        [(node, address)] = found
        async with open_host(Identity.ephemeral(), []) as stranger:
            for protocol in (MEMBERS, ADMISSION):
                await stranger.connect(node, [address], TEST_TIMEOUT)
                incomplete = await stranger.open_stream(node, protocol, TEST_TIMEOUT)
                await incomplete.write(counted(b"half a question", 100))
                await incomplete.reset()
                malformed = await stranger.open_stream(node, protocol, TEST_TIMEOUT)
                await malformed.write(counted(b"\xc1" * 30))
                await until(lambda: not stranger.connected_peers())
        nursery.cancel_scope.cancel()
    assert [record for record in caplog.records if record.levelno >= logging.WARNING] == []


async def test_listed_peers_are_admitted_although_their_first_answers_come_too_late(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ask_peer = swarm_discovery.ask_peer
    have_asked = set()

    async def lose_first_answer(host, *arguments):
        answer = await ask_peer(host, *arguments)
        if host.peer_id not in have_asked:
            have_asked.add(host.peer_id)
            raise EdgeClosedError("no answer in time")
        return answer

    monkeypatch.setattr(swarm_discovery, "ask_peer", lose_first_answer)
    sections = {"security": {"admission": "allowlist", "allow": identities(tmp_path, 2)}}
    addresses = []
    async with trio.open_nursery() as nursery:
        nursery.start_soon(serve_bootstrap, LOOPBACK, None, addresses.extend)
        await until(lambda: bool(addresses))
        members = [
            Member(config(2, addresses, str(tmp_path / str(n)), sections), n) for n in (1, 2)
        ]
        for member in members:
            nursery.start_soon(member.take_part, at_once)
        await all_done(members)
        nursery.cancel_scope.cancel()
    assert [len(member.reports) for member in members] == [2, 2]


async def started(state_dir: Path, warnings: list[str]) -> str:
    """Start a node, stop it again, and return its address."""
    found: list[str] = []
    async with trio.open_nursery() as nursery:
        nursery.start_soon(
            partial(serve_bootstrap, LOOPBACK, state_dir, found.extend, warn=warnings.append)
        )
        await until(lambda: bool(found))
        nursery.cancel_scope.cancel()
    return found[0]


@pytest.mark.real_time
async def test_a_node_keeps_the_port_that_it_has_chosen_or_says_why_not(tmp_path: Path) -> None:
    warnings: list[str] = []
    first = await started(tmp_path, warnings)
    assert await started(tmp_path, warnings) == first
    assert not warnings
    port = int(first.split("/")[4])
    with socket.create_server(("127.0.0.1", port)):
        second = await started(tmp_path, warnings)
    assert await started(tmp_path, warnings) == second != first
    [warning] = warnings
    assert warning.startswith(f"Port {port}, which this node had before, is taken.")
