"""The state protocol: the round of the swarm, and the weights from which that round starts.

It serves peers that join, return or have missed a round (docs/specs/state.md). The response is a
claim: a round, the hash of its initial weights, and their size. The weights travel by the piece
protocol. Only between this and an earlier version does a part of the checkpoint follow the claim.
"""

from __future__ import annotations

import math
from collections.abc import AsyncGenerator, Callable
from typing import Annotated, Protocol

import msgspec
import trio

from p2pfl_torrent.core.decoding import prepared
from p2pfl_torrent.core.errors import RemoteProtocolError
from p2pfl_torrent.core.exchange.state_votes import Derivation
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.transfer.manifest import MAX_ROUND, Hash
from p2pfl_torrent.core.transfer.update_registry import MAX_CONTAINED, SHORT_ID_BYTES
from p2pfl_torrent.drivers.interfaces import ByteStream, EdgeClosedError
from p2pfl_torrent.protocols.framing import Framing

PROTOCOL_ID = "/p2pfl-torrent/state/1.0.0"
MAX_FRAME = 4096  # bytes of a message
PART_BYTES = 256 << 10  # read and sent at a time
READ_BYTES = 64 << 10  # received at a time; a slow link takes seconds for this much
STATE_RATE = 64 << 20  # bytes a second to all peers: half a gigabit, a sixth of what a core sends
FULL_RATE_COPIES = 2  # checkpoints that a peer gets at this rate: one, and one if it has to retry
SLOWDOWN = 10.0  # factor by which further checkpoints are sent more slowly to that peer
MAX_TAKERS = 4096  # downloading peers that are remembered for this
TIMEOUT = 20.0  # seconds for a small message
PART_TIMEOUT = 60.0  # seconds for one part: 256 KiB at 64 kbit/s take 33
FRAMING = Framing("weights", MAX_FRAME, TIMEOUT)

Offset = Annotated[int, msgspec.Meta(ge=0)]
"""A position in a checkpoint file, in bytes."""

ShortId = Annotated[bytes, msgspec.Meta(min_length=SHORT_ID_BYTES, max_length=SHORT_ID_BYTES)]


