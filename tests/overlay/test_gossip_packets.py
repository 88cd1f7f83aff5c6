"""Gossip packets are cut to their limits before they are processed."""

from libp2p.pubsub.pb import rpc_pb2

from p2pfl_torrent.overlay.pubsub.gossip_packets import MAX_IDS, MAX_RPC, decode_packet

TOPIC = "topic"
MAX_IDS_ELSEWHERE = 5_000  # ids that js-libp2p and go-libp2p put into an IHAVE
IDS = [bytes(38) + number.to_bytes(8, "big") for number in range(MAX_IDS_ELSEWHERE)]


def test_first_ids_of_a_long_packet_are_kept() -> None:
    packet = rpc_pb2.RPC()
    packet.control.ihave.add(topicID="another", messageIDs=IDS)
    packet.control.ihave.add(topicID=TOPIC, messageIDs=IDS[:10])
    packet.control.ihave.add(topicID=TOPIC, messageIDs=IDS[10:])
    # A packet with one of the two topics is within the limit.
    assert len(packet.SerializeToString()) > MAX_RPC
    kept, _ = decode_packet(packet.SerializeToString(), {TOPIC})
    assert [one for ihave in kept.control.ihave for one in ihave.messageIDs] == IDS[:MAX_IDS]


def test_longest_ihave_and_iwant_of_other_implementations_are_accepted() -> None:
    packet = rpc_pb2.RPC()
    packet.control.ihave.add(topicID=TOPIC, messageIDs=IDS)
    assert len(packet.SerializeToString()) <= MAX_RPC
    packet = rpc_pb2.RPC()
    packet.control.iwant.add(messageIDs=IDS)
    assert len(packet.SerializeToString()) <= MAX_RPC
    kept, entries = decode_packet(packet.SerializeToString(), {TOPIC})
    assert list(kept.control.iwant[0].messageIDs) == IDS[:MAX_IDS]
    assert entries == MAX_IDS
