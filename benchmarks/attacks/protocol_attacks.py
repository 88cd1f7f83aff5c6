"""Attacks by non-members in the project's own protocols, with what anybody can find out.

As in ``stock``, an attack connects and does harm until it is cancelled or done. If the victim
disconnects, this is not an error.
"""

import math
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field

import msgspec
import trio
import trio.lowlevel

from benchmarks.attacks.stock_attacks import DISCONNECTED, Attack, Refused, Target
from p2pfl_torrent.core.errors import RemoteProtocolError
from p2pfl_torrent.core.membership.member_messages import (
    MAX_FINGERPRINTS,
    Probe,
    Sync,
    encode_member_message,
)
from p2pfl_torrent.core.membership.member_messages import PROTOCOL_ID as MEMBERS
from p2pfl_torrent.core.membership.statements import (
    JOINING,
    Suspicion,
    encode_batch,
    sign_record,
    sign_statement,
)
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.terms.revision import REVISION
from p2pfl_torrent.core.transfer import messages as m
from p2pfl_torrent.core.transfer.bitfield import Bitfield
from p2pfl_torrent.core.transfer.manifest import SIGNING_CONTEXT as MANIFEST_CONTEXT
from p2pfl_torrent.core.transfer.manifest import VERSION, ManifestHeader, claimed_update
from p2pfl_torrent.core.transfer.messages import PROTOCOL_ID as CHUNK
from p2pfl_torrent.drivers.interfaces import EdgeClosedError
from p2pfl_torrent.overlay.connection.dialing import DialError
from p2pfl_torrent.overlay.host import Host, open_host
from p2pfl_torrent.overlay.identity import Identity
from p2pfl_torrent.overlay.pubsub.gossip import open_gossip
from p2pfl_torrent.overlay.stream import Stream, StreamBroken
from p2pfl_torrent.peer.node.adapters import StreamAdapter
from p2pfl_torrent.protocols.chunk_protocol import ChunkChannel
from p2pfl_torrent.protocols.state_protocol import PROTOCOL_ID as STATE
from p2pfl_torrent.protocols.state_protocol import GetState

PATIENCE = 20.0
UNKNOWN = b"u" * 32
NESTED = b"\x91" * 5000  # nested arrays, deeper than Python's recursion limit


@dataclass
class NonMember:
    """A host of this project with its own key, connected to the victim.

    Attributes:
        updates: the victim's updates as far as known: id -> (round, chunks that the victim has).
    """

    identity: Identity
    host: Host
    target: Target
    updates: dict[bytes, m.HeldChunks] = field(default_factory=dict)

    async def open(self, protocol: str) -> Stream:
        return await self.host.open_stream(str(self.target.peer_id), protocol, PATIENCE)

    async def say(self, protocol: str, words: bytes) -> None:
        """Send data on a new stream, and wait briefly for the victim to close it."""
        stream = await self.open(protocol)
        await stream.write(words, PATIENCE)
        with trio.move_on_after(0.3):
            while True:
                await stream.read_exactly(1, PATIENCE)

    async def open_chunk_channel(self, *, wanted: bool = False) -> ChunkChannel:
        """Open a chunk stream, and exchange Hello messages."""
        channel = ChunkChannel(StreamAdapter(await self.open(CHUNK)), m.MAX_CONTROL_FRAME)
        await channel.send(m.Hello(self.target.swarm, 1, wanted, b"", REVISION))
        await channel.receive()
        return channel

    async def listen(self, channel: ChunkChannel, heard: Callable[[m.HeldChunks], None]) -> None:
        """Read what the victim announces."""
        while True:
            message, _ = await channel.receive()
            if isinstance(message, m.Availability):
                for item in message.updates:
                    self.updates[item.update] = item
                    heard(item)


CONNECTION_LOST = (StreamBroken, EdgeClosedError, RemoteProtocolError)
GAVE_UP = (DialError, Refused, trio.TooSlowError)


async def run_attack(attack: Attack, target: Target) -> None:
    """Attack once. The victim may disconnect, not answer, or refuse the connection."""
    with suppress(*CONNECTION_LOST, *GAVE_UP, *DISCONNECTED):
        await attack(target)


@asynccontextmanager
async def connect_non_member(target: Target) -> AsyncIterator[NonMember]:
    """Connect to the victim. If it disconnects, the block ends without an error."""
    identity = Identity.ephemeral()
    async with open_host(identity, ["/ip4/127.0.0.1/tcp/0"]) as host:
        await host.connect(str(target.peer_id), [target.address], PATIENCE)
        try:
            yield NonMember(identity, host, target)
        except CONNECTION_LOST:
            pass


def frame(message: m.Message) -> bytes:
    """Encode a message of the chunk exchange."""
    return b"".join(m.encode_message(message))


def add_length(body: bytes, size: int | None = None) -> bytes:
    """Put the length, or a false one, before a message of the membership or state protocol."""
    return (len(body) if size is None else size).to_bytes(4, "big") + body


# --- single messages --------------------------------------------------------------------------


