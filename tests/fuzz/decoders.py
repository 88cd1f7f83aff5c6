"""All decoders of bytes from other peers, as functions for tests with invalid inputs.

A decoder may return, or raise the errors by which its caller blames the sender. Any other error is
a bug. Checks of hashes and signatures are bypassed, because an attacker can sign anything, and the
code behind them must be tested, too.
"""

import hashlib
import json
import re
from collections.abc import Callable, Coroutine
from dataclasses import dataclass, replace
from ipaddress import ip_interface
from pathlib import Path
from typing import Any, cast

import msgspec
import numpy as np
from libp2p.peer.id import ID
from libp2p.pubsub.pb import rpc_pb2

from p2pfl_torrent.config import explain_differences
from p2pfl_torrent.core.errors import RemoteProtocolError
from p2pfl_torrent.core.membership.member_messages import (
    Alive,
    Join,
    Mismatch,
    Probe,
    Statements,
    Sync,
    Welcome,
    answer_sync,
    decode_member_request,
    decode_member_response,
    encode_member_message,
    second_sync,
)
from p2pfl_torrent.core.membership.member_table import MemberTable
from p2pfl_torrent.core.model.chunk_files import decode_chunk_file
from p2pfl_torrent.core.model.chunking import Layout, cut_model, decode_plain_chunk
from p2pfl_torrent.core.model.compression import Compression
from p2pfl_torrent.core.model.tensors import NUMPY_DTYPES, Array, ModelSpec, TensorSpec
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.round.patches import decode_patch
from p2pfl_torrent.core.seals.seal import decode_seal
from p2pfl_torrent.core.terms.genesis import decode_genesis, decode_terms
from p2pfl_torrent.core.transfer import messages as m
from p2pfl_torrent.core.transfer.average_manifest import (
    AverageHeader,
    decode_update_or_average,
)
from p2pfl_torrent.core.transfer.bitfield import Bitfield
from p2pfl_torrent.core.transfer.manifest import (
    VERSION,
    Level,
    ManifestHeader,
    claimed_update,
    decode_manifest,
    decode_manifest_gossip,
)
from p2pfl_torrent.overlay.connection.dialing import DialError, parse_peer_address
from p2pfl_torrent.overlay.connection.encryptor import SessionBroken, SharedBuffers
from p2pfl_torrent.overlay.connection.negotiation import NEGOTIATION_ERRORS, BoundedCommunicator
from p2pfl_torrent.overlay.connection.noise import NoiseSession
from p2pfl_torrent.overlay.connection.send_queue import DATA, FIN, HEADER, PING, SYN, WINDOW_UPDATE
from p2pfl_torrent.overlay.connection.websocket_transport import WebSocketAddress
from p2pfl_torrent.overlay.connection.yamux import YamuxConn
from p2pfl_torrent.overlay.identity import Identity, is_peer_id
from p2pfl_torrent.overlay.pubsub.gossip_packets import GossipPacketError, decode_packet
from p2pfl_torrent.overlay.reach.lan_discovery import decode_announcement, encode_announcement
from p2pfl_torrent.protocols import member_protocol, piece_protocol, state_protocol
from tests.fuzz import admission, parallel, reachability, secure_sums, study

VECTORS = Path(__file__).parents[1] / "vectors"
CORPUS = Path(__file__).parent / "corpus"

Decode = Callable[[bytes], object]


@dataclass(frozen=True)
class Decoder:
    """A function that decodes, the errors by which it rejects an input, and valid inputs."""

    decode: Decode
    errors: tuple[type[Exception], ...]
    seeds: tuple[bytes, ...]

    def __call__(self, data: bytes) -> None:
        """Decode ``data``. Any error that is raised is a bug."""
        try:
            self.decode(data)
        except self.errors:
            pass


def vectors(name: str) -> dict[str, Any]:
    result: dict[str, Any] = json.loads((VECTORS / f"{name}.json").read_text(encoding="utf-8"))
    return result


MANIFEST, EXCHANGE, COMPRESSION = map(vectors, ("manifest", "chunk-exchange", "compression"))
GENESIS, MEMBERSHIP, STATE = map(vectors, ("genesis", "membership", "state"))
SWARM = bytes.fromhex(MANIFEST["swarm"])
AVERAGES = bytes.fromhex(vectors("reduce")["manifest"])
COPIES = bytes.fromhex(vectors("reduce")["copies"])
TOPIC = "swarm"
MAX_SAMPLES = 1 << 40  # the largest number of samples that a manifest may claim
PEER = Identity.ephemeral(bytes(32)).peer_id


