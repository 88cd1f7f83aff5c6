"""Gossip between real hosts."""

from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field
from itertools import combinations

import pytest
import trio
from libp2p.pubsub.pb import rpc_pb2
from libp2p.pubsub.pubsub import Pubsub

from p2pfl_torrent.core.errors import LocalProtocolError
from p2pfl_torrent.overlay.host import Host
from p2pfl_torrent.overlay.peer_ids import libp2p_id
from p2pfl_torrent.overlay.pubsub.gossip import MAX_MESSAGE_DATA, Gossip, GossipLimits, open_gossip
from tests.overlay.hosts import ECHO, PATIENCE, a_gossiping_pair, a_host, a_pair, ask_echo, until

TOPIC = "swarm"


@dataclass
class Node:
    host: Host
    gossip: Gossip
    received: list[tuple[str, bytes]] = field(default_factory=list)

    def on_message(self, peer: str, data: bytes) -> None:
        self.received.append((peer, data))


@asynccontextmanager
async def a_swarm(size: int, links: Sequence[tuple[int, int]]) -> AsyncIterator[list[Node]]:
    """Connected nodes that are subscribed to TOPIC and know this of their neighbours."""
    async with AsyncExitStack() as stack:
        nodes = []
        for _ in range(size):
            host = await stack.enter_async_context(a_host())
            node = Node(host, await stack.enter_async_context(open_gossip(host)))
            await node.gossip.subscribe(TOPIC, node.on_message)
            nodes.append(node)
        async with trio.open_nursery() as nursery:
            for a, b in links:
                host = nodes[b].host
                nursery.start_soon(nodes[a].host.connect, host.peer_id, host.addrs(), PATIENCE)
        for a, b in links:
            one, other = nodes[a], nodes[b]
            await until(lambda o=one, p=other.host.peer_id: p in o.gossip.neighbours(TOPIC))  # type: ignore[misc]
            await until(lambda o=other, p=one.host.peer_id: p in o.gossip.neighbours(TOPIC))  # type: ignore[misc]
        yield nodes


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("name", "links"),
    [
        ("ring", [(n, (n + 1) % 6) for n in range(6)]),
        ("full", list(combinations(range(6), 2))),
        ("star", [(0, n) for n in range(1, 6)]),
    ],
)
async def test_every_node_receives_all_messages_once(
    name: str, links: list[tuple[int, int]]
) -> None:
    async with a_swarm(6, links) as nodes:
        for number, node in enumerate(nodes):
            await node.gossip.publish(TOPIC, f"from {number}".encode())
        sent = {(node.host.peer_id, f"from {n}".encode()) for n, node in enumerate(nodes)}
        for node in nodes:
            others = {message for message in sent if message[0] != node.host.peer_id}
            await until(lambda h=node.received, o=others: set(h) >= o)  # type: ignore[misc]
            # Each message once, with the id of its publisher.
            assert sorted(node.received) == sorted(others)
            assert node.gossip.counters.published == 1
            assert node.gossip.counters.delivered == 5
            assert node.gossip.counters.dropped == 0


async def test_burst_of_a_hundred_messages_arrives() -> None:
    async with a_swarm(3, [(0, 1), (1, 2)]) as (first, _relay, last):
        sent = [f"{number}".encode() for number in range(100)]
        for data in sent:
            await first.gossip.publish(TOPIC, data)
            await trio.lowlevel.checkpoint()
        await until(lambda: len(last.received) == 100)
        assert sorted(data for _, data in last.received) == sorted(sent)


async def test_message_size_is_limited() -> None:
    async with a_swarm(2, [(0, 1)]) as (first, last):
        await first.gossip.publish(TOPIC, bytes(MAX_MESSAGE_DATA))
        await until(lambda: last.received == [(first.host.peer_id, bytes(MAX_MESSAGE_DATA))])
        with pytest.raises(LocalProtocolError, match="announce a hash"):
            await first.gossip.publish(TOPIC, bytes(MAX_MESSAGE_DATA + 1))
        assert first.gossip.counters.published == 1


async def test_publish_without_subscription() -> None:
    async with a_swarm(2, [(0, 1)]) as (first, last):
        await last.gossip.subscribe("availability", last.on_message)
        await until(lambda: first.gossip.neighbours("availability") == {last.host.peer_id})
        await first.gossip.publish("availability", b"have")
        await until(lambda: last.received == [(first.host.peer_id, b"have")])


