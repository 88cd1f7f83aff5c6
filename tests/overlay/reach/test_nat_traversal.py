"""Peers that cannot be dialled reach each other through relays, and then directly."""

import os
from ipaddress import ip_interface

import pytest
import trio
from libp2p.peer.id import ID
from libp2p.relay.circuit_v2.pb import circuit_pb2 as pb

from p2pfl_torrent.core.peers import is_hidden
from p2pfl_torrent.overlay.connection.dialing import DialError
from p2pfl_torrent.overlay.libp2p_messages import write_message
from p2pfl_torrent.overlay.reach import circuits, nat_traversal, relay_server
from p2pfl_torrent.overlay.reach.autonat import MAX_TESTS_PER_MINUTE, AutonatClient, serve_autonat
from p2pfl_torrent.overlay.reach.circuits import RelayRefusedError
from p2pfl_torrent.overlay.reach.observed_address import request_observation
from p2pfl_torrent.overlay.reach.reachability_check import Verdict
from p2pfl_torrent.overlay.reach.relay_server import RelayLimits
from p2pfl_torrent.overlay.stream import Stream
from tests.overlay.hosts import ECHO, LOOPBACK, PATIENCE, a_host, a_pair, ask_echo, until
from tests.overlay.relays import a_hidden_peer, a_relay


async def test_hidden_peers_talk_through_a_relay_and_then_through_the_other() -> None:
    async with (
        a_relay() as first,
        a_relay() as second,
        a_hidden_peer(first, second) as (ours, our_traversal),
        a_hidden_peer(first, second) as (theirs, traversal),
    ):
        assert traversal.status == "hidden"
        addrs, data = traversal.addrs, os.urandom(2 << 20)
        await ours.connect(theirs.peer_id, addrs, PATIENCE)
        assert await ask_echo(ours, theirs.peer_id, data) == data
        assert our_traversal.circuits.bytes.down > len(data)
        used, spare = sorted(
            (first, second), key=lambda relay: relay.host.peer_id != ours.relay_of(theirs.peer_id)
        )
        assert used.server.bytes_forwarded > 2 * len(data)

        for listener in used.host.network.listeners.values():
            await listener.close()
        used.host.network.close_sockets()
        await until(lambda: traversal.relays == (spare.host.peer_id,))
        await until(lambda: ours.path_to(theirs.peer_id) is None)
        await ours.connect(theirs.peer_id, addrs, PATIENCE)
        assert ours.relay_of(theirs.peer_id) == spare.host.peer_id
        assert await ask_echo(ours, theirs.peer_id, b"again") == b"again"


async def test_a_peer_reserves_again_when_its_address_is_gone(
    monkeypatch: pytest.MonkeyPatch, processor_clock
) -> None:
    interfaces = {ip_interface("127.0.0.1/8")}
    monkeypatch.setattr(nat_traversal, "local_interfaces", lambda: frozenset(interfaces))
    async with a_relay() as relay, a_hidden_peer(relay) as (host, traversal):
        before = host.path_to(relay.host.peer_id)
        interfaces.clear()
        await until(lambda: host.path_to(relay.host.peer_id) not in (None, before))
        await until(lambda: traversal.relays == (relay.host.peer_id,))


async def test_peers_that_dial_each_other_at_once_share_one_circuit(processor_clock) -> None:
    async with (
        a_relay() as relay,
        a_hidden_peer(relay) as (ours, our_traversal),
        a_hidden_peer(relay) as (theirs, their_traversal),
    ):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(ours.connect, theirs.peer_id, their_traversal.addrs, PATIENCE)
            nursery.start_soon(theirs.connect, ours.peer_id, our_traversal.addrs, PATIENCE)
        assert await ask_echo(ours, theirs.peer_id, b"once") == b"once"
        assert len(our_traversal.circuits._inbound + their_traversal.circuits._inbound) == 1


async def test_a_peer_without_a_relay_announces_that_it_is_hidden() -> None:
    async with a_hidden_peer() as (ours, _), a_hidden_peer() as (theirs, traversal):
        assert is_hidden(traversal.addrs)
        with pytest.raises(DialError, match="accepts no connections, and has no relay"):
            await ours.connect(theirs.peer_id, traversal.addrs, PATIENCE)


async def test_a_relay_that_does_not_know_the_peers_is_told_and_asked_again() -> None:
    async with (
        a_relay() as relay,
        a_hidden_peer(relay) as (ours, our_traversal),
        a_hidden_peer(relay) as (theirs, traversal),
    ):

        async def introduce(node: str) -> None:
            relay.members.add(ours.peer_id)

        relay.members.remove(ours.peer_id)
        our_traversal.circuits.introduce = introduce
        await ours.connect(theirs.peer_id, traversal.addrs, PATIENCE)


