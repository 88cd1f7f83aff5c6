"""Publishes messages to all peers by GossipSub, with limits on what neighbours may send.

A message that may be forwarded is signed by the peer that published it. Callbacks receive this
peer's id, whichever neighbour forwarded the message. Full queues drop messages silently, so peers
must also be able to request whatever is announced here.

py-libp2p's own pubsub can be crashed by a single message in several ways. This module prevents
that.
"""

from __future__ import annotations

import logging
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, cast

import trio
from libp2p.abc import INetStream
from libp2p.network.stream.net_stream import NetStream
from libp2p.peer.id import ID
from libp2p.pubsub.pb import rpc_pb2
from libp2p.pubsub.pubsub import Pubsub
from libp2p.pubsub.rpc_queue import RpcQueue
from libp2p.tools.anyio_service import TrioManager, background_trio_service

from p2pfl_torrent.core.errors import LocalProtocolError
from p2pfl_torrent.overlay.connection.yamux_stream import YamuxStream
from p2pfl_torrent.overlay.identity import peer_id_from_bytes
from p2pfl_torrent.overlay.libp2p_messages import read_length
from p2pfl_torrent.overlay.limits import TokenBuckets
from p2pfl_torrent.overlay.peer_ids import libp2p_id
from p2pfl_torrent.overlay.pubsub.gossip_packets import (
    MAX_MESSAGES,
    MAX_RPC,
    MAX_SUBSCRIPTIONS,
    GossipPacketError,
    decode_packet,
)
from p2pfl_torrent.overlay.pubsub.gossipsub_router import GossipsubRouter
from p2pfl_torrent.overlay.stream import Stream, StreamBroken

if TYPE_CHECKING:
    from p2pfl_torrent.overlay.host import Host

log = logging.getLogger(__name__)

MAX_MESSAGE_DATA = 16 << 10
"""Bytes of data in one message. Announce the hash of larger data, and send the data over a
stream."""

OUTBOUND_QUEUE_SIZE = 256
"""Packets queued for one neighbour before more are dropped: 4 MiB of the largest messages.
py-libp2p's 32 would lose most of a round's manifests."""

JOINED_PACKET_SIZE = 48 << 10
"""Bytes of queued messages that are joined into one packet, which saves frames and reads."""

MessageCallback = Callable[[str, bytes], None]


@dataclass(frozen=True)
class GossipLimits:
    """Limits what one neighbour may send.

    A stranger is a peer that is not a member, see ``Gossip.set_peer_filters``. What strangers
    publish is relayed to everybody, where it competes with the members' messages.

    Attributes:
        messages_per_second: published messages that one neighbour sends, its own and those it
            forwards. A relay forwards all messages of a topic, so this limits the whole swarm's
            rate too.
        message_burst: messages that may come at once, as a round's manifests do.
        entries_per_second: subscriptions and control entries of one neighbour. Its gossip stream is
            reset if it sends more.
        entry_burst: entries that may come at once.
        stranger_messages_per_second: messages published by all strangers together.
        stranger_message_burst: messages of strangers that may come at once, since many may join
            together.
        messages_per_second_of_each: messages published by a single stranger, which announces twice
            that it joins.
        message_burst_of_each: messages of a single stranger that may come at once.
    """

    messages_per_second: float = 200.0
    message_burst: int = 1000
    entries_per_second: float = 500.0
    entry_burst: int = 4000
    stranger_messages_per_second: float = 20.0
    stranger_message_burst: int = 200
    messages_per_second_of_each: float = 1.0
    message_burst_of_each: int = 16


@dataclass
class GossipCounters:
    """Counts messages since :func:`open_gossip`.

    Attributes:
        published: messages published by this peer.
        delivered: messages handed to a callback.
        duplicates: messages that had arrived before.
        dropped: messages rejected because they exceeded a rate or size, were malformed, or had a
            wrong signature.
        broken_streams: gossip streams reset because a neighbour violated the protocol or a limit.
    """

    published: int = 0
    delivered: int = 0
    duplicates: int = 0
    dropped: int = 0
    broken_streams: int = 0