def send_once(protocol: str, said: Callable[[Target], bytes]) -> Attack:
    """Return an attack that sends some bytes on a new stream."""

    async def attack(target: Target) -> None:
        async with connect_non_member(target) as us:
            await us.say(protocol, said(target))

    return attack


def hello(target: Target) -> bytes:
    """Return the message that must come first on a chunk stream."""
    return frame(m.Hello(target.swarm, 1, False, b"", REVISION))


def after_hello(*messages: m.Message) -> Callable[[Target], bytes]:
    return lambda target: hello(target) + b"".join(map(frame, messages))


# --- floods and slow connections --------------------------------------------------------------


def flood(
    protocol: str, opening: Callable[[Target], bytes], said: Callable[[Target], bytes]
) -> Attack:
    """Return an attack that repeats a request on eight streams without reading the answers."""

    async def attack(target: Target) -> None:
        async def one(us: NonMember) -> None:
            question = said(target)
            try:
                stream = await us.open(protocol)
                await stream.write(opening(target), math.inf)
                while True:
                    await stream.write(question * max(1, 4096 // len(question)), math.inf)
            except CONNECTION_LOST:
                pass

        async with connect_non_member(target) as us, trio.open_nursery() as nursery:
            for _ in range(1 if protocol == CHUNK else 8):
                nursery.start_soon(one, us)

    return attack


async def dribbled_question(target: Target) -> None:
    """Send messages byte by byte on twenty streams (Slow Loris)."""

    async def one(us: NonMember) -> None:
        try:
            stream = await us.open(CHUNK)
            for byte in hello(target) * 100:
                await stream.write(bytes([byte]), math.inf)
                await trio.sleep(0.05)
        except CONNECTION_LOST:
            pass

    async with connect_non_member(target) as us, trio.open_nursery() as nursery:
        for _ in range(20):
            nursery.start_soon(one, us)


async def unread_answers(target: Target) -> None:
    """Request all blocks and read no answer."""
    async with connect_non_member(target) as us:
        channel = await us.open_chunk_channel()
        with trio.move_on_after(0.3):
            await us.listen(channel, lambda _: None)
        for number, update in enumerate(us.updates):
            for chunk in range(8):
                await channel.send(m.Request(8 * number + chunk, update, chunk, 0, 1))
        await trio.sleep_forever()


async def drained_state(target: Target) -> None:
    """Download the whole model again and again on eight streams."""
    question = add_length(msgspec.msgpack.encode(GetState(target.swarm)))

    async def one(us: NonMember) -> None:
        try:
            while True:
                stream = await us.open(STATE)
                await stream.write(question, PATIENCE)
                try:
                    while True:
                        await stream.read_exactly(4096, PATIENCE)
                except StreamBroken:
                    await stream.reset()
        except CONNECTION_LOST:
            pass

    async with connect_non_member(target) as us, trio.open_nursery() as nursery:
        for _ in range(8):
            nursery.start_soon(one, us)


# --- false announcements of chunks ------------------------------------------------------------


def false_holder(answer: Callable[[m.Request], m.Message | None]) -> Attack:
    """Return an attack that announces all chunks of every update, and answers requests as given."""

    async def attack(target: Target) -> None:
        async with connect_non_member(target) as us:
            opened = trio.Event()
            lines: list[ChunkChannel] = []

            async def serve(stream: Stream) -> None:
                channel = ChunkChannel(StreamAdapter(stream), m.MAX_CONTROL_FRAME)
                try:
                    await channel.receive()
                    await channel.send(m.Hello(target.swarm, 1, True, b"", REVISION))
                    lines.append(channel)
                    opened.set()
                    while True:
                        question, _ = await channel.receive()
                        said = answer(question) if isinstance(question, m.Request) else None
                        if said is not None:
                            await channel.send(said)
                except CONNECTION_LOST:
                    pass

            us.host.set_handler(CHUNK, serve)
            ours = await us.open_chunk_channel(wanted=True)
            async with trio.open_nursery() as nursery:
                told, to_tell = trio.open_memory_channel[m.HeldChunks](1000)

                async def announce() -> None:
                    await opened.wait()
                    async for item in to_tell:
                        everything = Bitfield.full(target.chunks).to_bytes()
                        lie = m.HeldChunks(item.update, item.round, everything)
                        try:
                            await lines[-1].send(m.Availability((lie,)))
                        except CONNECTION_LOST:
                            nursery.cancel_scope.cancel()

                nursery.start_soon(announce)
                try:
                    await us.listen(ours, told.send_nowait)
                except CONNECTION_LOST:
                    nursery.cancel_scope.cancel()

    return attack


def poison(question: m.Request) -> m.Message:
    """Answer with the requested number of bytes, but with wrong content."""
    return m.Piece(question.number, bytes(1024 * question.count))


async def eclipse(target: Target) -> None:
    """Surround a peer with twelve non-members that announce everything and answer nothing."""
    async with trio.open_nursery() as nursery:
        for _ in range(12):
            nursery.start_soon(false_holder(lambda _: None), target)


async def invented_updates(target: Target) -> None:
    """Announce updates that do not exist, thousands at a time."""

    async def serve(stream: Stream) -> None:
        channel = ChunkChannel(StreamAdapter(stream), m.MAX_CONTROL_FRAME)
        try:
            await channel.receive()
            await channel.send(m.Hello(target.swarm, 1, True, b"", REVISION))
            for start in range(0, 40_000, 4000):
                names = (number.to_bytes(32, "big") for number in range(start, start + 4000))
                everything = Bitfield.full(target.chunks).to_bytes()
                offers = tuple(m.HeldChunks(name, 1, everything) for name in names)
                await channel.send(m.Availability(offers))
            await trio.sleep_forever()
        except CONNECTION_LOST:
            pass

    async with connect_non_member(target) as us:
        us.host.set_handler(CHUNK, serve)
        await us.open_chunk_channel(wanted=True)
        await trio.sleep_forever()


# --- gossip -----------------------------------------------------------------------------------


def topic_of(target: Target, name: str) -> str:
    return f"/p2pfl-torrent/{target.swarm.hex()[:32]}/{name}"


def gossiped(topic: str, said: Callable[[NonMember], Iterable[bytes]]) -> Attack:
    """Return an attack that publishes correctly signed messages on a topic of the swarm."""

    async def attack(target: Target) -> None:
        async with connect_non_member(target) as us, open_gossip(us.host) as gossip:
            name = topic_of(target, topic)
            await gossip.subscribe(name, lambda origin, data: None)
            with trio.move_on_after(2):
                while str(target.peer_id) not in gossip.neighbours(name):  # noqa: ASYNC110
                    await trio.sleep(0.02)
            for data in said(us):
                await gossip.publish(name, data)
                await trio.lowlevel.checkpoint()
            await trio.sleep(0.3)

    return attack


def header(us: NonMember, identity: Identity, round: int, samples: int = 1) -> bytes:
    """Return a manifest without its table of chunks, signed by this identity."""
    said = ManifestHeader(
        VERSION, us.target.swarm, round, identity.peer_id, UNKNOWN, samples, 1000, UNKNOWN
    )
    raw = said.encode()
    return msgspec.msgpack.encode([raw, identity.sign(MANIFEST_CONTEXT + raw), b""])


def manifests_of(rounds: Iterable[int]) -> Callable[[NonMember], Iterable[bytes]]:
    """Return manifests for these rounds, each by a new identity."""
    return lambda us: (header(us, Identity.ephemeral(), round) for round in rounds)


def forged(us: NonMember) -> Iterable[bytes]:
    """Return a manifest in the victim's name, with another peer's signature."""
    said = ManifestHeader(
        VERSION, us.target.swarm, 1, str(us.target.peer_id), UNKNOWN, 1, 1000, UNKNOWN
    )
    raw = said.encode()
    yield msgspec.msgpack.encode([raw, us.identity.sign(MANIFEST_CONTEXT + raw), b""])


async def replayed(target: Target) -> None:
    """Record manifests, and send them to the victim again some rounds later."""
    async with connect_non_member(target) as us:
        heard: list[bytes] = []
        channel = await us.open_chunk_channel()
        with trio.move_on_after(0.6) as listening:
            while not listening.cancel_called:
                message, _ = await channel.receive()
                if isinstance(message, m.ManifestData) and claimed_update(message.manifest):
                    heard.append(message.manifest)
        async with open_gossip(us.host) as gossip:
            name = topic_of(target, "manifests")
            await gossip.subscribe(name, lambda origin, data: None)
            await trio.sleep(0.3)
            for data in heard * 5:
                await gossip.publish(name, data)
            await trio.sleep(0.3)


# --- false members ----------------------------------------------------------------------------


def sybils(us: NonMember, count: int) -> bytes:
    """Return records of peers that do not exist."""
    records = []
    for _ in range(count):
        one = Identity.ephemeral()
        at = ["/ip4/127.0.0.1/tcp/9"]
        peer = PeerId(one.peer_id)
        records.append(sign_record(peer, us.target.swarm, 1, JOINING, 0, at, one.sign))
    return encode_batch(records)


def in_probes(said: Callable[[NonMember], bytes], times: int = 1) -> Attack:
    """Return an attack that sends statements about members with a probe."""

    async def attack(target: Target) -> None:
        async with connect_non_member(target) as us:
            for _ in range(times):
                await us.say(
                    MEMBERS, add_length(encode_member_message(Probe(target.swarm, said(us))))
                )

    return attack


def accusation(us: NonMember) -> bytes:
    """Return a statement by a non-member that the victim is dead."""
    subject, witness = str(us.target.peer_id), us.identity
    said = Suspicion(1, us.target.swarm, subject, 2, witness.peer_id)
    return encode_batch([sign_statement(said, witness.sign)])


def long_sync(target: Target) -> bytes:
    """Return the longest possible request to compare member lists."""
    known = bytes(range(256)) * (MAX_FINGERPRINTS // 256)
    return add_length(encode_member_message(Sync(target.swarm, UNKNOWN, known, b"")))
