"""Another peer cannot crash, stall or fill a host through the parts of py-libp2p that it runs."""

import gc
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from types import FunctionType, ModuleType

import pytest
import trio
import trio.testing
from libp2p.crypto.keys import KeyType
from libp2p.crypto.pb import crypto_pb2
from libp2p.crypto.serialization import key_type_to_public_key_deserializer
from libp2p.host.ping import ID as PING
from libp2p.identity.identify.identify import ID as IDENTIFY
from libp2p.peer.id import ID
from libp2p.protocol_muxer.multiselect_communicator import MultiselectCommunicator
from libp2p.pubsub.gossipsub import PROTOCOL_ID_V12 as GOSSIP
from libp2p.pubsub.pb import rpc_pb2
from libp2p.security.noise.messages import NoiseHandshakePayload
from libp2p.security.noise.pb import noise_pb2
from libp2p.tools.anyio_service.trio_tasks import FunctionTask
from libp2p.utils import encode_delim, encode_uvarint

from p2pfl_torrent.overlay.connection.dialing import DialError, is_dialable
from p2pfl_torrent.overlay.connection.socket_bridge import socket_pair
from p2pfl_torrent.overlay.host import Host, HostError, open_host
from p2pfl_torrent.overlay.identity import Identity
from p2pfl_torrent.overlay.libp2p_messages import write_message
from p2pfl_torrent.overlay.limits import MAX_PROTOCOL_NAME, TokenBuckets
from p2pfl_torrent.overlay.peer_ids import libp2p_id
from p2pfl_torrent.overlay.pubsub.gossip import Gossip, open_gossip
from p2pfl_torrent.overlay.stream import Stream, StreamBroken
from tests.overlay.hosts import PATIENCE, a_gossiping_pair, a_host, a_pair, ask_echo, until

TOPIC = "swarm"
GREETING = encode_delim(b"/multistream/1.0.0")
AGREED_ON_NOISE = encode_delim(b"/noise")


# Negotiation


async def test_py_libp2p_reads_no_negotiation(monkeypatch: pytest.MonkeyPatch) -> None:
    readers = []
    read = MultiselectCommunicator.read

    async def record(communicator: MultiselectCommunicator) -> str:
        readers.append(communicator)
        return await read(communicator)

    monkeypatch.setattr(MultiselectCommunicator, "read", record)
    async with a_gossiping_pair(TOPIC) as (ours, _us, theirs, _them):
        assert await ask_echo(ours, theirs.peer_id, b"x") == b"x"
    assert not readers


async def test_an_overlong_answer_to_the_proposal_of_gossip_resets_the_stream() -> None:
    answered = []

    async def answer(net) -> None:
        await net.write(GREETING + encode_uvarint(MAX_PROTOCOL_NAME + 1))
        answered.append(net.muxed_stream)
        await trio.sleep_forever()

    async with a_pair() as (ours, theirs):
        theirs.network.set_stream_handler(answer)
        ours.network.connection_config.outbound_stream_protocol_negotiation_timeout = 3600
        async with open_gossip(ours):
            await until(lambda: bool(answered) and answered[0].reset_received)


# The handshake


@pytest.mark.parametrize("size", [0, 10, 200], ids=["empty", "too short", "not authentic"])
async def test_an_invalid_handshake_message_only_fails_the_dial(size: int, monkeypatch) -> None:
    monkeypatch.setattr("p2pfl_torrent.overlay.connection.ciphers.aes_is_fast", lambda: False)
    near, far = socket_pair()
    async with a_host() as host, near, far:
        await far.send_all(GREETING + AGREED_ON_NOISE + size.to_bytes(2) + b"x" * size)
        with pytest.raises(DialError, match="handshake"):
            await host.connect_over(near, Identity.ephemeral().peer_id)