def spec_of(model: dict[str, Any]) -> ModelSpec:
    return ModelSpec(
        tuple(TensorSpec(n, dtype, tuple(shape)) for n, dtype, shape in model["tensors"]),
        buffers=frozenset(model.get("buffers", ())),
    )


LAYOUT: Layout = cut_model(
    ModelSpec(
        spec_of(MANIFEST["model"]).tensors,
        tuple((other, name) for other, name in MANIFEST["model"]["aliases"]),
    ),
    num_chunks=MANIFEST["layout"]["num_chunks"],
    block_size=MANIFEST["layout"]["block_size"],
)
FILES = [bytes.fromhex(file) for file in MANIFEST["files"]]


def accept_any_signature(peer: PeerId, message: bytes, signature: bytes) -> bool:
    return True


# --- the chunk exchange and manifests ----------------------------------------------------------


def frame(data: bytes) -> None:
    """A frame of the chunk exchange. A decoded message can be encoded and decoded again."""
    head = data[: m.FRAME_HEADER.size].ljust(m.FRAME_HEADER.size, b"\0")
    kind, _ = m.parse_frame_header(head, m.MAX_CONTROL_FRAME)
    message = m.decode_body(kind, data[m.FRAME_HEADER.size :])
    encoded = b"".join(m.encode_message(message))
    assert m.decode_body(kind, encoded[m.FRAME_HEADER.size :]) == message


def availability(data: bytes) -> None:
    for item in m.decode_availability_gossip(data).updates:
        Bitfield.from_bytes(item.chunks, len(LAYOUT.chunks))


def seal(data: bytes) -> None:
    seal = decode_seal(data, SWARM, accept_any_signature).seal
    seal.check_layout(len(seal.averages) or 9)
    seal.named_averages()


def manifest(data: bytes) -> None:
    claimed_update(data)
    if (
        decode_manifest_gossip(
            data, swarm=SWARM, verify=accept_any_signature, max_num_samples=MAX_SAMPLES
        )
        is None
    ):
        decode_manifest(
            data,
            layout=LAYOUT,
            swarm=SWARM,
            verify=accept_any_signature,
            max_num_samples=MAX_SAMPLES,
        )


def averages_table(data: bytes, level: Level = Level.GROUP) -> None:
    """A table of averages, in a manifest whose hash and signature match it."""
    table = hashlib.sha256(data).digest()
    size = len(FILES[0]) + len(FILES[1])
    header = AverageHeader(level.value, SWARM, 1, PEER, SWARM, 1, size, table)
    averages(msgspec.msgpack.encode([header.encode(), b"", data]))


def averages(data: bytes) -> None:
    decode_update_or_average(
        data, layout=LAYOUT, swarm=SWARM, verify=accept_any_signature, max_num_samples=MAX_SAMPLES
    )


def chunk_table(data: bytes) -> None:
    """A chunk table, in a manifest whose hash and signature match it."""
    table = hashlib.sha256(data).digest()
    size = sum(map(len, FILES))
    header = ManifestHeader(VERSION, SWARM, 1, PEER, SWARM, 1, size, table)
    wire = msgspec.msgpack.encode([header.encode(), b"", data])
    decode_manifest(
        wire, layout=LAYOUT, swarm=SWARM, verify=accept_any_signature, max_num_samples=MAX_SAMPLES
    )


# --- members, joining, state -------------------------------------------------------------------


def statements(data: bytes) -> None:
    MemberTable(SWARM, accept_any_signature).merge(data)


def question(data: bytes) -> None:
    """A request about members, with everything that its receiver decodes."""
    message = decode_member_request(data)
    if isinstance(message, Join):
        terms(message.terms)
        genesis(message.genesis)
        statements(message.record)
    else:
        statements(message.news)
        if isinstance(message, Sync):
            answer_sync(MemberTable(SWARM, accept_any_signature), message)