async def test_circuits_are_accepted_only_from_configured_relays() -> None:
    async with a_hidden_peer() as (target, _), a_relay() as relay:
        await target.connect(relay.host.peer_id, relay.host.addrs(), PATIENCE)
        relay.members.add(target.peer_id)
        await relay.reserve(target)
        with pytest.raises(RelayRefusedError, match="does not answer it"):
            await relay.circuit(await relay.client(), target)


@pytest.mark.thorough
async def test_a_circuit_is_closed_when_it_is_unused_or_its_relay_is_silent(
    monkeypatch: pytest.MonkeyPatch, processor_clock
) -> None:
    async with (
        a_relay() as relay,
        a_hidden_peer(relay) as (ours, _),
        a_hidden_peer(relay) as (theirs, traversal),
    ):
        await ours.connect(theirs.peer_id, traversal.addrs, PATIENCE)
        await until(lambda: ours.connected_peers() == {relay.host.peer_id})

        await ours.connect(theirs.peer_id, traversal.addrs, PATIENCE)
        await ours.open_stream(theirs.peer_id, ECHO, PATIENCE)
        [frozen] = relay.host.network.open_connections(ID.from_base58(ours.peer_id))
        monkeypatch.setattr(frozen.muxed_conn, "data_received", lambda data: None)
        await until(lambda: ours.path_to(theirs.peer_id) is None)


async def test_an_unused_circuit_makes_room_for_another(processor_clock) -> None:
    async with (
        a_relay(RelayLimits(circuits_per_peer=1)) as relay,
        a_hidden_peer(relay) as (ours, our_traversal),
        a_hidden_peer(relay) as (first, at_first),
        a_hidden_peer(relay) as (second, at_second),
    ):
        await ours.connect(first.peer_id, at_first.addrs, PATIENCE)
        await until(lambda: any(our_traversal.circuits._unused_for.values()))
        with trio.fail_after(circuits.UNUSED_TIMEOUT / 2):  # before it would be closed anyway
            await ours.connect(second.peer_id, at_second.addrs, PATIENCE)
        assert first.peer_id not in ours.connected_peers()


@pytest.mark.parametrize("data_limit", [0, 128 << 10])
async def test_a_circuit_is_replaced_by_a_direct_connection(
    data_limit: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def send_status(stream: Stream, status: pb.Status.ValueType) -> None:
        limit = pb.Limit(data=data_limit)
        await write_message(stream, pb.HopMessage(type="STATUS", status=status, limit=limit))

    monkeypatch.setattr(relay_server, "_send_status", send_status)
    async with (
        a_relay() as relay,
        a_hidden_peer(relay, listen=LOOPBACK) as (ours, _),
        a_hidden_peer(relay, listen=LOOPBACK) as (theirs, traversal),
    ):
        traversal._set_verdict(Verdict("hidden"))
        await until(lambda: bool(traversal.relays))
        await ours.connect(theirs.peer_id, traversal.addrs[-1:], PATIENCE)
        if not data_limit:  # else the dial has waited for the direct connection
            await until(lambda: not ours.relay_of(theirs.peer_id))
        data = os.urandom(1 << 20)
        assert await ask_echo(ours, theirs.peer_id, data) == data
        assert relay.server.bytes_forwarded < 16 << 10


async def test_a_node_on_this_machine_is_not_asked_for_a_test_or_a_reservation() -> None:
    async with a_relay() as relay, a_hidden_peer(relay, listen=LOOPBACK) as (host, traversal):
        await host.connect(relay.host.peer_id, relay.host.addrs(), PATIENCE)
        assert await traversal._check.run(lambda guess: None) == Verdict("untested")
        assert traversal.addrs == host.addrs()


async def test_autonat_dials_only_the_asking_address_and_only_so_often() -> None:
    async with a_pair() as (ours, node), a_host() as another:
        client = AutonatClient(ours)

        async def test(address: str) -> bool | None:
            return await client.can_be_dialled(ours, node.peer_id, address.partition("/p2p/")[0])

        assert await test(ours.addrs()[0]) is None  # the node does not offer tests yet
        serve_autonat(node)
        observed = (await request_observation(ours, node.peer_id)).observed
        assert observed is not None
        assert observed[0] == "127.0.0.1"
        assert await test(ours.addrs()[0]) is True
        assert await test(another.addrs()[0]) is False
        elsewhere = ours.addrs()[0].replace("127.0.0.1", "127.0.0.2")
        for _ in range(MAX_TESTS_PER_MINUTE):
            assert await test(elsewhere) is None
        assert await test(ours.addrs()[0]) is None