async def test_an_rsa_key_is_refused_before_it_is_parsed(monkeypatch: pytest.MonkeyPatch) -> None:
    parsed: list[bytes] = []
    monkeypatch.setitem(key_type_to_public_key_deserializer, KeyType.RSA.value, parsed.append)
    key = crypto_pb2.PublicKey(key_type=crypto_pb2.RSA, data=b"any").SerializeToString()
    payload = noise_pb2.NoiseHandshakePayload(identity_key=key, identity_sig=b"any")
    serialize = NoiseHandshakePayload.serialize
    async with a_host() as host, a_host() as stranger:
        own_key = host.libp2p.get_public_key()
        monkeypatch.setattr(
            NoiseHandshakePayload,
            "serialize",
            lambda each: (
                serialize(each) if each.id_pubkey == own_key else payload.SerializeToString()
            ),
        )
        with pytest.raises(DialError):
            await stranger.connect(host.peer_id, host.addrs(), PATIENCE)
        assert not parsed
        with pytest.raises(DialError, match="no Ed25519 key"):
            await host.connect(stranger.peer_id, stranger.addrs(), PATIENCE)
    assert not parsed


async def test_a_key_without_its_proof_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    serialize = NoiseHandshakePayload.serialize
    async with a_host() as host, a_host() as forger, a_host() as absent:

        def claim_another_key(payload: NoiseHandshakePayload) -> bytes:
            if payload.id_pubkey == forger.libp2p.get_public_key():
                payload.id_pubkey = absent.libp2p.get_public_key()
            return serialize(payload)

        monkeypatch.setattr(NoiseHandshakePayload, "serialize", claim_another_key)
        with pytest.raises(DialError):
            await forger.connect(host.peer_id, host.addrs(), PATIENCE)
        with pytest.raises(DialError):
            await host.connect(absent.peer_id, [forger.addrs()[0].partition("/p2p/")[0]], PATIENCE)
        assert not host.connected_peers()


async def test_quic_is_neither_dialled_nor_accepted() -> None:
    address = "/ip4/127.0.0.1/udp/0/quic-v1"
    assert not is_dialable(Identity.ephemeral().peer_id, address)
    with pytest.raises(HostError):
        async with open_host(Identity.ephemeral(), [address]):
            pass


# py-libp2p's own protocols


async def test_a_host_offers_only_identify_and_ping_by_itself() -> None:
    async with a_host() as host:
        assert set(host.libp2p.get_mux().get_protocols()) == {IDENTIFY, PING}


async def test_a_peer_may_ping_on_two_streams() -> None:
    async with a_pair() as (ours, theirs):
        for _ in range(2):
            await ping(ours, theirs)
        for _ in range(2):  # a refusal does not make room
            with pytest.raises(StreamBroken):
                await ping(ours, theirs)


async def ping(visitor: Host, host: Host) -> None:
    stream = await visitor.open_stream(host.peer_id, PING, PATIENCE)
    await stream.write(b"x" * 32)
    assert await stream.read_exactly(32, PATIENCE) == b"x" * 32


# What a host keeps about another peer


@dataclass
class Neighbour:
    """A host without gossip of its own, which writes packets to the gossip of another host."""

    visitor: Host
    stream: Stream
    host: Host
    gossip: Gossip

    async def send(self, **fields: object) -> None:
        await write_message(self.stream, rpc_pb2.RPC(**fields))

    async def wait_until_handled(self) -> None:
        """Send a message that is dropped, and wait until it has been counted."""
        dropped = self.gossip.counters.dropped
        await self.send(publish=[{"topicIDs": [TOPIC]}])
        await until(lambda: self.gossip.counters.dropped > dropped)

    def holders(self, *keys: object) -> list[object]:
        """The sets and dictionaries of the host and its gossip that have one of these keys."""
        found: list[object] = []
        seen: dict[int, object] = {}
        pending: list[object] = [self.host, self.gossip]
        while pending:
            each = pending.pop()
            if id(each) in seen or isinstance(each, NOT_SEARCHED):
                continue
            seen[id(each)] = each
            if isinstance(each, dict | set) and any(key in each for key in keys):
                found.append(each)
            pending += gc.get_referents(each)
        return found