def answer(data: bytes) -> None:
    """A reply about members, with everything that its receiver decodes."""
    message = decode_member_response(data)
    if isinstance(message, Welcome):
        genesis(message.genesis)
        statements(message.statements)
    elif isinstance(message, Mismatch):
        terms(message.terms)
    elif isinstance(message, Statements):
        statements(message.news)
        second_sync(SWARM, MemberTable(SWARM, accept_any_signature), message)
    elif isinstance(message, Alive):
        statements(message.record)


OUR_TERMS = decode_terms(GENESIS["terms"].encode())


def terms(data: bytes) -> None:
    """Another peer's terms, and the description of how they differ from this peer's."""
    explain_differences(OUR_TERMS, decode_terms(data))


def genesis(data: bytes) -> None:
    assert len(decode_genesis(data).swarm_id) == 32


class Pipe:
    """A stream on which all data has arrived."""

    remote = PeerId(PEER)

    def __init__(self, data: bytes) -> None:
        self._data = data
        self._at = 0

    @property
    def has_more(self) -> bool:
        return self._at < len(self._data)

    async def read_exactly(self, count: int, timeout: float | None = None) -> bytearray:
        got = self._data[self._at : self._at + count]
        self._at += count
        if len(got) < count:
            raise EOFError
        return bytearray(got)

    async def read(self, n: int | None = None) -> bytes:
        return bytes(
            await self.read_exactly(1 if n is None else min(n, len(self._data) - self._at or 1))
        )

    async def write(self, data: bytes) -> None: ...


def run_without_waiting(reading: Coroutine[Any, Any, object]) -> None:
    """Run a coroutine that never has to wait."""
    try:
        reading.send(None)
    except StopIteration:
        return
    raise AssertionError("it waits though everything is there")


def framed_members(data: bytes) -> None:
    run_without_waiting(member_protocol.FRAMING.read(cast(Any, Pipe(data)), 1.0))


def state_question(data: bytes) -> None:
    run_without_waiting(
        state_protocol.FRAMING.receive(cast(Any, Pipe(data)), state_protocol._decode_request)
    )


def state_answer(data: bytes) -> None:
    run_without_waiting(
        state_protocol.FRAMING.receive(cast(Any, Pipe(data)), state_protocol._decode_response)
    )


def piece_message(data: bytes) -> None:
    run_without_waiting(
        state_protocol.FRAMING.receive(cast(Any, Pipe(data)), piece_protocol.decode_message)
    )


def patch_file(data: bytes) -> None:
    decode_patch(data, 3)


def state_file(data: bytes) -> None:
    decode_plain_chunk(LAYOUT, 0, data)


# --- addresses, gossip, the multiplexer, Noise ---------------------------------------------------


def address(data: bytes) -> None:
    """An address from a member's record. The same text is also tried as a PeerId."""
    text = data.decode("utf-8", "replace")
    is_peer_id(text)
    WebSocketAddress.parse(parse_peer_address(PEER, text))


def announcement(data: bytes) -> None:
    """The TXT record of a peer on the local network. What is read from it must be dialable."""
    if announced := decode_announcement(data, [ip_interface("192.0.2.2/24")]):
        for each in announced[1]:
            parse_peer_address(announced[0], each)


def gossip(data: bytes) -> None:
    rpc, entries = decode_packet(data, {TOPIC})
    assert entries >= 0
    rpc.SerializeToString()


def negotiation(data: bytes) -> None:
    pipe = Pipe(data)
    communicator = BoundedCommunicator(pipe)
    while pipe.has_more:
        run_without_waiting(communicator.read())


class SilentSession:
    """A session that accepts everything and sends nothing."""

    is_initiator = True

    def close_now(self) -> None: ...

    def limit_unsent(self, size: int) -> None: ...


def muxer(data: bytes) -> None:
    """Frames of yamux, split in two parts. No more memory may be held than was received."""
    conn = YamuxConn(cast(Any, SilentSession()), ID(b"peer"), lambda _: True)
    half = len(data) // 2
    conn.data_received(memoryview(data)[:half])
    conn.data_received(memoryview(data)[half:])
    assert 0 <= conn._unread_bytes <= len(data)


class NoCipher:
    """A cipher that changes nothing, so that inputs are like messages of an authenticated peer."""

    def format_nonce(self, number: int) -> bytes:
        return bytes(12)

    @property
    def cipher(self) -> NoCipher:
        return self

    def decrypt_into(self, nonce: bytes, data: memoryview, _: None, into: memoryview) -> None:
        into[:] = data[: len(into)]