async def test_single_publisher_reaches_neighbours_only() -> None:
    """In a full mesh, a message of a normal topic arrives some three times."""
    links = [(0, 1), (0, 2), (0, 3), (0, 4), (4, 5)]
    async with a_swarm(6, links) as (first, *others):
        for node in others:
            await node.gossip.subscribe(
                "availability", node.on_message, publisher=first.host.peer_id
            )
        *near, far = others
        names = {node.host.peer_id for node in near}
        await until(lambda: first.gossip.neighbours("availability") == names)
        sent = [(first.host.peer_id, b"%d" % number) for number in range(20)]
        for _, data in sent:
            await first.gossip.publish("availability", data, to_all=True)
        # Messages that are forwarded arrive in this order.
        await first.gossip.publish(TOPIC, b"the end")
        await until(lambda: all(len(node.received) > 20 for node in near) and len(far.received) > 0)
        assert all(node.received[:20] == sent for node in near)
        assert far.received == [(first.host.peer_id, b"the end")]
        # The subscription is announced to the publisher only. Announcing it to all would take n³
        # messages.
        assert not any(node.gossip.neighbours("availability") for node in others)


async def test_no_other_neighbour_can_publish_for_a_single_publisher() -> None:
    async with a_swarm(3, [(0, 1), (1, 2)]) as (first, middle, forger):
        await middle.gossip.subscribe("have", middle.on_message, publisher=first.host.peer_id)
        receiver = libp2p_id(middle.host.peer_id)
        for origin in (first, forger):
            from_id = libp2p_id(origin.host.peer_id).to_bytes()
            message = rpc_pb2.Message(data=b"x", topicIDs=["have"], from_id=from_id, seqno=bytes(8))
            forger.gossip._router.send_rpc(receiver, rpc_pb2.RPC(publish=[message]))
        await until(lambda: middle.gossip.counters.dropped == 2)
        assert not middle.received


async def test_a_message_for_the_mesh_makes_one_hop_and_spares_those_that_have_it() -> None:
    async with a_swarm(4, [(0, 1), (0, 2), (1, 3)]) as nodes:
        first, near, holder, far = nodes
        for node in nodes:
            await node.gossip.subscribe("members", node.on_message, is_one_hop=True)
        await until(lambda: len(first.gossip.neighbours("members")) == 2)
        await first.gossip.send_to_mesh("members", b"news", except_to=[holder.host.peer_id])
        await first.gossip.publish(TOPIC, b"the end")
        end = first.host.peer_id, b"the end"
        await until(lambda: all(end in node.received for node in (near, holder, far)))
        assert near.received == [(first.host.peer_id, b"news"), end]
        assert holder.received == far.received == [end]


async def test_a_message_for_the_mesh_cannot_name_another_sender() -> None:
    async with a_swarm(3, [(0, 1), (1, 2)]) as (first, middle, forger):
        await middle.gossip.subscribe("members", middle.on_message, is_one_hop=True)
        message = first.gossip._pubsub.unsigned("members", b"x")
        receiver = libp2p_id(middle.host.peer_id)
        forger.gossip._router.send_rpc(receiver, rpc_pb2.RPC(publish=[message]))
        await until(lambda: middle.gossip.counters.dropped == 1)
        assert not middle.received


async def test_single_publisher_learns_of_subscriptions_and_their_end() -> None:
    async with a_host() as one, a_host() as other:
        async with open_gossip(one) as first, open_gossip(other) as last:
            node = Node(other, last)
            await last.subscribe("availability", node.on_message, publisher=one.peer_id)
            await one.connect(other.peer_id, other.addrs(), PATIENCE)  # after the subscription
            await until(lambda: first.neighbours("availability") == {other.peer_id})
            await first.publish("availability", b"have", to_all=True)
            await until(lambda: node.received == [(one.peer_id, b"have")])
            await last.unsubscribe("availability")
            await until(lambda: first.neighbours("availability") == set())
            await last.subscribe("availability", node.on_message, publisher=one.peer_id)
            await until(lambda: first.neighbours("availability") == {other.peer_id})


async def test_unsubscribe() -> None:
    async with a_swarm(2, [(0, 1)]) as (first, last):
        with pytest.raises(LocalProtocolError, match="subscribed to swarm already"):
            await last.gossip.subscribe(TOPIC, last.on_message)
        await last.gossip.subscribe("other", last.on_message)
        await last.gossip.unsubscribe(TOPIC)
        await last.gossip.unsubscribe(TOPIC)
        assert last.gossip.topics == {"other"}
        await until(lambda: first.gossip.neighbours(TOPIC) == set())
        await until(lambda: first.gossip.neighbours("other") == {last.host.peer_id})
        await first.gossip.publish(TOPIC, b"unheard")
        await first.gossip.publish("other", b"heard")
        await until(lambda: last.received == [(first.host.peer_id, b"heard")])


async def test_late_subscriber_gets_recent_messages() -> None:
    async with a_swarm(2, [(0, 1)]) as (first, last):
        await first.gossip.subscribe("late", first.on_message)
        await first.gossip.publish("late", b"a moment ago")
        await last.gossip.subscribe("late", last.on_message)
        await until(lambda: last.received == [(first.host.peer_id, b"a moment ago")])


