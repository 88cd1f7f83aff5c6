"""The gossip topics of one peer in one swarm: subscribes to them and publishes on them."""

import base64
import hashlib
from collections.abc import Collection

import trio

from p2pfl_torrent.core.exchange import exchange_events as ev
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.drivers.exchange_driver import ExchangeDriver
from p2pfl_torrent.drivers.membership_driver import MembershipDriver
from p2pfl_torrent.overlay.pubsub.gossip import Gossip, MessageCallback

MAX_QUEUED = 64  # messages; further ones are dropped, since neighbours also exchange this data


def have_topic(swarm_id: bytes, peer: PeerId) -> str:
    """Return the topic of a peer's announcements. It is short, since each message carries it."""
    digest = hashlib.sha256(swarm_id + peer.encode()).digest()
    return f"/have/{base64.urlsafe_b64encode(digest[:9]).decode()}"


class GossipTopics:
    """Subscribes to the topics for manifests, members, and the neighbours' availability.

    Attributes:
        members: the topic for signed statements about members.
    """

    def __init__(self, gossip: Gossip, swarm_id: bytes, local: PeerId) -> None:
        prefix = f"/p2pfl-torrent/{swarm_id.hex()[:32]}"
        self.members = f"{prefix}/members"
        self._manifests = f"{prefix}/manifests"
        self._swarm_id = swarm_id
        self._own_topic = have_topic(swarm_id, local)
        self._gossip = gossip
        self._subscribed: set[str] = set()
        self._neighbour_topics: dict[str, PeerId] = {}  # topic -> who publishes on it
        self._changed = trio.Event()
        self._to_publish, self._queue = trio.open_memory_channel[tuple[str, bytes, bool]](
            MAX_QUEUED
        )

    async def run_subscriptions(self, exchange: ExchangeDriver, driver: MembershipDriver) -> None:
        """Subscribe, and pass all messages to ``exchange`` and ``driver``, until cancelled."""

        def manifest(origin: str, data: bytes) -> None:
            exchange.feed(ev.ManifestGossip(PeerId(origin), data))

        def members(origin: str, data: bytes) -> None:
            driver.gossip_received(data, PeerId(origin))

        def availability(origin: str, data: bytes) -> None:
            exchange.receive(ev.AvailabilityGossip(PeerId(origin), data))

        await self._subscribe(self._manifests, manifest)
        self._subscribed.add(self.members)
        await self._gossip.subscribe(self.members, members, is_one_hop=True)
        always = set(self._subscribed)
        while True:
            neighbour_topics = self._neighbour_topics  # always replaced, never modified
            wanted = neighbour_topics.keys() | always
            for topic in self._subscribed - wanted:
                self._subscribed.remove(topic)
                await self._gossip.unsubscribe(topic)
            for topic in wanted - self._subscribed:
                await self._subscribe(topic, availability, neighbour_topics[topic])
            await self._changed.wait()
            self._changed = trio.Event()

    async def _subscribe(
        self, topic: str, on_message: MessageCallback, publisher: PeerId | None = None
    ) -> None:
        self._subscribed.add(topic)
        await self._gossip.subscribe(topic, on_message, publisher=publisher)

    def set_neighbours(self, neighbours: Collection[PeerId]) -> None:
        """Subscribe to the availability of these neighbours only."""
        self._neighbour_topics = {have_topic(self._swarm_id, peer): peer for peer in neighbours}
        self._changed.set()

    async def unsubscribe_all(self) -> None:
        """Unsubscribe from all topics, after ``run_subscriptions`` was cancelled."""
        for topic in self._subscribed:
            await self._gossip.unsubscribe(topic)
        self._subscribed.clear()

    # --- publishing --------------------------------------------------------------------------

    async def report_subscribers(self, exchange: ExchangeDriver) -> None:
        """Keep ``exchange`` informed of the subscribers of this peer's topic, until cancelled."""
        try:
            while True:
                changed = trio.Event()
                self._gossip.watch_neighbours(self._own_topic, changed.set)
                peers = frozenset(map(PeerId, self._gossip.neighbours(self._own_topic)))
                exchange.feed(ev.SubscribersChanged(peers))
                await changed.wait()
        finally:
            self._gossip.watch_neighbours(self._own_topic, None)

    async def run_publisher(self) -> None:
        """Publish the queued messages, until cancelled."""
        async for topic, data, to_all in self._queue:
            await self._gossip.publish(topic, data, to_all=to_all)

    def queue_manifest(self, data: bytes) -> None:
        """Queue a message for the manifest topic."""
        self._enqueue(self._manifests, data)

    def queue_availability(self, data: bytes) -> None:
        """Queue a message for this peer's availability topic."""
        self._enqueue(self._own_topic, data, to_all=True)

    def _enqueue(self, topic: str, data: bytes, *, to_all: bool = False) -> None:
        try:
            self._to_publish.send_nowait((topic, data, to_all))
        except trio.WouldBlock:
            pass  # neighbours also exchange this directly
