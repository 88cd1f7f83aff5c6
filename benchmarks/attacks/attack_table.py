"""The attacks of non-members on a running peer, as listed in tests/README.md.

Each name there is a key here, and a test. What members may do is in
tests/peer/round/test_hostile_updates.
"""

import struct
from collections.abc import Callable
from functools import partial

import msgspec
import trio
from libp2p.pubsub.pb import rpc_pb2
from libp2p.utils import encode_delim, encode_varint_prefixed

from benchmarks.attacks import stock_attacks
from benchmarks.attacks.protocol_attacks import (
    NESTED,
    UNKNOWN,
    accusation,
    add_length,
    after_hello,
    drained_state,
    dribbled_question,
    eclipse,
    false_holder,
    flood,
    forged,
    frame,
    gossiped,
    hello,
    in_probes,
    invented_updates,
    long_sync,
    manifests_of,
    poison,
    replayed,
    send_once,
    sybils,
    unread_answers,
)
from benchmarks.attacks.stock_attacks import DISCONNECTED, GOSSIP, Attack, Target, connect_attacker
from p2pfl_torrent.core.membership.member_messages import PROTOCOL_ID as MEMBERS
from p2pfl_torrent.core.transfer import messages as m
from p2pfl_torrent.core.transfer.messages import PROTOCOL_ID as CHUNK
from p2pfl_torrent.overlay.connection.send_queue import DATA, HEADER, PING, SYN, WINDOW_UPDATE
from p2pfl_torrent.protocols.state_protocol import PROTOCOL_ID as STATE
from p2pfl_torrent.protocols.state_protocol import GetState

GREETING = encode_delim(b"/multistream/1.0.0")
NOISE = GREETING + encode_delim(b"/noise")
HOLD = 5.0  # seconds for which a connection is held open


def raw(*openings: bytes, hold: bool = False, sockets: int = 1) -> Attack:
    """Send bytes on plain sockets, before or during the handshake, and close or keep them open."""

    async def one(target: Target, opening: bytes) -> None:
        try:
            with trio.move_on_after(HOLD):
                async with await trio.open_tcp_stream(*target.tcp) as socket:
                    await socket.send_all(opening)
                    if not hold:
                        await socket.send_eof()
                    while await socket.receive_some(4096):
                        pass
        except DISCONNECTED:
            pass

    async def attack(target: Target) -> None:
        async with trio.open_nursery() as nursery:
            for opening in openings * sockets:
                nursery.start_soon(one, target, opening)

    return attack


async def slow_handshake(target: Target) -> None:
    """Send the handshake byte by byte, on twenty sockets."""

    async def one() -> None:
        try:
            async with await trio.open_tcp_stream(*target.tcp) as socket:
                for byte in NOISE + bytes(200):
                    await socket.send_all(bytes([byte]))
                    await trio.sleep(0.05)
        except DISCONNECTED:
            pass

    async with trio.open_nursery() as nursery:
        for _ in range(20):
            nursery.start_soon(one)


def frames(*sent: bytes, times: int = 1) -> Attack:
    """Send frames of the muxer that no correct peer sends, on an authenticated connection."""

    async def attack(target: Target) -> None:
        async with connect_attacker(target) as us:
            for _ in range(times):
                for each in sent:
                    await us.yamux._write_frame(each)
            await trio.sleep(0.2)

    return attack


def on_stream(protocol: str, said: bytes) -> Attack:
    """Send invalid data in a protocol of py-libp2p."""

    async def attack(target: Target) -> None:
        async with connect_attacker(target) as us:
            stream = await us.stream(protocol)
            await stream.write(said)
            with trio.move_on_after(0.3):
                while await stream.read(4096):
                    pass

    return attack


def modified_gossip(
    change: Callable[[rpc_pb2.RPC, stock_attacks.Attacker, Target], None],
) -> Attack:
    """Send a gossip packet with one modified message."""

    async def attack(target: Target) -> None:
        async with connect_attacker(target) as us:
            rpc = rpc_pb2.RPC(publish=[us.message(target.topic)])
            change(rpc, us, target)
            await us.gossip(encode_varint_prefixed(rpc.SerializeToString()))

    return attack


def no_sender(rpc: rpc_pb2.RPC, us: stock_attacks.Attacker, target: Target) -> None:
    rpc.publish[0].ClearField("from_id")


def long_sender(rpc: rpc_pb2.RPC, us: stock_attacks.Attacker, target: Target) -> None:
    rpc.publish[0].from_id = b"\x01" * 250_000


def bad_signature(rpc: rpc_pb2.RPC, us: stock_attacks.Attacker, target: Target) -> None:
    rpc.publish[0].signature = bytes(64)


def bad_record(rpc: rpc_pb2.RPC, us: stock_attacks.Attacker, target: Target) -> None:
    rpc.senderRecord = b"\xff" * 100


def suggested_peers(rpc: rpc_pb2.RPC, us: stock_attacks.Attacker, target: Target) -> None:
    prune = rpc.control.prune.add(topicID=target.topic, backoff=1)
    for number in range(1000):
        prune.peers.add(peerID=number.to_bytes(32, "big"), signedPeerRecord=b"\xff" * 50)