class CountingSink:
    def __init__(self) -> None:
        self.bytes = 0

    def get_buffer(self) -> memoryview:
        return memoryview(b"")

    def data_received(self, data: memoryview) -> None:
        self.bytes += len(data)


BUFFERS = SharedBuffers()


def noise(data: bytes) -> None:
    """Messages of an established session, in its receive buffer."""
    session = NoiseSession.__new__(NoiseSession)
    session._buffers, session._decryptor = BUFFERS, cast(Any, NoCipher())
    session._receive_nonce, session._slice_end, session._received_end = 0, float("inf"), len(data)
    session._undecrypted = bytearray()
    BUFFERS.receive[: len(data)] = data
    sink = CountingSink()
    session._decrypt_messages(cast(Any, sink))
    assert sink.bytes + len(session._undecrypted) <= len(data)


# --- chunk files -------------------------------------------------------------------------------


def arrays(model: dict[str, Any], values: str) -> dict[str, Array]:
    return {
        t.name: np.frombuffer(bytes.fromhex(model[values][t.name]), NUMPY_DTYPES[t.dtype]).reshape(
            t.shape
        )
        for t in spec_of(model).tensors
    }


def files() -> dict[str, Decoder]:
    """A decoder for each compression that has a test vector."""
    result: dict[str, Decoder] = {}
    for case in COMPRESSION["files"]:
        model = case.get("model", COMPRESSION)
        compression = Compression(*case["keys"])
        layout = replace(
            cut_model(spec_of(model), num_chunks=1, block_size=64), compression=compression
        )
        base = arrays(model, "base")

        def decode(data: bytes, layout: Layout = layout, base: dict[str, Array] = base) -> None:
            decode_chunk_file(layout, 0, data, base)

        name = re.sub(r"\W+", "_", f"file {case.get('name', case['compression'])}")
        result[name] = Decoder(decode, (RemoteProtocolError,), (bytes.fromhex(case["file"]),))
    return result


# --- valid inputs --------------------------------------------------------------------------------


def from_hex(cases: list[dict[str, Any]], key: str) -> tuple[bytes, ...]:
    return tuple(bytes.fromhex(case[key]) for case in cases)


def packets() -> tuple[bytes, ...]:
    rpc = rpc_pb2.RPC(subscriptions=[rpc_pb2.RPC.SubOpts(subscribe=True, topicid=TOPIC)])
    rpc.publish.add(from_id=b"peer", seqno=bytes(8), data=b"data", topicIDs=[TOPIC])
    control = rpc_pb2.RPC()
    control.control.graft.add(topicID=TOPIC)
    control.control.prune.add(topicID=TOPIC, backoff=60)
    control.control.ihave.add(topicID=TOPIC, messageIDs=[b"ab", b"cd"])
    control.control.iwant.add(messageIDs=[b"ab"])
    control.control.idontwant.add(messageIDs=[b"ab"])
    return rpc.SerializeToString(), control.SerializeToString()


MUXER_FRAMES = ((DATA, SYN, 2, 4), (WINDOW_UPDATE, FIN, 2, 9), (PING, SYN, 0, 7))


