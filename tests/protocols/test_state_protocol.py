"""The state protocol on a stream in memory: test vectors, claims and downloads."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import msgspec
import pytest
import trio
import trio.testing

from p2pfl_torrent.core.errors import RemoteProtocolError
from p2pfl_torrent.core.exchange.state_votes import Derivation
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.drivers.interfaces import EdgeClosedError
from p2pfl_torrent.protocols.state_protocol import (
    PART_BYTES,
    GetState,
    NoState,
    RangeNotSupportedError,
    RateLimit,
    State,
    fetch_state,
    request_derivation,
    request_state,
    serve_state,
)

VECTORS: dict[str, Any] = json.loads(
    (Path(__file__).parents[1] / "vectors" / "state.json").read_text(encoding="utf-8")
)
SWARM, HASH, OTHER = bytes(range(32)), bytes(range(32, 64)), bytes(32)
KEPT = b"\x01" * 32  # hash of an earlier round's weights
DERIVATION = Derivation(HASH, bytes(range(64, 96)), bytes(range(96, 128)))


class MemoryStream:
    """One end of a ByteStream in memory."""

    def __init__(self, stream: trio.testing.MemoryReceiveStream, out: Any, remote: str) -> None:
        self._in, self._out = stream, out
        self.remote = PeerId(remote)
        self.was_reset = False

    async def read_exactly(self, count: int, timeout: float | None = None) -> bytearray:
        data = bytearray()
        try:
            while len(data) < count:
                part = await self._in.receive_some(count - len(data))
                if not part:
                    raise EdgeClosedError("end of stream")
                data += part
        except (trio.BrokenResourceError, trio.ClosedResourceError) as error:
            raise EdgeClosedError("reset") from error
        return data

    async def write(
        self, data: bytes | bytearray | memoryview, timeout: float | None = None
    ) -> None:
        try:
            await self._out.send_all(bytes(data))
        except (trio.BrokenResourceError, trio.ClosedResourceError) as error:
            raise EdgeClosedError("reset") from error

    async def close(self) -> None:
        await self._out.aclose()

    async def reset(self) -> None:
        self.was_reset = True
        await self._out.aclose()
        await self._in.aclose()


def pair(client: str = "client") -> tuple[MemoryStream, MemoryStream]:
    to_member, at_member = trio.testing.memory_stream_one_way_pair()
    to_client, at_client = trio.testing.memory_stream_one_way_pair()
    return MemoryStream(at_client, to_member, "member"), MemoryStream(at_member, to_client, client)


class Member:
    """A StateSource whose checkpoint is deleted after ``parts`` reads."""

    def __init__(
        self, state: tuple[int, bytes, int] | None, data: bytes = b"", parts: int = 1 << 30
    ) -> None:
        self._state, self._data, self._parts = state, data, parts

    def current_state(self) -> tuple[int, bytes, int] | None:
        return self._state

    def kept_state(self, base_hash: bytes) -> tuple[int, int] | None:
        return (2, len(self._data)) if base_hash == KEPT else None

    def derivation(self, round: int) -> Derivation | None:
        return DERIVATION if round == 7 else None

    def read_state(self, round: int, offset: int, size: int) -> bytes:
        if self._parts == 0:
            raise FileNotFoundError(f"round-{round - 1}.safetensors")
        self._parts -= 1
        return self._data[offset : offset + size]


async def claim_of(member: Member, swarm: bytes = SWARM) -> State | None:
    client, server = pair()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(serve_state, server, SWARM, member)
        return await request_state(client, swarm)
    raise AssertionError


async def fetched(
    member: Member, expected: bytes = HASH, bound: int = 1 << 30, start: int = 0, stop: int = 0
) -> bytes:
    client, server = pair()
    data = bytearray()
    failure: Exception | None = None
    async with trio.open_nursery() as nursery:
        nursery.start_soon(serve_state, server, SWARM, member)
        try:
            async for part in fetch_state(client, SWARM, expected, bound, start, stop):
                data += part
        except (EdgeClosedError, RemoteProtocolError) as error:
            failure = error  # raised below: a nursery would wrap it
        nursery.cancel_scope.cancel()
    if failure is not None:
        raise failure
    return bytes(data)


def frame(message: dict[str, Any]) -> bytes:
    return bytes.fromhex(message["frame"])


def described(message: GetState | State | NoState) -> dict[str, Any]:
    fields = {name: getattr(message, name) for name in message.__struct_fields__}
    if isinstance(message, State):
        fields["contained"] = [short_id.hex() for short_id in message.contained]
    return {n: value.hex() if isinstance(value, bytes) else value for n, value in fields.items()}


async def test_a_member_sends_its_claim() -> None:
    assert await claim_of(Member((3, HASH, 1000))) == State(3, HASH, 1000, follows=False)
    assert await claim_of(Member(None)) is None
    assert await claim_of(Member((3, HASH, 1000)), swarm=OTHER) is None


@pytest.mark.parametrize("size", [0, 1, PART_BYTES, PART_BYTES + 1, 3 * PART_BYTES + 7])
async def test_a_whole_checkpoint_is_downloaded(size: int) -> None:
    data = bytes(range(256)) * (size // 256 + 1)
    assert await fetched(Member((3, HASH, size), data)) == data[:size]


@pytest.mark.parametrize(
    ("start", "stop"), [(0, 1), (5, 6), (7, 0), (100, 3 * PART_BYTES), (3 * PART_BYTES, 0)]
)
async def test_a_part_of_a_checkpoint_is_downloaded(start: int, stop: int) -> None:
    data = bytes(range(256)) * (3 * PART_BYTES // 256)
    member = Member((3, HASH, len(data)), data)
    assert await fetched(member, start=start, stop=stop) == data[start : stop or len(data)]


async def test_an_older_member_sends_only_whole_checkpoints() -> None:
    """Its response lacks the position of the first byte."""
    answer = next(v for v in VECTORS["earlier"] if v["fields"].get("follows"))
    expected = bytes.fromhex(answer["fields"]["base_hash"])
    for start in (0, 70_000):
        client, member = pair()
        await member.write(frame(answer) + bytes(10))
        parts = fetch_state(client, SWARM, expected, 1 << 40, start, start + 10)
        if start:
            with pytest.raises(RangeNotSupportedError):
                await anext(parts)
        else:
            assert await anext(parts) == bytes(10)
        await parts.aclose()


async def test_simultaneous_downloads_share_a_rate(autojump_clock: trio.testing.MockClock) -> None:
    rate_limit = RateLimit(bytes_per_second=PART_BYTES)
    data = bytes(3 * PART_BYTES)
    member, taken = Member((3, HASH, len(data)), data), 0

    async def take(name: str) -> None:
        nonlocal taken
        client, server = pair(name)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(serve_state, server, SWARM, member, rate_limit)
            async for part in fetch_state(client, SWARM, HASH, len(data)):
                taken += len(part)

    async with trio.open_nursery() as nursery:
        for number in range(8):
            nursery.start_soon(take, f"client {number}")
    assert taken == 8 * len(data)
    assert trio.current_time() == pytest.approx(8 * 3 - 1)  # the first part goes at once


async def test_repeated_downloads_are_slowed_down(
    autojump_clock: trio.testing.MockClock,
) -> None:
    rate_limit = RateLimit(bytes_per_second=PART_BYTES)
    data = bytes(PART_BYTES)
    member, seconds = Member((3, HASH, len(data)), data), []
    for name in ("one", "one", "one", "one", "another"):
        began = trio.current_time()
        client, server = pair(name)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(serve_state, server, SWARM, member, rate_limit)
            async for _ in fetch_state(client, SWARM, HASH, len(data)):
                pass
        seconds.append(trio.current_time() - began)
    assert seconds == pytest.approx([0, 1, 9, 10, 1])


async def test_other_weights_are_not_sent() -> None:
    assert await fetched(Member((4, OTHER, 1000), bytes(1000))) == b""
    assert await fetched(Member(None)) == b""


async def test_an_earlier_checkpoint_is_sent_if_it_is_kept() -> None:
    data = bytes(range(256)) * 3000
    assert await fetched(Member((3, HASH, 10), data), KEPT) == data
    assert await claim_of(Member((3, HASH, 10), data)) == State(3, HASH, 10, follows=False)


async def test_a_checkpoint_deleted_during_a_download_ends_the_stream() -> None:
    member = Member((3, HASH, 3 * PART_BYTES), bytes(3 * PART_BYTES), parts=1)
    with pytest.raises(EdgeClosedError):
        await fetched(member)


async def test_a_checkpoint_shorter_than_claimed_ends_the_stream() -> None:
    with pytest.raises(EdgeClosedError):
        await fetched(Member((3, HASH, 1000), bytes(999)))


async def test_a_checkpoint_that_is_too_large_is_refused() -> None:
    with pytest.raises(RemoteProtocolError, match="1001 bytes"):
        await fetched(Member((3, HASH, 1001), bytes(1001)), bound=1000)


@pytest.mark.parametrize("vector", VECTORS["messages"], ids=lambda v: v["name"])
async def test_the_vectors_of_the_specification(vector: dict[str, Any]) -> None:
    client, other = pair()
    fields = vector["fields"]
    if vector["name"] == "GetState":
        member = Member((0, HASH, 0))
        await client.write(frame(vector))
        await serve_state(other, SWARM, member)
        written: MemoryStream = other
        expected = bytes.fromhex(fields["expected"])
        sent, received = pair()
        async with trio.open_nursery() as nursery:
            if fields["send"]:
                parts = fetch_state(sent, SWARM, expected, 0, fields["start"], fields["stop"])
                nursery.start_soon(_drain, parts)
            else:
                nursery.start_soon(_ignore, request_state, sent)
            assert bytes(await received.read_exactly(len(frame(vector)))) == frame(vector)
            nursery.cancel_scope.cancel()
        assert not written.was_reset
    else:
        await other.write(frame(vector))
        claim = await request_state(client, SWARM)
        assert claim is None if vector["name"] == "NoState" else described(claim) == fields  # type: ignore[arg-type]
        states = {"State": Member((fields.get("round", 0), HASH, fields.get("size", 0)), b"")}
        client, other = pair()
        await client.write(frame(_request_for(fields)))
        async with trio.open_nursery() as nursery:
            member = states.get(vector["name"], Member(None))
            contained = tuple(map(bytes.fromhex, fields.get("contained", ())))
            nursery.start_soon(serve_state, other, SWARM, member, None, lambda: contained)
            assert bytes(await client.read_exactly(len(frame(vector)))) == frame(vector)
            nursery.cancel_scope.cancel()


async def test_a_member_says_how_it_got_the_model_of_a_round() -> None:
    request, response = map(frame, VECTORS["derivation"])
    client, other = pair()
    await other.write(response)
    assert await request_derivation(client, SWARM, 7) == DERIVATION
    assert await other.read_exactly(len(request)) == request
    await client.write(request)
    await serve_state(other, SWARM, Member((8, HASH, 10)))
    assert await client.read_exactly(len(response)) == response


@pytest.mark.parametrize("vector", VECTORS["messages"][3:], ids=lambda v: v["name"])
async def test_an_older_member_has_no_derivation(vector: dict[str, Any]) -> None:
    client, other = pair()
    await other.write(frame(vector))
    assert await request_derivation(client, SWARM, 7) is None


def _request_for(answer: dict[str, Any]) -> dict[str, Any]:
    """The request that belongs to a response with these fields."""
    asked = answer.get("follows", False), answer.get("start", 0)
    return next(
        v
        for v in VECTORS["messages"]
        if v["name"] == "GetState" and (v["fields"]["send"], v["fields"]["start"]) == asked
    )


@pytest.mark.parametrize("vector", VECTORS["earlier"], ids=lambda v: v["name"])
async def test_messages_of_older_versions_are_read(vector: dict[str, Any]) -> None:
    client, other = pair()
    if vector["name"] == "State":
        await other.write(frame(vector))
        claim = await request_state(client, SWARM)
        assert claim is not None
        assert described(claim) == vector["fields"]
        return
    await client.write(frame(vector))
    await serve_state(other, SWARM, Member((3, HASH, 10), bytes(10)))
    answer = await client.read_exactly(4)
    body = await client.read_exactly(int.from_bytes(answer, "big"))
    follows = vector["fields"]["send"]
    assert msgspec.msgpack.decode(body) == [2, 3, HASH, 10, follows, 0, []]
    assert await client.read_exactly(10 * follows) == bytes(10 * follows)


async def _drain(parts: Any) -> None:
    async for _ in parts:
        pass


async def _ignore(ask: Any, stream: MemoryStream) -> None:
    await ask(stream, SWARM)


@pytest.mark.parametrize("vector", VECTORS["refused"], ids=lambda v: v["why"])
async def test_malformed_messages_are_blamed_on_the_sender(vector: dict[str, Any]) -> None:
    client, other = pair()
    await client.write(frame(vector))
    with pytest.raises(RemoteProtocolError) as refused:
        await serve_state(other, SWARM, Member((3, HASH, 0)))
    assert refused.value.peer == "client"
    client, other = pair()
    await other.write(frame(vector))
    with pytest.raises(RemoteProtocolError) as refused:
        await request_state(client, SWARM)
    assert refused.value.peer == "member"


async def test_a_client_that_disconnects() -> None:
    client, other = pair()
    await client.reset()
    with pytest.raises(EdgeClosedError):
        await serve_state(other, SWARM, Member((3, HASH, 0)))
