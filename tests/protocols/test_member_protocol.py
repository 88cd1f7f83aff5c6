"""The members protocol: limits on a scripted stream, then two real hosts."""

import math
import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
import trio
from trio.testing import MockClock

from p2pfl_torrent.core.errors import RemoteProtocolError
from p2pfl_torrent.core.membership.member_messages import (
    MAX_MESSAGE,
    PROTOCOL_ID,
    Alive,
    Join,
    MemberRequest,
    MemberResponse,
    Probe,
    Refused,
    Statements,
    Sync,
    answer_sync,
    encode_member_message,
    first_sync,
    second_sync,
)
from p2pfl_torrent.core.membership.membership_machine import Membership
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.drivers.interfaces import EdgeClosedError
from p2pfl_torrent.overlay.host import Host, open_host
from p2pfl_torrent.overlay.identity import Identity, verify
from p2pfl_torrent.overlay.stream import Stream
from p2pfl_torrent.peer.node.adapters import StreamAdapter
from p2pfl_torrent.protocols.framing import LENGTH
from p2pfl_torrent.protocols.member_protocol import (
    IDLE_SECONDS,
    MAX_LIMITED_PEERS,
    MAX_PER_SECOND,
    REST_FACTOR,
    RequestLimit,
    RequestLimits,
    request_members,
    serve_members,
)
from tests.drivers.member_drivers import genesis
from tests.overlay.hosts import LOOPBACK, PATIENCE

REQUEST = Probe(bytes(32), b"")


class ScriptedStream:
    """A ByteStream on which everything was received already; then it is silent, or ends."""

    remote = PeerId("remote")

    def __init__(self, data: bytes, *, ends: bool = True) -> None:
        self._said = bytearray(data)
        self._ends = ends
        self.written = bytearray()
        self.was_reset = False

    async def read_exactly(self, count: int, timeout: float | None = None) -> bytearray:
        await trio.lowlevel.checkpoint()
        if len(self._said) < count:
            if not self._ends:
                await trio.sleep(math.inf if timeout is None else timeout)
            raise EdgeClosedError("end of stream")
        data, self._said = self._said[:count], self._said[count:]
        return data

    async def write(
        self, data: bytes | bytearray | memoryview, timeout: float | None = None
    ) -> None:
        await trio.lowlevel.checkpoint()
        self.written += data

    async def close(self) -> None:
        await trio.lowlevel.checkpoint()

    async def reset(self) -> None:
        self.was_reset = True


def frame(body: bytes) -> bytes:
    return LENGTH.pack(len(body)) + body


def refuse(request: MemberRequest, sender: PeerId) -> MemberResponse:
    return Refused(f"no, {sender}")


async def test_each_request_gets_one_response(autojump_clock: MockClock) -> None:
    stream = ScriptedStream(3 * frame(encode_member_message(REQUEST)))
    await serve_members(stream, refuse)
    assert stream.written == 3 * frame(encode_member_message(Refused("no, remote")))
    assert stream.was_reset


async def test_fast_requests_are_delayed(autojump_clock: MockClock) -> None:
    stream = ScriptedStream(100 * frame(encode_member_message(REQUEST)))
    began = trio.current_time()
    await serve_members(stream, refuse)
    assert trio.current_time() - began == pytest.approx(100 / MAX_PER_SECOND)


async def test_the_requests_of_many_streams_take_a_tenth_of_the_time(
    autojump_clock: MockClock,
) -> None:
    answered = 0

    def slow(request: MemberRequest, sender: PeerId) -> MemberResponse:
        nonlocal answered
        answered += 1
        return refuse(request, sender)

    turn = RequestLimit(cpu=lambda: 0.01 * answered)
    began = trio.current_time()
    async with trio.open_nursery() as nursery:
        for _ in range(50):
            stream = ScriptedStream(4 * frame(encode_member_message(REQUEST)))
            nursery.start_soon(serve_members, stream, slow, turn)
    assert answered == 200
    assert trio.current_time() - began == pytest.approx(9 * 0.01 * (answered - 1))


async def test_a_refused_request_counts_as_well(
    autojump_clock: MockClock,
) -> None:
    """Otherwise a peer could send thousands of signatures with a false one at the end for free."""
    cpu = 0.0

    def offended(request: MemberRequest, sender: PeerId) -> MemberResponse:
        nonlocal cpu
        cpu += 0.4
        raise RemoteProtocolError("a false signature")

    turn = RequestLimit(cpu=lambda: cpu)
    began = trio.current_time()
    for _ in range(3):
        with pytest.raises(RemoteProtocolError):
            await serve_members(
                ScriptedStream(frame(encode_member_message(REQUEST))), offended, turn
            )
    assert trio.current_time() - began == pytest.approx(2 * REST_FACTOR * 0.4)