def _decoders() -> dict[str, Decoder]:
    remote = (RemoteProtocolError,)
    batches = from_hex(MEMBERSHIP["statements"], "batch")
    record = batches[0]
    swarm = SWARM
    questions = tuple(
        encode_member_message(message)
        for message in (
            Join(GENESIS["terms"].encode(), GENESIS["genesis"].encode(), record),
            Sync(swarm, swarm, bytes(16), record),
            Probe(swarm, record),
        )
    )
    opened, ended, ping = (HEADER.pack(0, *fields) for fields in MUXER_FRAMES)
    frames = (opened + b"data", ended, ping)
    answers = (
        encode_member_message(Welcome(GENESIS["genesis"].encode(), record)),
        encode_member_message(Mismatch(GENESIS["unusual_terms"].encode())),
        encode_member_message(Statements(swarm, bytes(16), record)),
        encode_member_message(Alive(record)),
    )
    table = bytes.fromhex(MANIFEST["table"])
    manifests = tuple(bytes.fromhex(MANIFEST[key]) for key in ("encoded", "header_alone"))
    available = tuple(
        bytes.fromhex(c["frame"])[5:] for c in EXCHANGE["messages"] if c["name"] == "Availability"
    )
    addresses = (
        b"/ip4/192.0.2.1/tcp/4001",
        b"/dns/a.example/tcp/4001/p2p/" + PEER.encode(),
        b"/dns4/a.example/tcp/443/tls/sni/b.example/ws",
    )
    pieces = vectors("pieces")
    piece_frames = tuple(
        bytes.fromhex(frame)
        for stream in pieces["streams"]
        for frame in stream["requests"] + stream["responses"]
    )
    state_questions = [case for case in STATE["messages"] if case["name"] == "GetState"]
    state_answers = [case for case in STATE["messages"] if case["name"] != "GetState"]
    sizes = tuple(len(q).to_bytes(4, "big") + q for q in questions)
    return {
        "frame": Decoder(frame, remote, from_hex(EXCHANGE["messages"], "frame")),
        "availability": Decoder(availability, remote, available),
        "seal": Decoder(seal, remote, from_hex(vectors("seal")["seals"], "wire")),
        "manifest": Decoder(manifest, remote, manifests),
        "chunk_table": Decoder(chunk_table, remote, (table,)),
        "averages": Decoder(averages, remote, (AVERAGES, COPIES)),
        "averages_table": Decoder(averages_table, remote, (msgspec.msgpack.decode(AVERAGES)[2],)),
        "copies_table": Decoder(
            lambda data: averages_table(data, Level.COPY),
            remote,
            (msgspec.msgpack.decode(COPIES)[2],),
        ),
        "statements": Decoder(statements, remote, batches),
        "members_question": Decoder(question, remote, questions),
        "members_answer": Decoder(answer, remote, answers),
        "members_frame": Decoder(framed_members, (*remote, EOFError), sizes),
        "state_question": Decoder(
            state_question, (*remote, EOFError), from_hex(state_questions, "frame")
        ),
        "state_answer": Decoder(
            state_answer, (*remote, EOFError), from_hex(state_answers, "frame")
        ),
        "piece_message": Decoder(piece_message, (*remote, EOFError), piece_frames),
        "patch_file": Decoder(patch_file, remote, (bytes.fromhex(pieces["patch"]),)),
        "state_file": Decoder(state_file, remote, (FILES[0],)),
        "terms": Decoder(terms, remote, (GENESIS["terms"].encode(),)),
        "genesis": Decoder(genesis, remote, (GENESIS["genesis"].encode(),)),
        "address": Decoder(address, (DialError,), addresses),
        "announcement": Decoder(
            announcement, (), (encode_announcement([f"/ip4/192.0.2.1/tcp/4001/p2p/{PEER}"]),)
        ),
        "gossip": Decoder(gossip, (GossipPacketError,), packets()),
        "negotiation": Decoder(
            negotiation, (*NEGOTIATION_ERRORS, EOFError), (b"\x13/multistream/1.0.0\n",)
        ),
        "muxer": Decoder(muxer, (SessionBroken,), (*frames, b"".join(frames))),
        "noise": Decoder(
            noise, (SessionBroken,), (b"\x00\x14" + bytes(20), b"\x00\x10" + bytes(16))
        ),
        **files(),
        **{
            name: Decoder(decode, remote, seeds)
            for name, (decode, seeds) in (secure_sums.DECODERS | study.DECODERS).items()
        },
        **{
            name: Decoder(decode, (*remote, *admission.MALFORMED), seeds)
            for name, (decode, seeds) in admission.DECODERS.items()
        },
        **{
            name: Decoder(decode, reachability.ERRORS, seeds)
            for name, (decode, seeds) in reachability.DECODERS.items()
        },
        **{
            name: Decoder(decode, (*remote, SessionBroken), seeds)
            for name, (decode, seeds) in parallel.DECODERS.items()
        },
    }


DECODERS: dict[str, Decoder] = _decoders()


def inputs(name: str) -> list[bytes]:
    """Returns a decoder's valid inputs, and those that fuzzing has added to the repository."""
    kept = sorted((CORPUS / name).glob("*")) if (CORPUS / name).is_dir() else []
    return [*DECODERS[name].seeds, *(path.read_bytes() for path in kept)]
