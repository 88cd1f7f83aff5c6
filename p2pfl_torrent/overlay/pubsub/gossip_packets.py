"""Decodes GossipSub packets, and removes or rejects what could harm this peer.

Each limit prevents a specific attack. If an IWANT names a message 20,000 times, py-libp2p sends it
20,000 times. A PRUNE or IHAVE for an invented topic leaves an entry forever. A packet that is not a
valid protobuf raises an exception that py-libp2p does not catch.
"""

from collections.abc import Container, Iterable

from google.protobuf.message import DecodeError
from libp2p.pubsub.pb import rpc_pb2

MAX_RPC = 256 << 10
"""Bytes of one packet, enough for a dozen of the largest messages."""

MAX_MESSAGES = 512  # the reply to an IWANT may have MAX_IDS small messages
MAX_SUBSCRIPTIONS = 256  # subscriptions in one packet
MAX_TOPIC_BYTES = 256  # bytes of a topic's name
MAX_GRAFTS = 64  # GRAFTs, and also PRUNEs: one for each topic shared with a neighbour
MAX_IDS = 512
"""Message ids of one packet that are processed, separately for IHAVE, IWANT and IDONTWANT. Other
implementations send up to 5,000. An IHAVE is repeated at the next heartbeat."""

MAX_ID_BYTES = 64  # bytes: 38 of the PeerId and 8 of the sequence number


class GossipPacketError(Exception):
    """A neighbour violated the gossip protocol. Its gossip stream is reset."""


def decode_packet(packet: bytes, topics: Container[str]) -> tuple[rpc_pb2.RPC, int]:
    """Decode a packet and remove what does not concern this peer.

    Also returns the number of its entries besides messages.

    ``topics`` are the subscribed ones. Peer records and suggested peers are removed: addresses come
    from membership, and checking a record would take two signatures per packet.

    Raises:
        GossipPacketError: the packet is malformed or exceeds a limit.
    """
    rpc = rpc_pb2.RPC()
    try:
        rpc.ParseFromString(packet)
    except DecodeError as error:
        raise GossipPacketError("a gossip packet is not a valid protobuf") from error
    rpc.ClearField("senderRecord")
    if len(rpc.publish) > MAX_MESSAGES:
        raise GossipPacketError("too many messages in one gossip packet")
    if len(rpc.subscriptions) > MAX_SUBSCRIPTIONS or any(
        len(one.topicid) > MAX_TOPIC_BYTES for one in rpc.subscriptions
    ):
        raise GossipPacketError("too many or too long subscriptions in one gossip packet")
    entries = len(rpc.subscriptions)
    if rpc.HasField("control"):
        control = _filter_control(rpc.control, topics)
        entries += len(control.graft) + len(control.prune)
        entries += sum(len(one.messageIDs) for one in control.iwant)
        rpc.control.CopyFrom(control)
    return rpc, entries


def _filter_control(
    control: rpc_pb2.ControlMessage, topics: Container[str]
) -> rpc_pb2.ControlMessage:
    result = rpc_pb2.ControlMessage()
    if len(control.graft) > MAX_GRAFTS or len(control.prune) > MAX_GRAFTS:
        raise GossipPacketError("too many grafts or prunes in one gossip packet")
    # A GRAFT for another topic is kept, because it must be answered by a PRUNE. It leaves no entry.
    result.graft.extend(one for one in control.graft if len(one.topicID) <= MAX_TOPIC_BYTES)
    for prune in control.prune:
        if prune.topicID in topics:
            result.prune.add(topicID=prune.topicID, backoff=min(prune.backoff, 3600))
    ids_left = MAX_IDS
    for ihave in control.ihave:
        if ihave.topicID in topics and (announced_ids := _unique_ids(ihave.messageIDs, ids_left)):
            result.ihave.add(topicID=ihave.topicID, messageIDs=announced_ids)
            ids_left -= len(announced_ids)
    requested = _unique_ids(one for iwant in control.iwant for one in iwant.messageIDs)
    if requested:
        result.iwant.add(messageIDs=requested)
    unwanted = _unique_ids(one for idontwant in control.idontwant for one in idontwant.messageIDs)
    if unwanted:
        result.idontwant.add(messageIDs=unwanted)
    return result


def _unique_ids(ids: Iterable[bytes], limit: int = MAX_IDS) -> list[bytes]:
    """Return the first ``limit`` ids, without duplicates."""
    unique = list(dict.fromkeys(ids))
    if any(len(one) > MAX_ID_BYTES for one in unique):
        raise GossipPacketError("message ids that are too long in a gossip packet")
    return unique[:limit]