class Gossip:
    """Publishes messages to topics and subscribes to them. Created by :func:`open_gossip`.

    Attributes:
        counters: numbers of messages so far.
    """

    def __init__(self, host: Host, limits: GossipLimits) -> None:
        self.counters = GossipCounters()
        self._router = GossipsubRouter()
        self._pubsub = _BoundedPubsub(host, self._router, limits, self.counters)

    @property
    def topics(self) -> frozenset[str]:
        """The topics this peer is subscribed to."""
        return frozenset(self._pubsub.callbacks)

    def neighbours(self, topic: str) -> set[str]:
        """The connected peers that announced a subscription to ``topic``."""
        return {str(peer) for peer in self._pubsub.peer_topics.get(topic, ())}

    def watch_neighbours(self, topic: str, on_change: Callable[[], None] | None) -> None:
        """Call a function whenever ``neighbours(topic)`` may have changed; None ends that."""
        if on_change is None:
            self._pubsub.watchers.pop(topic, None)
        else:
            self._pubsub.watchers[topic] = on_change

    def set_peer_filters(
        self,
        is_member: Callable[[str], bool],
        is_banned: Callable[[str], bool] = lambda _: False,
    ) -> None:
        """Set how members and banned peers are recognised.

        Peers that are not members share a small message rate. Once such a peer is banned, its
        messages are ignored, and the one it was banned for is not forwarded. Messages of a banned
        member are still forwarded, because other members may accept them.
        """
        self._pubsub.is_member = is_member
        self._pubsub.is_ignored = lambda peer: is_banned(peer) and not is_member(peer)

    def connect_peer(self, peer_id: str) -> None:
        """Start to gossip with a connected peer that the access policy did not allow before."""
        self._pubsub.add_peer(libp2p_id(peer_id))

    async def subscribe(
        self,
        topic: str,
        on_message: MessageCallback,
        *,
        publisher: str | None = None,
        is_one_hop: bool = False,
    ) -> None:
        """Call ``on_message(originator, data)`` for every message on ``topic`` from other peers.

        The callback runs between two reads of a socket, so it must be quick. An exception that it
        raises is logged. There is no queue before the callback that could overflow.

        Args:
            publisher: the only peer that publishes on this topic, with ``to_all``. The subscription
                is then announced to this peer alone, and its messages are not forwarded.
            is_one_hop: the messages come from ``send_to_mesh``. They are not forwarded either, but
                each subscriber sends on what it finds new in them.

        Raises:
            LocalProtocolError: the topic is subscribed already.
        """
        if topic in self._pubsub.callbacks:
            raise LocalProtocolError(f"subscribed to {topic} already")
        self._pubsub.callbacks[topic] = on_message
        if publisher is not None:
            self._pubsub.publishers[topic] = libp2p_id(publisher)
            self._router.unforwarded_topics.add(topic)
        if publisher is not None or is_one_hop:
            self._pubsub.unsigned_topics.add(topic)
        await self._pubsub.subscribe(topic)

    async def unsubscribe(self, topic: str) -> None:
        """End a subscription. Does nothing if there is none."""
        if self._pubsub.callbacks.pop(topic, None) is not None:
            await self._pubsub.unsubscribe(topic)
            self._pubsub.publishers.pop(topic, None)
            self._pubsub.unsigned_topics.discard(topic)
            self._router.unforwarded_topics.discard(topic)

    async def publish(self, topic: str, data: bytes, *, to_all: bool = False) -> None:
        """Send ``data`` to neighbours. Delivery is not guaranteed.

        Args:
            to_all: send to every subscribed neighbour, for topics that subscribers do not forward.
                Such a message is not signed, since its connection shows who has sent it.

        Raises:
            LocalProtocolError: ``data`` has more than ``MAX_MESSAGE_DATA`` bytes.
        """
        _check_size(data)
        if to_all:
            self._router.broadcast_topics.add(topic)
            await self._router.publish(self._pubsub.my_id, self._pubsub.unsigned(topic, data))
        else:
            await self._pubsub.publish(topic, data)
        self.counters.published += 1

    async def send_to_mesh(self, topic: str, data: bytes, *, except_to: Iterable[str] = ()) -> None:
        """Send unsigned data to a few neighbours that have subscribed with ``is_one_hop``.

        Raises:
            LocalProtocolError: as ``publish``.
        """
        _check_size(data)
        message = self._pubsub.unsigned(topic, data)
        self._router.send_to_mesh(message, set(map(libp2p_id, except_to)))
        self.counters.published += 1
        await trio.lowlevel.checkpoint()