@pytest.mark.parametrize("first", [True, False])
async def test_gossip_started_after_connecting(first: bool) -> None:
    async with a_pair() as (ours, theirs):
        one, other = (ours, theirs) if first else (theirs, ours)
        await until(lambda: one.connected_peers() == {other.peer_id})
        async with open_gossip(one) as early:
            await early.subscribe(TOPIC, lambda peer, data: None)
            assert await ask_echo(ours, theirs.peer_id, b"meanwhile") == b"meanwhile"
            async with open_gossip(other) as late:
                await late.subscribe(TOPIC, lambda peer, data: None)
                await until(lambda: early.neighbours(TOPIC) == {other.peer_id})
                await until(lambda: late.neighbours(TOPIC) == {one.peer_id})


async def test_gossip_continues_after_one_of_two_connections_closed() -> None:
    async with a_host() as one, a_host() as other, open_gossip(one) as a, open_gossip(other) as b:
        left, right = Node(one, a), Node(other, b)
        for node in (left, right):
            await node.gossip.subscribe(TOPIC, node.on_message)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(one.connect, other.peer_id, other.addrs(), PATIENCE)
            nursery.start_soon(other.connect, one.peer_id, one.addrs(), PATIENCE)
        await until(lambda: a.neighbours(TOPIC) == {other.peer_id})
        await until(lambda: b.neighbours(TOPIC) == {one.peer_id})
        used = a._pubsub.peers[next(iter(a._pubsub.peers))].muxed_conn
        (conn,) = [c for c in one.network.get_connections() if c.muxed_conn is used]
        await one.network.close_connection(conn)
        if (
            not one.connected_peers()
        ):  # only one of the dials succeeded, so there was only one connection
            await one.connect(other.peer_id, other.addrs(), PATIENCE)

        async def sent(by: Node, to: Node, data: bytes) -> None:
            with trio.fail_after(PATIENCE):
                while (by.host.peer_id, data) not in to.received:
                    await by.gossip.publish(TOPIC, data)
                    await trio.sleep(0.05)

        await sent(left, right, b"to the right")
        await sent(right, left, b"to the left")


async def test_messages_above_the_rate_are_dropped() -> None:
    limits = GossipLimits(messages_per_second=0.001, message_burst=5)
    async with a_pair() as (ours, theirs):
        async with open_gossip(ours) as us, open_gossip(theirs, limits) as them:
            node = Node(theirs, them)
            await us.subscribe(TOPIC, lambda peer, data: None)
            await them.subscribe(TOPIC, node.on_message)
            await until(lambda: us.neighbours(TOPIC) == {theirs.peer_id})
            for number in range(10):
                await us.publish(TOPIC, bytes([number]))
            # More than five, since it requests the dropped messages after an IHAVE and drops them
            # again.
            await until(lambda: them.counters.dropped >= 5)
            assert len(node.received) == 5


async def test_sequence_numbers_are_not_repeated_after_a_restart() -> None:
    async with a_pair() as (ours, theirs), open_gossip(theirs) as them:
        node = Node(theirs, them)
        await them.subscribe(TOPIC, node.on_message)
        for number in range(3):
            async with open_gossip(ours) as us:
                await until(lambda u=us: u.neighbours(TOPIC) == {theirs.peer_id})  # type: ignore[misc]
                for _ in range(5):
                    await us.publish(TOPIC, b"again")
                await until(lambda n=number: len(node.received) == 5 * (n + 1))  # type: ignore[misc]


async def test_host_continues_after_gossip_ended() -> None:
    async with a_gossiping_pair(TOPIC) as (ours, _us, theirs, _them):
        assert await ask_echo(ours, theirs.peer_id, b"x") == b"x"
    with pytest.raises(ZeroDivisionError):
        async with a_host() as host, open_gossip(host):
            raise ZeroDivisionError
    async with a_host() as host:
        async with open_gossip(host):
            pass
        assert ECHO not in host.libp2p.get_mux().get_protocols()


async def test_a_stream_is_opened_again_if_a_refusal_crosses_the_admission(monkeypatch) -> None:
    open_stream = Pubsub._handle_new_peer
    refused = set()

    async def refuse_once(pubsub, peer_id):
        if pubsub not in refused:
            refused.add(pubsub)
            pubsub.add_peer(peer_id)  # as when the peer is admitted, or its own stream arrives
            await trio.lowlevel.checkpoint()
            raise ConnectionRefusedError
        await open_stream(pubsub, peer_id)

    monkeypatch.setattr(Pubsub, "_handle_new_peer", refuse_once)
    async with a_swarm(2, [(0, 1)]) as (one, other):
        await one.gossip.publish(TOPIC, b"news")
        await until(lambda: bool(other.received))
    assert len(refused) == 2
