"""The state protocol on a stream in memory: test vectors and claims."""

import json
import math
from pathlib import Path
from typing import Any

import pytest
import trio
import trio.testing

from p2pfl_torrent.core.errors import RemoteProtocolError
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.drivers.interfaces import EdgeClosedError
from p2pfl_torrent.protocols.state_protocol import (
    GetState,
    NoState,
    State,
    request_state,
    serve_state,
)

VECTORS: dict[str, Any] = json.loads(
    (Path(__file__).parents[1] / "vectors" / "state.json").read_text(encoding="utf-8")
)
SWARM, HASH, OTHER = bytes(range(32)), bytes(range(32, 64)), bytes(32)
KEPT = b"\x01" * 32  # hash of an earlier round's weights
SEAL = b"\x02" * 32


class MemoryStream:
    """One end of a ByteStream in memory."""

    def __init__(self, stream: trio.testing.MemoryReceiveStream, out: Any, remote: str) -> None:
        self._in, self._out = stream, out
        self.remote = PeerId(remote)
        self.was_reset = False

    async def read_exactly(self, count: int, timeout: float | None = None) -> bytearray:
        data = bytearray()
        try:
            with trio.fail_after(timeout or math.inf):
                while len(data) < count:
                    part = await self._in.receive_some(count - len(data))
                    if not part:
                        raise EdgeClosedError("end of stream")
                    data += part
        except (trio.BrokenResourceError, trio.ClosedResourceError, trio.TooSlowError) as error:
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
    """A StateSource with a fixed claim."""

    def __init__(self, state: State | None) -> None:
        self._state = state

    def current_state(self) -> State | None:
        return self._state


async def claim_of(member: Member, swarm: bytes = SWARM) -> State | None:
    client, server = pair()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(serve_state, server, SWARM, member)
        return await request_state(client, swarm)
    raise AssertionError


def frame(message: dict[str, Any]) -> bytes:
    return bytes.fromhex(message["frame"])


def described(message: GetState | State | NoState) -> dict[str, Any]:
    fields = {name: getattr(message, name) for name in message.__struct_fields__}
    return {n: value.hex() if isinstance(value, bytes) else value for n, value in fields.items()}


async def test_a_member_sends_its_claim() -> None:
    assert await claim_of(Member(State(3, HASH, 1000, SEAL))) == State(3, HASH, 1000, SEAL)
    assert await claim_of(Member(None)) is None
    assert await claim_of(Member(State(3, HASH, 1000, SEAL)), swarm=OTHER) is None


@pytest.mark.parametrize("vector", VECTORS["messages"][1:], ids=lambda v: v["name"])
async def test_the_vectors_of_the_specification(vector: dict[str, Any]) -> None:
    request, fields = frame(VECTORS["messages"][0]), vector["fields"]
    is_state = vector["name"] == "State"
    client, other = pair()
    await other.write(frame(vector))
    claim = await request_state(client, SWARM)
    assert await other.read_exactly(len(request)) == request
    assert (claim and described(claim)) == (fields if is_state else None)

    member = Member(claim)
    await client.write(request)
    await serve_state(other, SWARM, member)
    assert await client.read_exactly(len(frame(vector))) == frame(vector)


@pytest.mark.parametrize("vector", VECTORS["refused"], ids=lambda v: v["why"])
async def test_malformed_messages_are_blamed_on_the_sender(vector: dict[str, Any]) -> None:
    client, other = pair()
    await client.write(frame(vector))
    with pytest.raises(RemoteProtocolError) as refused:
        await serve_state(other, SWARM, Member(State(3, HASH, 0, b"")))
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
        await serve_state(other, SWARM, Member(State(3, HASH, 0, b"")))