def _check_size(data: bytes) -> None:
    if len(data) > MAX_MESSAGE_DATA:
        raise LocalProtocolError(
            f"{len(data)} bytes are too many to gossip (at most {MAX_MESSAGE_DATA}): "
            "announce a hash"
        )


@asynccontextmanager
async def open_gossip(host: Host, limits: GossipLimits | None = None) -> AsyncIterator[Gossip]:
    """Gossip over the present and future connections of ``host``."""
    gossip = Gossip(host, limits or GossipLimits())
    pubsub = gossip._pubsub
    failure: BaseException | None = None
    async with background_trio_service(pubsub), background_trio_service(gossip._router):
        await pubsub.wait_until_ready()
        for peer in host.connected_peers():
            pubsub.add_peer(libp2p_id(peer))
        try:
            yield gossip
        except BaseException as error:  # noqa: BLE001 - raised again below
            failure = error
        finally:
            with trio.CancelScope(shield=True):
                await pubsub.close_streams()
    if failure is not None:  # raised here, since a nursery would wrap it in an exception group
        raise failure


class _BoundedPubsub(Pubsub):
    """py-libp2p's pubsub, with limits on what a neighbour may send."""

    def __init__(
        self, host: Host, router: GossipsubRouter, limits: GossipLimits, counters: GossipCounters
    ) -> None:
        super().__init__(host.libp2p, router, strict_signing=True, max_inbound_rpc_size=MAX_RPC)
        # py-libp2p starts the sequence numbers at the time in seconds. After a restart, the first
        # messages could then repeat the numbers of earlier ones and be dropped as duplicates.
        self.counter = time.time_ns()
        self.callbacks: dict[str, MessageCallback] = {}
        self.publishers: dict[str, ID] = {}  # of topics that have a single publisher
        self.unsigned_topics: set[str] = set()  # subscribed ones whose messages make one hop
        self.watchers: dict[str, Callable[[], None]] = {}  # of a topic's subscribers
        self._router = router
        self._counters = counters
        self._inbound: Counter[ID] = Counter()  # number of streams from each peer
        self._opening: set[ID] = set()  # peers to which a stream is being opened
        self._wanted_again: set[ID] = set()  # those for which ``add_peer`` was called meanwhile
        self._readers: dict[Stream, None] = {}  # ordered, so that a seeded run repeats
        self._network = host.network
        self._access_policy = host.access_policy
        # The listener that the constructor above has registered for this object.
        self._notifee = host.network.notifees[-1]
        self.is_member: Callable[[str], bool] = lambda _: True
        self.is_ignored: Callable[[str], bool] = lambda _: False
        self._message_rate = TokenBuckets(limits.messages_per_second, limits.message_burst)
        self._total_stranger_rate = TokenBuckets(
            limits.stranger_messages_per_second, limits.stranger_message_burst
        )
        self._single_stranger_rate = TokenBuckets(
            limits.messages_per_second_of_each, limits.message_burst_of_each
        )
        self._entry_rate = TokenBuckets(limits.entries_per_second, limits.entry_burst)

    async def run(self) -> None:
        """Run the service, with tasks that do not depend on each other.

        py-libp2p keeps a task until all that it has started have ended. The task of a broken stream
        starts that of the next one, so a neighbour that resets 500 streams would nest the tasks
        beyond Python's recursion limit.
        """
        manager = cast(TrioManager, self.manager)
        vars(manager)["_find_parent_task"] = lambda trio_task: None
        await super().run()

    def add_peer(self, peer_id: ID) -> None:
        """Open a gossip stream to a peer, unless there is one or one is being opened."""
        stream = self.peers.get(peer_id)
        if peer_id in self._opening:
            self._wanted_again.add(peer_id)
        elif stream is None:
            self._schedule_peer_stream_retry(peer_id)
        elif _is_closed(stream):  # py-libp2p would notice only when the next message is lost
            self._handle_dead_peer(peer_id)

    async def close_streams(self) -> None:
        """Close all gossip streams, so that neighbours notice that this peer no longer gossips."""
        self._network.remove_notifee(self._notifee)
        for protocol in self.protocols:
            self.host.remove_stream_handler(protocol)
        async with trio.open_nursery() as nursery:
            for reader in self._readers:
                nursery.start_soon(reader.reset)
            for stream in self.peers.values():
                nursery.start_soon(stream.reset)
        self.seen_messages.stop()  # ends its thread

    async def _handle_new_peer(self, peer_id: ID) -> None:
        if peer_id in self._opening:  # else two streams would be opened, and one never closed
            return
        # ``Gossip.connect_peer`` is called if the policy allows the peer later.
        if not self._access_policy.is_allowed(str(peer_id)):
            return
        self._opening.add(peer_id)
        try:
            await self._open_stream(peer_id)
        finally:
            self._opening.discard(peer_id)
            self._wanted_again.discard(peer_id)
        for topic, publisher in self.publishers.items():
            if publisher == peer_id and topic in self.callbacks:
                self._announce_to(peer_id, rpc_pb2.RPC.SubOpts(subscribe=True, topicid=topic))

    async def _open_stream(self, peer_id: ID) -> None:
        """Open the stream; again if the peer has admitted this one while a refusal was underway.

        py-libp2p does not repeat a refused attempt, so gossip would flow in one direction only.
        """
        while True:
            self._wanted_again.discard(peer_id)
            try:
                return await super()._handle_new_peer(peer_id)
            except Exception:
                if peer_id not in self._wanted_again:
                    raise

    # Subscriptions

    async def _receive_subscription(self, peer_id: ID, subscription: rpc_pb2.RPC.SubOpts) -> None:
        """Note that a neighbour's subscription has begun or ended.

        py-libp2p's ``handle_subscription`` starts three tasks. Our router only queues packets, so
        it needs no task.
        """
        topic = subscription.topicid
        count = self._peer_subscription_count.get(peer_id, 0)
        is_new = peer_id not in self.peer_topics.get(topic, ())
        if not subscription.subscribe:
            self._forget_subscription(peer_id, topic)
        elif is_new and count < self.max_subscriptions_per_peer:
            self.peer_topics.setdefault(topic, set()).add(peer_id)
            self._peer_subscription_count[peer_id] = count + 1
            await self._replay_recent_messages(peer_id, topic)
            await self.router.on_peer_subscribed(peer_id, topic)
        self._router.subscribers_changed()
        if on_change := self.watchers.get(topic):
            on_change()

    def get_hello_packet(self) -> rpc_pb2.RPC:
        """The subscriptions announced to every neighbour, without those for a single publisher."""
        packet = super().get_hello_packet()
        public = [each for each in packet.subscriptions if each.topicid not in self.publishers]
        packet.ClearField("senderRecord")  # addresses come from membership
        del packet.subscriptions[:]
        packet.subscriptions.extend(public)
        return packet

    async def message_all_peers(
        self, raw_msg: bytes, announce: rpc_pb2.RPC.SubOpts | None = None
    ) -> None:
        """Announce a subscription or its end to all neighbours, or to the only publisher."""
        publisher = self.publishers.get(announce.topicid) if announce is not None else None
        if publisher is None:
            await super().message_all_peers(raw_msg, announce)
        elif announce is not None:
            self._announce_to(publisher, announce)

    def _announce_to(self, peer_id: ID, announce: rpc_pb2.RPC.SubOpts) -> None:
        queue = self.peer_queues.get(peer_id)
        if queue is not None:  # else the subscription is announced when its stream opens
            packet = rpc_pb2.RPC(subscriptions=[announce])
            self._enqueue_or_retry_announce(peer_id, queue, packet, announce)

    # Sending

    def unsigned(self, topic: str, data: bytes) -> rpc_pb2.Message:
        """Return a message that only its first receivers accept."""
        return rpc_pb2.Message(
            data=data, topicIDs=[topic], from_id=self.my_id.to_bytes(), seqno=self._next_seqno()
        )

    async def handle_sending_messages(
        self, peer_id: ID, stream: INetStream, queue: RpcQueue
    ) -> None:
        """Write the packets queued for one neighbour, joining small messages."""
        queue.max_message_size = MAX_RPC // 2  # so that the receiver accepts the packets
        queue._queue.max_size = OUTBOUND_QUEUE_SIZE
        try:
            while (first := await queue.pop()) is not None:
                if not await self.write_msg(stream, _join_packets(first, queue)):
                    return
        except Exception:
            # The stream broke with an error that py-libp2p does not expect. It is opened again.
            log.debug("sending gossip to %s failed", peer_id, exc_info=True)
            self._handle_dead_peer(peer_id)

    # Receiving

    async def continuously_read_stream(self, stream: INetStream) -> None:
        """Read one neighbour's stream to its end. Never raises."""
        peer_id = stream.muxed_conn.peer_id
        # The neighbour may have started later than this peer, and have refused this peer's stream.
        self.add_peer(peer_id)
        reader = Stream(cast(NetStream, stream), stream.get_protocol() or "")
        self._inbound[peer_id] += 1
        self._readers[reader] = None
        try:
            while self.manager.is_running:
                await self._receive(peer_id, await _read_rpc(reader))
        except (StreamBroken, GossipPacketError) as error:
            if isinstance(error, GossipPacketError):
                self._counters.broken_streams += 1
            log.debug("the gossip stream of %s ended: %s", peer_id, error)
        except Exception:
            # py-libp2p's handlers of control messages can raise on hostile input. This ends the
            # sender's stream instead of the process.
            self._counters.broken_streams += 1
            log.warning("gossip from %s could not be handled", peer_id, exc_info=True)
        finally:
            self._inbound[peer_id] -= 1
            self._readers.pop(reader, None)
            self._forget_all_subscriptions(peer_id)
        await reader.reset()

    def _forget_all_subscriptions(self, peer_id: ID) -> None:
        """Forget a peer's subscriptions once it has no stream left that could announce them again.

        py-libp2p forgets them when the stream *to* the peer breaks, which the peer may not notice.
        """
        if self._inbound[peer_id] > 0:
            self._replayed_recent_topics.pop(peer_id, None)
            return
        del self._inbound[peer_id]
        super()._forget_all_subscriptions(peer_id)
        self._router.subscribers_changed()
        for on_change in self.watchers.values():
            on_change()

    async def handle_dead_peer_queue(self) -> None:
        """Repair the gossip streams after a connection closed, even if the peer has another one.

        py-libp2p only handles peers without any connection. If one of two closes, it would go on
        writing to the closed one until that fails.
        """
        async with self.dead_peer_receive_channel:
            self.event_handle_dead_peer_queue_started.set()
            async for peer_id in self.dead_peer_receive_channel:
                stream = self.peers.get(peer_id)
                if stream is None or stream.muxed_conn.is_closed:
                    self._handle_dead_peer(peer_id)

    async def _receive(self, peer_id: ID, packet: bytes) -> None:
        rpc, entries = decode_packet(packet, self.callbacks)
        now = trio.current_time()
        if entries and not self._entry_rate.take(peer_id, now, entries):
            raise GossipPacketError("too many subscriptions and control messages")
        for subscription in rpc.subscriptions:
            await self._receive_subscription(peer_id, subscription)
        for message in rpc.publish:
            if self.is_ignored(str(peer_id)):  # a message in this packet may have caused the ban
                raise GossipPacketError("the neighbour was banned")
            if not self._message_rate.take(peer_id, now):
                self._counters.dropped += 1
            elif self._is_subscribed_to_msg(message):
                await self.push_msg(peer_id, message)
        if rpc.HasField("control"):
            await self.router.handle_rpc(rpc, peer_id)

    async def push_msg(self, msg_forwarder: ID, msg: rpc_pb2.Message) -> None:
        """Deliver one message, from this peer or a neighbour, and forward it to neighbours."""
        if msg_forwarder == self.my_id:
            msg.ClearField("key")  # an Ed25519 PeerId contains it, and the signature omits it
            self._mark_msg_seen(msg)
            await self.router.publish(msg_forwarder, msg)
            return
        if not self._is_acceptable(msg):
            return
        if (topic := msg.topicIDs[0]) in self.unsigned_topics:
            publisher = self.publishers.get(topic, msg_forwarder)
            is_authentic = msg_forwarder == publisher == ID(msg.from_id)
            self._deliver_unverified(msg, is_authentic=is_authentic)
            return
        delivered_before = self._counters.delivered
        try:
            await super().push_msg(msg_forwarder, msg)
        except Exception:
            # A malformed key, or a bug in a validator. py-libp2p would let either end the process.
            self._counters.dropped += 1
            log.debug("bad gossip from %s", msg_forwarder, exc_info=True)
            return
        if self._counters.delivered == delivered_before:
            self._counters.dropped += 1

    def _deliver_unverified(self, msg: rpc_pb2.Message, *, is_authentic: bool) -> None:
        """Deliver a message that makes one hop. Its connection shows who has sent it."""
        if not is_authentic:
            self._counters.dropped += 1
            return
        with suppress(GossipPacketError):  # the message is not forwarded in any case
            self.notify_subscriptions(msg)

    def _is_acceptable(self, msg: rpc_pb2.Message) -> bool:
        if self._is_msg_seen(msg):
            self._counters.duplicates += 1
            return False
        originator = peer_id_from_bytes(msg.from_id)
        if (
            originator is None
            or len(msg.data) > MAX_MESSAGE_DATA
            or len(msg.topicIDs) != 1
            or len(msg.seqno) != 8
            or msg.from_id == self.my_id.to_bytes()
        ):
            self._counters.dropped += 1
            return False
        # Check this before the signature, which costs CPU time.
        if not (self.is_member(originator) or self._is_within_rate(originator)):
            self._counters.dropped += 1
            return False
        return True

    def _is_within_rate(self, stranger: str) -> bool:
        now = trio.current_time()
        return (
            not self.is_ignored(stranger)
            and self._single_stranger_rate.take(stranger, now)
            and self._total_stranger_rate.take("strangers", now)
        )

    def notify_subscriptions(self, publish_message: rpc_pb2.Message) -> None:
        originator = peer_id_from_bytes(publish_message.from_id)
        if originator is None or publish_message.from_id == self.my_id.to_bytes():
            return
        callback = self.callbacks.get(publish_message.topicIDs[0])
        if callback is None:
            return
        self._counters.delivered += 1
        try:
            callback(originator, publish_message.data)
        except Exception:  # a subscriber's bug must not stop the message for others
            log.exception("a gossip callback failed")
        if self.is_ignored(originator):
            # ``push_msg`` catches this, so that the message is not forwarded.
            raise GossipPacketError("the originator was banned for this message")


