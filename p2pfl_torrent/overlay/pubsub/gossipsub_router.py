"""Chooses which neighbours receive a gossip message, and which form a topic's mesh.

It speaks GossipSub 1.1 and 1.2 and uses py-libp2p's message handlers and queues, but makes its own
decisions. py-libp2p's heartbeat sends each peer the GRAFTs of all peers before it, sends no IHAVE
to peers in back-off, keeps the times of all messages forever, and queues each message for
neighbours that are not subscribed.
"""

import logging
import time
from collections.abc import Iterable

import trio
from libp2p.peer.id import ID
from libp2p.pubsub.gossipsub import PROTOCOL_ID_V11, PROTOCOL_ID_V12, GossipSub
from libp2p.pubsub.pb import rpc_pb2

from p2pfl_torrent.overlay.check_timer import CheckTimer
from p2pfl_torrent.overlay.isolation import rng

log = logging.getLogger(__name__)

DEGREE, DEGREE_LOW, DEGREE_HIGH = 3, 2, 6
"""The mesh links of one topic: wanted, minimum and maximum number. Each further link delivers every
message once more, which costs CPU time. If a small mesh misses a message, it is requested after the
next heartbeat's IHAVE."""

MAX_IHAVE_IDS = 500  # ids in one IHAVE; the receiver accepts up to gossip_packets.MAX_IDS
LAZY_DEGREE = 3
"""Neighbours outside the mesh that get an IHAVE at each heartbeat."""

HEARTBEAT = 1  # seconds
# Seconds before a pruned link may be grafted again; GossipSub's 60 is for long-lived swarms.
PRUNE_BACK_OFF = 5
# Heartbeats for which a message is announced by IHAVE, and kept.
GOSSIP_WINDOW, GOSSIP_HISTORY = 3, 6
# Seconds for which the receivers are kept of a topic that this peer only publishes to.
FANOUT_TTL = 60

IDONTWANT_MIN_BYTES = 4 << 10
"""Bytes from which a message is announced by IDONTWANT. For smaller ones a duplicate is cheaper."""