# Token buckets have a limit of their own. The others lead to the whole program.
NOT_SEARCHED = (TokenBuckets, type, ModuleType, FunctionType, trio.lowlevel.Task, trio.CancelScope)


@asynccontextmanager
async def a_neighbour() -> AsyncIterator[Neighbour]:
    async with a_pair() as (visitor, host), open_gossip(host) as gossip:
        await gossip.subscribe(TOPIC, lambda peer, data: None)
        stream = await visitor.open_stream(host.peer_id, GOSSIP, PATIENCE)
        yield Neighbour(visitor, stream, host, gossip)


async def test_nothing_is_kept_about_a_peer_that_has_left() -> None:
    async with a_neighbour() as neighbour:
        visitor = neighbour.visitor
        keys = (visitor.peer_id, libp2p_id(visitor.peer_id))
        await ping(visitor, neighbour.host)
        await neighbour.send(
            subscriptions=[{"subscribe": True, "topicid": TOPIC}],
            control={"graft": [{"topicID": TOPIC}], "idontwant": [{"messageIDs": [b"any"]}]},
        )
        await neighbour.wait_until_handled()
        assert neighbour.holders(*keys)
        gone = trio.Event()
        neighbour.host.on_disconnect(lambda peer: gone.set())
        await visitor.disconnect(neighbour.host.peer_id)
        await gone.wait()
        await trio.testing.wait_all_tasks_blocked()
        await neighbour.gossip._router._on_heartbeat()
        assert neighbour.holders(*keys) == []


async def test_a_graft_for_an_unknown_topic_leaves_no_entry() -> None:
    async with a_neighbour() as neighbour:
        await neighbour.send(control={"graft": [{"topicID": "invented"}]})
        await neighbour.wait_until_handled()
        assert neighbour.holders("invented") == []


async def test_the_subscriptions_of_a_neighbour_are_limited_across_packets() -> None:
    async with a_neighbour() as neighbour:
        for number in range(150):
            await neighbour.send(subscriptions=[{"subscribe": True, "topicid": str(number)}])
        await neighbour.wait_until_handled()
        assert len(neighbour.gossip._pubsub.peer_topics) == 100
        for number in range(150):
            await neighbour.send(subscriptions=[{"subscribe": False, "topicid": str(number)}])
        await neighbour.wait_until_handled()
        assert not neighbour.gossip._pubsub.peer_topics


async def reset_gossip_streams(neighbour: Neighbour, count: int) -> None:
    """Reset so many of the host's gossip streams. A GRAFT makes it write, and so open the next."""
    pubsub = neighbour.gossip._pubsub
    peer: ID = libp2p_id(neighbour.visitor.peer_id)
    send, receive = trio.open_memory_channel[Stream](count + 1)

    async def accept(stream: Stream) -> None:
        await stream.read_exactly(1, PATIENCE)
        await send.send(stream)
        await trio.sleep_forever()

    neighbour.visitor.set_handler(GOSSIP, accept)
    pubsub.add_peer(peer)
    with trio.fail_after(PATIENCE):
        for _ in range(count):
            await (await receive.receive()).reset()
            await neighbour.send(control={"graft": [{"topicID": "invented"}]})
        await receive.receive()


async def test_streams_that_a_neighbour_resets_are_not_kept() -> None:
    async with a_neighbour() as neighbour:
        await reset_gossip_streams(neighbour, 20)
        (conn,) = neighbour.host.network.get_connections()
        assert len(conn.get_streams()) == 2  # one in each direction


async def test_streams_that_a_neighbour_resets_leave_no_tasks() -> None:
    async with a_neighbour() as neighbour:
        await reset_gossip_streams(neighbour, 20)
        tasks = FunctionTask.iterate_tasks(*neighbour.gossip._pubsub.manager._root_tasks)
        assert len(list(tasks)) < 10