async def test_all_streams_of_a_peer_share_a_limit() -> None:
    turns = RequestLimits()
    first = turns.for_peer(PeerId("first"))
    for number in range(MAX_LIMITED_PEERS - 1):
        assert turns.for_peer(PeerId(f"peer {number}")) is not first
    assert turns.for_peer(PeerId("first")) is first
    for number in range(MAX_LIMITED_PEERS):
        turns.for_peer(PeerId(f"another {number}"))
    assert len(turns._limits) == MAX_LIMITED_PEERS


async def test_an_idle_stream_is_closed(autojump_clock: MockClock) -> None:
    stream = ScriptedStream(b"", ends=False)
    began = trio.current_time()
    await serve_members(stream, refuse)
    assert trio.current_time() - began == pytest.approx(IDLE_SECONDS)
    assert stream.was_reset


@pytest.mark.parametrize(
    "data",
    [
        LENGTH.pack(MAX_MESSAGE + 1),
        LENGTH.pack(0),
        frame(b"\xc1"),
        frame(encode_member_message(Refused("a response is no request"))),
        frame(encode_member_message(REQUEST)) + frame(b"\x00"),
    ],
)
async def test_malformed_requests_reset_the_stream_and_blame_the_sender(
    data: bytes, autojump_clock: MockClock
) -> None:
    stream = ScriptedStream(data)
    with pytest.raises(RemoteProtocolError) as caught:
        await serve_members(stream, refuse)
    assert caught.value.peer == "remote"
    assert stream.was_reset


async def test_a_handler_can_blame_the_sender(autojump_clock: MockClock) -> None:
    def offended(request: MemberRequest, sender: PeerId) -> MemberResponse:
        raise RemoteProtocolError("statement of another swarm")

    with pytest.raises(RemoteProtocolError, match="remote: statement of another"):
        await serve_members(ScriptedStream(frame(encode_member_message(REQUEST))), offended)


async def test_missing_and_malformed_responses(autojump_clock: MockClock) -> None:
    with pytest.raises(EdgeClosedError):
        await request_members(ScriptedStream(b""), REQUEST, 3.0)
    with pytest.raises(EdgeClosedError):
        await request_members(ScriptedStream(b"", ends=False), REQUEST, 3.0)
    with pytest.raises(RemoteProtocolError):
        await request_members(ScriptedStream(frame(encode_member_message(REQUEST))), REQUEST, 3.0)
    assert await request_members(
        ScriptedStream(frame(encode_member_message(Refused("no")))), REQUEST, 3.0
    ) == Refused("no")


# --- on real hosts ---------------------------------------------------------------------------


@asynccontextmanager
async def open_member(seed: int) -> AsyncIterator[tuple[Host, Membership]]:
    """Open a host that answers requests with its own membership machine."""
    identity = Identity.ephemeral()
    async with open_host(identity, LOOPBACK) as host:
        machine = Membership(
            local=PeerId(host.peer_id),
            addrs=host.addrs(),
            swarm=genesis().swarm_id,
            seed=1,
            sign=identity.sign,
            verify=verify,
            rng=random.Random(seed),
            now=trio.current_time(),
        )
        machine.set_ready(1)

        def answer(request: MemberRequest, sender: PeerId) -> MemberResponse:
            assert not isinstance(request, Join)
            machine.receive_statements(request.news, sender, trio.current_time())
            if isinstance(request, Sync):
                return answer_sync(machine.member_table, request)
            return Alive(machine.record())

        async def serve(stream: Stream) -> None:
            await serve_members(StreamAdapter(stream), answer)

        host.set_handler(PROTOCOL_ID, serve)
        yield host, machine


async def test_two_members_synchronise_on_one_stream() -> None:
    async with open_member(1) as (host, ours), open_member(2) as (other, theirs):
        await host.connect(other.peer_id, other.addrs(), PATIENCE)
        stream = StreamAdapter(await host.open_stream(other.peer_id, PROTOCOL_ID, PATIENCE))
        swarm = ours.member_table.swarm
        response = await request_members(
            stream, first_sync(swarm, ours.member_table, b""), PATIENCE
        )
        assert isinstance(response, Statements)
        request = second_sync(swarm, ours.member_table, response)
        assert request is not None
        response = await request_members(stream, request, PATIENCE)
        assert isinstance(response, Statements)
        ours.receive_statements(response.news, PeerId(other.peer_id), trio.current_time())
        assert ours.member_table.digest() == theirs.member_table.digest()
        assert ours.roster() == theirs.roster()
        assert {member.addrs for member in ours.roster()} == {host.addrs(), other.addrs()}

        alive = await request_members(stream, Probe(swarm, b""), PATIENCE)
        assert alive == Alive(theirs.record())
        await stream.reset()
