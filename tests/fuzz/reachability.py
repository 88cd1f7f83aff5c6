"""Decoders of the messages about relays, reachability tests and direct connections."""

from functools import partial

from google.protobuf.message import Message
from libp2p.identity.identify.pb.identify_pb2 import Identify
from libp2p.peer.id import ID
from libp2p.relay.circuit_v2.pb import circuit_pb2 as pb
from libp2p.relay.circuit_v2.pb.dcutr_pb2 import HolePunch

from p2pfl_torrent.overlay.addresses import dial_order, endpoint_of
from p2pfl_torrent.overlay.connection.dialing import DialError, is_dialable, parse_circuit_address
from p2pfl_torrent.overlay.identity import peer_id_from_bytes
from p2pfl_torrent.overlay.libp2p_messages import (
    MalformedMessageError,
    decode_address,
    decode_message,
    encode_addresses,
)
from p2pfl_torrent.overlay.reach import autonat_messages

PEER = "12D3KooWK99VoVxNE7XzyBwXEzW7xhK7Gpv85r9F3V3fyKSUKPH5"
RELAY = "12D3KooWJWoaqZhDaoEFshF7Rh1bpY9ohihFhzcW6d69Lr2NASuq"
RELAY_ADDRESS = f"/dns4/meet.example.org/tcp/443/p2p/{RELAY}"
ADDRESSES = encode_addresses(["/ip4/192.0.2.1/tcp/1", "/ip6/2001:db8::1/tcp/1", RELAY_ADDRESS])
SOURCE = pb.PeerId(id=ID.from_base58(PEER).to_bytes())

ERRORS = (MalformedMessageError, DialError)


def message(kind: type[Message], data: bytes) -> None:
    """A message. Each of its byte strings is tried as an address and as a peer's id."""
    _use_fields(decode_message(data, kind))


def _use_fields(decoded: Message) -> None:
    for _, field in decoded.ListFields():
        is_single = isinstance(field, bytes | str | int | Message)
        for value in [field] if is_single else field:
            if isinstance(value, Message):
                _use_fields(value)
            elif isinstance(value, bytes):
                peer_id_from_bytes(value)
                address = decode_address(value)
                endpoint_of(address)
                is_dialable(RELAY, address)


def circuit_address(data: bytes) -> None:
    """An address in a member's record."""
    text = data.decode("utf-8", "replace")
    dial_order([text], [])
    parse_circuit_address(PEER, text)


_EXAMPLES: dict[str, Message] = {
    "hop": pb.HopMessage(type="STATUS", peer=SOURCE, reservation=pb.Reservation(addrs=ADDRESSES)),
    "stop": pb.StopMessage(type="CONNECT", peer=SOURCE, limit=pb.Limit(data=1)),
    "autonat": autonat_messages.Message(dial_request={"addrs": ADDRESSES, "nonce": 1}),
    "identify": Identify(listen_addrs=ADDRESSES, observed_addr=ADDRESSES[0]),
    "hole_punch": HolePunch(type="CONNECT", ObsAddrs=ADDRESSES),
}

DECODERS = {
    "circuit_address": (circuit_address, (f"{RELAY_ADDRESS}/p2p-circuit/p2p/{PEER}".encode(),)),
    **{
        name: (partial(message, type(example)), (example.SerializeToString(),))
        for name, example in _EXAMPLES.items()
    },
}