def state_request(target: Target) -> bytes:
    return add_length(msgspec.msgpack.encode(GetState(target.swarm)))


def nothing(target: Target) -> bytes:
    return b""


def announced(size: int, kind: int) -> Callable[[Target], bytes]:
    """Return a frame of the chunk exchange that announces a body of ``size`` bytes."""
    return lambda _: struct.pack("!IB", size, kind) + bytes(1000)


ATTACKS: dict[str, Attack] = {
    # before the handshake is complete
    "random bytes": raw(bytes(range(256)) * 16),
    "an HTTP request": raw(b"GET / HTTP/1.1\r\n\r\n"),
    "a length without end": raw(b"\xff" * 64),
    "garbage for Noise": raw(NOISE + bytes(range(256)) * 16, NOISE + b"\x00\x00" * 100),
    "garbage for TLS": raw(GREETING + encode_delim(b"/tls/1.0.0") + b"\x16" * 99),
    "garbage for SecIO": raw(GREETING + encode_delim(b"/secio/1.0.0") + b"\x00" * 99),
    "no encryption": stock_attacks.plaintext,
    "silent sockets": raw(b"", hold=True, sockets=50),
    "half-open connections": raw(NOISE, hold=True, sockets=50),
    "a handshake byte by byte": slow_handshake,
    # the muxer
    "garbage for the muxer": stock_attacks.muxer_garbage,
    "a frame of 4 GiB": frames(HEADER.pack(0, DATA, SYN, 101, 2**32 - 1)),
    "a frame of 15 MiB": frames(HEADER.pack(0, DATA, SYN, 101, 15 << 20) + bytes(60_000), times=9),
    "another version": frames(HEADER.pack(7, DATA, SYN, 101, 0)),
    "a stream that is not open": frames(HEADER.pack(0, DATA, 0, 99_999, 4) + b"data"),
    "3000 streams": frames(
        *(HEADER.pack(0, WINDOW_UPDATE, SYN, number, 0) for number in range(1001, 7001, 2))
    ),
    "an ignored window": stock_attacks.ignored_window,
    "credit without end": frames(HEADER.pack(0, WINDOW_UPDATE, SYN, 101, 2**32 - 1), times=5000),
    "pings without end": frames(HEADER.pack(0, PING, SYN, 0, 1) * 100, times=200),
    # protocols of py-libp2p
    "a protocol's name that is not UTF-8": stock_attacks.non_utf8_protocol,
    "a negotiation without end": stock_attacks.endless_negotiation,
    "garbage for identify": on_stream("/ipfs/id/push/1.0.0", b"\xff" * 500),
    "garbage for ping": on_stream("/ipfs/ping/1.0.0", b"\xff" * 500),
    # gossip
    "a packet that is none": stock_attacks.undecodable_gossip,
    "a packet of 50 MiB": on_stream(GOSSIP, b"\x80\x80\x80\x19" + bytes(1000)),
    "a message with a bad key": stock_attacks.gossip_with_a_bad_key,
    "a message of nobody": modified_gossip(no_sender),
    "a message whose sender has 250 kB": modified_gossip(long_sender),
    "a message with a false signature": modified_gossip(bad_signature),
    "a false peer record": modified_gossip(bad_record),
    "a thousand suggested peers": modified_gossip(suggested_peers),
    "text that is not UTF-8": stock_attacks.text_that_is_not_utf8,
    "malformed control messages": stock_attacks.malformed_control,
    "floods of control messages": stock_attacks.control_floods,
    "a flood of messages": stock_attacks.gossip_flood,
    # the chunk exchange
    "4 GiB of a message": send_once(CHUNK, announced(2**32 - 1, 0)),
    "4 GiB of a piece": send_once(CHUNK, announced(2**32 - 1, 1)),
    "an empty message": send_once(CHUNK, announced(0, 0)),
    "arrays in arrays": send_once(CHUNK, lambda _: struct.pack("!IB", len(NESTED), 0) + NESTED),
    "a piece that nobody asked for": send_once(CHUNK, after_hello(m.Piece(7, b"x" * 1024))),
    "questions without end": flood(CHUNK, hello, lambda _: frame(m.GetManifest(UNKNOWN))),
    "a question byte by byte": dribbled_question,
    "answers that are not read": unread_answers,
    "chunks announced and never given": false_holder(lambda _: None),
    "chunks announced and refused": false_holder(lambda q: m.Reject(q.number, m.REJECT_MISSING)),
    "poisoned chunks": false_holder(poison),
    "an eclipse": eclipse,
    "updates that do not exist": invented_updates,
    # manifests
    "a manifest that is none": gossiped("manifests", lambda _: [b"\xc1" * 100]),
    "a forged manifest": gossiped("manifests", forged),
    "a flood of manifests": gossiped("manifests", manifests_of(range(1, 300))),
    "manifests for far rounds": gossiped("manifests", manifests_of([2**31, 2**32 - 1])),
    "replayed manifests": replayed,
    # members and state
    "members that are none": in_probes(partial(sybils, count=200), times=6),
    "a death that is none": in_probes(accusation),
    "questions about members without end": flood(MEMBERS, nothing, long_sync),
    "state that is not read": flood(STATE, nothing, state_request),
    "state again and again": drained_state,
}
"""By their names in the documentation."""