class GetState(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """Request for a claim and, with ``send``, for a part of the checkpoint.

    Attributes:
        expected: with ``send``, the hash of the wanted weights. Other weights are not sent.
        start, stop: the range of bytes to send; ``stop`` is 0 for the end of the file.
        merged: if not 0, the request is for a ``Merged`` of this round. Members of older versions
            ignore it.
    """

    swarm: Hash
    send: bool
    expected: Annotated[bytes, msgspec.Meta(max_length=32)] = b""
    start: Offset = 0
    stop: Offset = 0
    merged: Annotated[int, msgspec.Meta(ge=0, le=MAX_ROUND)] = 0


class State(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """A member's claim: in which round it is, and from which weights this round starts.

    Attributes:
        round: 0 before the swarm has started.
        base_hash: model_hash of these weights; before the start, of those for round 1.
        size: bytes of the checkpoint file with these weights.
        follows: whether the requested bytes of that file follow this message.
        start: position of the first byte that follows. Members of older versions leave this out,
            and always send the whole file.
        contained: in answer to a request without ``send``, the recent updates in these weights.
            Members of older versions leave this out.
    """

    round: Annotated[int, msgspec.Meta(ge=0, le=MAX_ROUND)]
    base_hash: Hash
    size: Annotated[int, msgspec.Meta(ge=0)]
    follows: bool
    start: Offset = 0
    contained: Annotated[tuple[ShortId, ...], msgspec.Meta(max_length=MAX_CONTAINED)] = ()


class NoState(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """This peer has no claim, because it is in another swarm or is catching up itself."""

    reason: Annotated[str, msgspec.Meta(max_length=256)]


class Merged(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """How a member got the model of the requested round; the fields are those of ``Derivation``."""

    sources: Hash
    start_hash: Hash
    model_hash: Hash


_Response = State | NoState | Merged
_decode_request = msgspec.msgpack.Decoder(prepared(GetState)).decode
_decode_response = msgspec.msgpack.Decoder(prepared(_Response)).decode


class RangeNotSupportedError(EdgeClosedError):
    """The member has an older version, which can only send whole checkpoints."""


class StateSource(Protocol):
    """Provides the checkpoints that a member serves, and its claim about the newest of them."""

    def current_state(self) -> tuple[int, bytes, int] | None:
        """The fields of this member's claim: round, base hash and size. None while it has none."""
        ...

    def kept_state(self, base_hash: bytes) -> tuple[int, int] | None:
        """Round and size of an older checkpoint with these weights; None if it is not served."""
        ...

    def derivation(self, round: int) -> Derivation | None:
        """How this member got the model of a round; None if it does not know."""
        ...

    def read_state(self, round: int, offset: int, size: int) -> bytes:
        """Bytes of the checkpoint from which ``round`` starts; OSError if it was deleted."""
        ...


class RateLimit:
    """Limits the rate at which checkpoints are sent, so that rounds can continue.

    All downloading peers share the rate. A peer gets ``FULL_RATE_COPIES`` checkpoints as fast as
    that allows, and further ones ``SLOWDOWN`` times slower.
    """

    def __init__(self, bytes_per_second: float = STATE_RATE) -> None:
        self._rate = bytes_per_second
        self._free_at = -math.inf
        # When each peer would have all its bytes if they had been sent at the slow rate.
        self._slow_ends: dict[PeerId, float] = {}

    async def wait(self, size: int, peer: PeerId, checkpoint_size: int) -> None:
        """Wait until ``size`` bytes of a checkpoint may be sent to a peer."""
        slow_rate = self._rate / SLOWDOWN
        slow_start = max(trio.current_time(), self._slow_ends.pop(peer, -math.inf))
        slow_end = self._slow_ends[peer] = slow_start + size / slow_rate
        if len(self._slow_ends) > MAX_TAKERS:
            del self._slow_ends[next(iter(self._slow_ends))]
        head_start = FULL_RATE_COPIES * checkpoint_size / slow_rate
        await trio.sleep_until(slow_end - head_start)
        send_at = max(trio.current_time(), self._free_at)
        self._free_at = send_at + size / self._rate
        await trio.sleep_until(send_at)


async def serve_state(
    stream: ByteStream,
    swarm: bytes,
    source: StateSource,
    rate_limit: RateLimit | None = None,
    contained: Callable[[], tuple[bytes, ...]] = tuple,
) -> None:
    """Answer one request.

    Args:
        rate_limit: shared by all streams of this peer.
        contained: returns ``State.contained`` of the current weights.

    Raises:
        RemoteProtocolError: the request is malformed.
        EdgeClosedError: the other peer closed the stream.
    """
    request = await FRAMING.receive(stream, _decode_request)
    response = _choose_response(request, swarm, source)
    if isinstance(response, State) and not request.send:
        response = msgspec.structs.replace(response, contained=contained())
    await FRAMING.send(stream, response)
    if isinstance(response, State) and response.follows:
        stop = min(request.stop or response.size, response.size)
        if not await _send(stream, source, response, stop, rate_limit or RateLimit()):
            await stream.reset()
            return
    await stream.close()


def _choose_response(request: GetState, swarm: bytes, source: StateSource) -> _Response:
    """Return the response, which is about an older checkpoint if the request is for that one."""
    current = source.current_state()
    if request.swarm != swarm:
        return NoState("another swarm")
    if request.merged:
        derivation = source.derivation(request.merged)
        return NoState("not merged") if derivation is None else Merged(*derivation)
    if current is None:
        return NoState("catching up")
    round, base_hash, size = current
    if not request.send or not size:
        return State(round, base_hash, size, follows=False)
    if request.expected not in (b"", base_hash):
        older = source.kept_state(request.expected)
        if older is None:
            return State(round, base_hash, size, follows=False)
        (round, size), base_hash = older, request.expected
    return State(round, base_hash, size, follows=True, start=min(request.start, size))


async def _send(
    stream: ByteStream, source: StateSource, state: State, stop: int, rate_limit: RateLimit
) -> bool:
    """Send a checkpoint from ``state.start`` to ``stop``. Returns False if it was deleted."""
    for offset in range(state.start, stop, PART_BYTES):
        part_size = min(PART_BYTES, stop - offset)
        await rate_limit.wait(part_size, stream.remote, state.size)
        try:
            part = source.read_state(state.round, offset, part_size)
        except OSError:
            return False
        if len(part) != part_size:
            return False
        await stream.write(part, PART_TIMEOUT)
    return True


async def request_state(stream: ByteStream, swarm: bytes) -> State | None:
    """Request a member's claim; None if it has none."""
    await FRAMING.send(stream, GetState(swarm, send=False))
    response = await FRAMING.receive(stream, _decode_response)
    return response if isinstance(response, State) else None


async def request_derivation(stream: ByteStream, swarm: bytes, round: int) -> Derivation | None:
    """Request how a member got the model of a round; None if it does not say."""
    await FRAMING.send(stream, GetState(swarm, send=False, merged=round))
    response = await FRAMING.receive(stream, _decode_response)
    if not isinstance(response, Merged):
        return None
    return Derivation(response.sources, response.start_hash, response.model_hash)


async def fetch_state(
    stream: ByteStream,
    swarm: bytes,
    expected: bytes,
    max_bytes: int,
    start: int = 0,
    stop: int = 0,
) -> AsyncGenerator[bytearray, None]:
    """Download the checkpoint with the ``expected`` hash, and yield its parts as they arrive.

    Yields nothing if the member does not have it. The caller must verify the hash of the whole
    checkpoint before it uses any value.

    Args:
        start, stop: the range of bytes to download; ``stop`` is 0 for the end of the file.

    Raises:
        RemoteProtocolError: the response is malformed, or the checkpoint is larger than
            ``max_bytes``.
        RangeNotSupportedError: the member can only send whole checkpoints.
        EdgeClosedError: the member closed the stream, or has deleted the checkpoint.
    """
    await FRAMING.send(stream, GetState(swarm, True, expected, start, stop))
    response = await FRAMING.receive(stream, _decode_response)
    if not isinstance(response, State) or not response.follows or response.base_hash != expected:
        return
    if response.size > max_bytes:
        raise RemoteProtocolError(f"state of {response.size} bytes", stream.remote)
    if response.start != start:
        raise RangeNotSupportedError(f"{stream.remote} can only send whole checkpoints")
    bytes_left = min(stop or response.size, response.size) - start
    while bytes_left > 0:
        part = await stream.read_exactly(min(READ_BYTES, bytes_left), PART_TIMEOUT)
        bytes_left -= len(part)
        yield part