class GossipsubRouter(GossipSub):
    """Decides where gossip messages are sent.

    Attributes:
        unforwarded_topics: subscribed topics without a mesh, whose messages are not forwarded.
        broadcast_topics: topics for which this peer sends its own messages to every subscriber.
    """

    def __init__(self) -> None:
        super().__init__(
            [PROTOCOL_ID_V12, PROTOCOL_ID_V11],
            degree=DEGREE,
            degree_low=DEGREE_LOW,
            degree_high=DEGREE_HIGH,
            gossip_window=GOSSIP_WINDOW,
            gossip_history=GOSSIP_HISTORY,
            heartbeat_interval=HEARTBEAT,
            prune_back_off=PRUNE_BACK_OFF,
            unsubscribe_back_off=PRUNE_BACK_OFF,
            do_px=False,
            adaptive_gossip_enabled=False,
            # It allows 10 messages a second per forwarder; GossipLimits replace it.
            spam_protection_enabled=False,
            # It would accept GRAFTs above the maximum for the sake of new IP addresses.
            eclipse_protection_enabled=False,
        )
        # No decision depends on a score, and the scorer keeps entries for the topic of every GRAFT.
        self.scorer = None

        self.unforwarded_topics: set[str] = set()
        self.broadcast_topics: set[str] = set()
        # New links, with the number of heartbeats for which they count as new.
        self._new_links: dict[tuple[str, ID], int] = {}
        # For each recent message, its publisher, its forwarder and those that were sent its id.
        # Streams lose nothing, so a further IHAVE would only take up their links.
        self._told: dict[bytes, set[ID]] = {}
        self._heartbeats = CheckTimer(may_rest=True)

    async def join(self, topic: str) -> None:
        """Create the mesh of a topic, unless its messages are not forwarded."""
        if topic not in self.unforwarded_topics:
            self._heartbeats.alert()
            await super().join(topic)

    # Sending

    async def publish(self, msg_forwarder: ID, pubsub_msg: rpc_pb2.Message) -> None:
        """Send a verified message to neighbours."""
        (topic,) = pubsub_msg.topicIDs
        if topic in self.unforwarded_topics and msg_forwarder != self._own_id:
            return
        self._heartbeats.alert()
        self.mcache.put(pubsub_msg)
        mid = pubsub_msg.from_id + pubsub_msg.seqno
        told = self._told[mid] = {msg_forwarder, ID(pubsub_msg.from_id)}
        if len(pubsub_msg.data) >= IDONTWANT_MIN_BYTES:
            await self._emit_idontwant_for_message(mid, [topic])
        packet = rpc_pb2.RPC(publish=[pubsub_msg])
        for peer in self._receivers(topic, own=msg_forwarder == self._own_id):
            if peer not in told and mid not in self.dont_send_message_ids.get(peer, ()):
                told.add(peer)
                self.send_rpc(peer, packet)

    def send_to_mesh(self, message: rpc_pb2.Message, except_to: set[ID]) -> None:
        """Send a message over a topic's links, and to one more subscriber; no IHAVE follows.

        That subscriber connects a mesh that has fallen into parts.
        """
        (topic,) = message.topicIDs
        links = self.mesh.get(topic, set())
        others = self._subscribers(topic) - links - except_to
        packet = rpc_pb2.RPC(publish=[message])
        receivers = (links - except_to) | _sample(others, max(1, DEGREE - len(links)))
        for peer in sorted(receivers, key=ID.to_bytes):
            self.send_rpc(peer, packet)

    def _receivers(self, topic: str, own: bool) -> set[ID]:
        if own and topic in self.broadcast_topics:
            return self._subscribers(topic)
        if topic not in self.mesh:
            receivers = self.fanout.setdefault(topic, set()) & self._subscribers(topic)
            receivers |= _sample(self._subscribers(topic) - receivers, DEGREE - len(receivers))
            self.fanout[topic] = receivers
            self.time_since_last_publish[topic] = int(time.time())
            return receivers
        links = self.mesh[topic]
        if own and len(links) < DEGREE:  # a new mesh may still have too few links
            return links | _sample(self._subscribers(topic) - links, DEGREE - len(links))
        return links

    async def send_recent_messages(self, peer_id: ID, topic: str) -> None:
        """Send recent messages to a neighbour that has just subscribed, if few others have.

        Otherwise they have spread already, and every new connection would carry them once more.
        """
        if len(self._subscribers(topic)) > DEGREE:
            return
        for mid in self.mcache.window(topic)[:MAX_IHAVE_IDS]:
            message = self.mcache.get(mid)
            if message is not None and ID(message.from_id) != peer_id:
                self.send_rpc(peer_id, rpc_pb2.RPC(publish=[message]))

    def send_rpc(self, peer_id: ID, rpc: rpc_pb2.RPC, priority: bool = False) -> None:
        rpc.ClearField("senderRecord")  # addresses come from membership
        super().send_rpc(peer_id, rpc, priority)

    async def emit_control_message(self, control_msg: rpc_pb2.ControlMessage, to_peer: ID) -> None:
        self.send_rpc(to_peer, rpc_pb2.RPC(control=control_msg), priority=True)

    # The mesh

    async def heartbeat(self) -> None:
        await trio.sleep(self.heartbeat_initial_delay)
        while True:
            try:
                await self._on_heartbeat()
            except Exception:
                # An exception would end the service and with it the program. The next heartbeat
                # repairs the mesh.
                log.exception("a gossip heartbeat failed")
            await self._heartbeats.next_check(HEARTBEAT)

    async def handle_rpc(self, rpc: rpc_pb2.RPC, sender_peer_id: ID) -> None:
        self._heartbeats.alert()
        await super().handle_rpc(rpc, sender_peer_id)

    def subscribers_changed(self) -> None:
        """Let the next heartbeats repair the meshes."""
        self._heartbeats.alert()

    async def _on_heartbeat(self) -> None:
        for topic in list(self.mesh):
            await self._repair_mesh(topic)
        for topic in list(self.fanout):
            if self.time_since_last_publish.get(topic, 0) + FANOUT_TTL < time.time():
                del self.fanout[topic]
                self.time_since_last_publish.pop(topic, None)
        for topic in [*self.mesh, *self.fanout]:
            await self._send_ihaves(topic)
        self._new_links = {
            link: beats_left - 1 for link, beats_left in self._new_links.items() if beats_left > 1
        }
        self.mcache.shift()
        self._told = {mid: told for mid, told in self._told.items() if self.mcache.get(mid)}
        self.dont_send_message_ids.clear()  # py-libp2p would keep an empty set for each sender
        self._periodic_security_cleanup()
        self._remove_expired_back_offs()

    async def _repair_mesh(self, topic: str) -> None:
        subscribers = self._subscribers(topic)
        links = self.mesh[topic]
        links &= subscribers
        if len(links) < DEGREE_LOW:
            ready = {peer for peer in subscribers - links if not self._check_back_off(peer, topic)}
            for peer in _sample(ready, DEGREE - len(links)):
                links.add(peer)
                self._notify_mesh_peer_added(peer, topic)
                await self.emit_graft(topic, peer)
        elif len(links) > DEGREE_HIGH:
            for peer in _sample(links, len(links) - DEGREE):
                links.discard(peer)
                self._add_back_off(peer, topic, False)
                await self.emit_prune(topic, peer, False, False)

    async def _send_ihaves(self, topic: str) -> None:
        mids = self.mcache.window(topic)
        if mids:
            links = self.mesh.get(topic) or self.fanout.get(topic, set())
            receivers = _sample(self._subscribers(topic) - links, LAZY_DEGREE)
            # Neighbours with a new link may have missed the messages just before it.
            receivers |= {peer for peer in links if (topic, peer) in self._new_links}
            for peer in receivers:
                new = [mid for mid in mids if peer not in self._told.get(mid, ())][:MAX_IHAVE_IDS]
                for mid in new:
                    self._told.setdefault(mid, set()).add(peer)
                if new:
                    await self.emit_ihave(topic, new, peer)

    def _notify_mesh_peer_added(self, peer_id: ID, topic: str) -> None:
        super()._notify_mesh_peer_added(peer_id, topic)
        self._new_links[topic, peer_id] = GOSSIP_WINDOW

    def _remove_expired_back_offs(self) -> None:
        now = time.time()
        for topic, peers in list(self.back_off.items()):
            self.back_off[topic] = {peer: until for peer, until in peers.items() if until > now}
            if not self.back_off[topic]:
                del self.back_off[topic]

    # Peers

    @property
    def _own_id(self) -> ID:
        assert self.pubsub is not None  # set by the Pubsub's constructor
        return self.pubsub.my_id

    def _subscribers(self, topic: str) -> set[ID]:
        assert self.pubsub is not None  # set by the Pubsub's constructor
        peers = self.pubsub.peer_topics.get(topic, set())
        return {peer for peer in peers if peer in self.peer_protocol}

    async def _do_px(self, px_peers: list[rpc_pb2.PeerInfo]) -> None:
        """Ignore peers that other peers suggest. Only the overlay decides which are dialled."""


def _sample(peers: Iterable[ID], count: int) -> set[ID]:
    pool = sorted(peers, key=ID.to_bytes)  # a set has another order in each run
    return set(rng.sample(pool, min(len(pool), max(0, count))))
