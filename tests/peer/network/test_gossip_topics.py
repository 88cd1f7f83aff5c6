"""The gossip topics to which a peer subscribes, and what it publishes on them."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, cast

import pytest
import trio
import trio.testing

from p2pfl_torrent.core.exchange import exchange_events as ev
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.drivers.exchange_driver import ExchangeDriver
from p2pfl_torrent.drivers.membership_driver import MembershipDriver
from p2pfl_torrent.overlay.pubsub.gossip import Gossip, MessageCallback
from p2pfl_torrent.peer.network.gossip_topics import MAX_QUEUED, GossipTopics, have_topic

A, B, C = PeerId("a"), PeerId("b"), PeerId("c")
PREFIX = f"/p2pfl-torrent/{'00' * 16}"
HAVE = {peer: have_topic(bytes(32), peer) for peer in "abcdef"}
PUBLISHERS = {topic: peer for peer, topic in HAVE.items()}


class FakeGossip:
    """Records subscriptions and publications."""

    def __init__(self) -> None:
        self.subscribed: dict[str, MessageCallback] = {}
        self.published: list[tuple[str, bytes]] = []

    async def subscribe(
        self, topic: str, on_message: MessageCallback, *, publisher=None, is_one_hop=False
    ) -> None:
        await trio.lowlevel.checkpoint()
        assert topic not in self.subscribed
        assert publisher == PUBLISHERS.get(topic)
        assert is_one_hop == topic.endswith("/members")
        self.subscribed[topic] = on_message

    async def unsubscribe(self, topic: str) -> None:
        await trio.lowlevel.checkpoint()
        del self.subscribed[topic]

    async def publish(self, topic: str, data: bytes, *, to_all: bool = False) -> None:
        await trio.lowlevel.checkpoint()
        assert to_all == ("/have/" in topic)
        self.published.append((topic, data))

    @property
    def neighbours(self) -> set[str]:
        """The neighbours to whose availability the peer is subscribed."""
        return {PUBLISHERS[topic] for topic in self.subscribed if topic in PUBLISHERS}


class Receiver:
    """Receives messages in place of an exchange and a membership driver."""

    def __init__(self) -> None:
        self.received: list[Any] = []

    def feed(self, stimulus: ev.ExchangeEvent) -> None:
        self.received.append(stimulus)

    receive = feed

    def gossip_received(self, data: bytes, via: PeerId) -> None:
        self.received.append((via, data))


@asynccontextmanager
async def running_topics() -> AsyncIterator[tuple[FakeGossip, GossipTopics, Receiver]]:
    gossip, receiver = FakeGossip(), Receiver()
    topics = GossipTopics(cast(Gossip, gossip), bytes(32), A)
    async with trio.open_nursery() as nursery:
        exchange, driver = cast(ExchangeDriver, receiver), cast(MembershipDriver, receiver)
        nursery.start_soon(topics.run_subscriptions, exchange, driver)
        nursery.start_soon(topics.run_publisher)
        yield gossip, topics, receiver
        nursery.cancel_scope.cancel()


@pytest.mark.real_time
async def test_only_current_neighbours_topics_are_subscribed() -> None:
    async with running_topics() as (gossip, topics, _):
        for neighbours in ({B, C}, {C}, {A, C}, set(), {B}):
            topics.set_neighbours(neighbours)
            await trio.testing.wait_all_tasks_blocked()
            assert gossip.neighbours == neighbours
        topics.set_neighbours({C})  # changed again before the first change is complete
        await trio.lowlevel.checkpoint()
        topics.set_neighbours({A})
        await trio.testing.wait_all_tasks_blocked()
        assert gossip.neighbours == {A}
        assert topics.members in gossip.subscribed
    await topics.unsubscribe_all()
    assert gossip.subscribed == {}


@pytest.mark.real_time
async def test_messages_are_passed_to_their_receivers() -> None:
    async with running_topics() as (gossip, topics, receiver):
        topics.set_neighbours({B})
        await trio.testing.wait_all_tasks_blocked()
        gossip.subscribed[f"{PREFIX}/manifests"]("b", b"1")
        gossip.subscribed[f"{PREFIX}/members"]("b", b"2")
        gossip.subscribed[HAVE["b"]]("b", b"3")
        assert receiver.received == [
            ev.ManifestGossip(B, b"1"),
            (B, b"2"),
            ev.AvailabilityGossip(B, b"3"),
        ]


@pytest.mark.real_time
async def test_the_queue_of_messages_to_publish_is_limited() -> None:
    async with running_topics() as (gossip, topics, _):
        await trio.testing.wait_all_tasks_blocked()
        topics.queue_manifest(b"1")
        topics.queue_availability(b"2")
        await trio.testing.wait_all_tasks_blocked()
        assert gossip.published == [(f"{PREFIX}/manifests", b"1"), (HAVE["a"], b"2")]
        for _ in range(MAX_QUEUED + 10):
            topics.queue_availability(b"3")
        await trio.testing.wait_all_tasks_blocked()
        assert gossip.published.count((HAVE["a"], b"3")) == MAX_QUEUED + 1  # one was being awaited


def test_the_topic_of_announcements_is_that_of_the_specification():
    page = Path(__file__).parents[3] / "docs" / "specs" / "README.md"
    assert f"`{have_topic(bytes(32), 'a')}`" in page.read_text("utf-8")