def _is_closed(stream: INetStream) -> bool:
    muxed = cast(YamuxStream, cast(NetStream, stream).muxed_stream)
    return muxed.closed or muxed.send_closed or muxed.conn.is_closed


def _join_packets(first: rpc_pb2.RPC, queue: RpcQueue) -> rpc_pb2.RPC:
    """Join ``first`` with the messages after it, up to a size. Control messages stay alone."""
    waiting = queue._queue._non_priority
    size = first.ByteSize()
    if first.HasField("control") or queue._queue._priority:
        return first
    packet = rpc_pb2.RPC()
    packet.CopyFrom(first)  # the queued object may also be in the queues of other neighbours
    while waiting and not waiting[0].HasField("control"):
        size += waiting[0].ByteSize()
        if (
            size > JOINED_PACKET_SIZE
            or len(packet.publish) + len(waiting[0].publish) > MAX_MESSAGES
            or len(packet.subscriptions) + len(waiting[0].subscriptions) > MAX_SUBSCRIPTIONS
        ):
            break
        packet.MergeFrom(waiting.popleft())
    return packet


async def _read_rpc(reader: Stream) -> bytes:
    size = await read_length(reader.read_exactly, MAX_RPC)
    if size is None:
        raise GossipPacketError(f"a gossip packet of more than {MAX_RPC} bytes")
    return bytes(await reader.read_exactly(size))
