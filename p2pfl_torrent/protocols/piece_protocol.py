"""The piece protocol: checkpoints and patches, in pieces that are verified one by one.

A stream opens one file, and then requests batches of its pieces. Each response begins with an offer
for the next batch, so the next request is on its way while the pieces arrive
(docs/specs/pieces.md).
"""

import math
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager
from itertools import islice
from typing import Annotated, Protocol

import msgspec
import numpy as np
import trio

from p2pfl_torrent.core.decoding import prepared
from p2pfl_torrent.core.errors import RemoteProtocolError
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.round.patches import HEADER, MAX_PATCHES, Patch
from p2pfl_torrent.core.transfer.checkpoint_pieces import (
    HASH_BYTES,
    MAX_BATCH,
    MAX_PIECES,
    PIECE_UNIT,
    Mask,
    PieceList,
    PieceOffers,
    piece_offsets,
)
from p2pfl_torrent.core.transfer.manifest import Hash
from p2pfl_torrent.drivers.interfaces import ByteStream
from p2pfl_torrent.protocols.framing import read_in_parts
from p2pfl_torrent.protocols.state_protocol import FRAMING

PROTOCOL_ID = "/p2pfl-torrent/pieces/1.0.0"
PART_BYTES = 256 << 10  # read and sent at a time
READ_BYTES = 64 << 10  # received at a time; a slow link takes seconds for this much
SLOW_READ_BYTES = 16 << 10  # the same from the only sender, since no other could be quicker
PART_TIMEOUT = 60.0  # seconds for one part: 256 KiB at 64 kbit/s take 33
LEAST_HASH_RATE = 20e6  # bytes a second at which a holder reads a file for its piece list
MAX_IDLE = 600.0  # seconds until the next request; the pieces before it may be on a slow link

Indices = Annotated[
    tuple[Annotated[int, msgspec.Meta(ge=0, lt=MAX_PIECES)], ...],
    msgspec.Meta(max_length=MAX_BATCH),
]

STATE_RATE = 64 << 20  # bytes a second to all peers: half a gigabit, a sixth of what a core sends
FULL_RATE_COPIES = 2  # checkpoints that a peer gets at this rate: one, and one if it has to retry
SLOWDOWN = 10.0  # factor by which further checkpoints are sent more slowly to that peer
MAX_TAKERS = 4096  # downloading peers that are remembered for this


class OpenFile(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """Request for a ``FileInfo``. A checkpoint's id is the hash of its weights."""

    swarm: Hash
    file_id: Hash
    with_hashes: bool


class FileInfo(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """The sender has pieces of the file. Their hashes follow if they were requested.

    Attributes:
        digest: of the sender's ``PieceList``.
        is_complete: False while the sender downloads the file, and cannot vouch for that list.
    """

    size: Annotated[int, msgspec.Meta(ge=0)]
    digest: Hash
    is_complete: bool


class NoFile(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """The sender is in another swarm, or has no piece list of the file."""


class GetPieces(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """Request for some pieces, and for an offer of up to ``count`` of the ``wanted`` ones."""

    indices: Indices
    wanted: Annotated[bytes, msgspec.Meta(max_length=MAX_PIECES // 8)]
    count: Annotated[int, msgspec.Meta(ge=0, le=MAX_BATCH)]


class Offered(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """Pieces that may be requested next. The bytes of the requested pieces follow."""

    indices: Indices


class GetChain(msgspec.Struct, frozen=True, array_like=True, tag=6):
    """Request for the patches that lead from one model to another."""

    swarm: Hash
    start: Hash
    result: Hash


class Chain(msgspec.Struct, frozen=True, array_like=True, tag=7):
    """The hash of each patch's result and the size of its file; empty if a patch is missing."""

    patches: Annotated[
        tuple[tuple[Hash, Annotated[int, msgspec.Meta(ge=HEADER.size)]], ...],
        msgspec.Meta(max_length=MAX_PATCHES),
    ]


Message = OpenFile | FileInfo | NoFile | GetPieces | Offered | GetChain | Chain
decode_message: Callable[[bytes | bytearray], Message]
decode_message = msgspec.msgpack.Decoder(prepared(Message)).decode


class ServedFile(Protocol):
    """A file of which this peer has the ``held`` pieces."""

    pieces: PieceList
    held: Mask
    offers: PieceOffers
    is_complete: bool

    def read(self, offset: int, size: int) -> bytes:
        """Return exactly these bytes; OSError if they are no longer served."""
        ...


class PieceSource(Protocol):
    """Provides the files that a peer serves.

    Attributes:
        checkpoint_size: bytes of a checkpoint's file.
        bytes_sent: increased by ``serve_pieces``.
    """

    checkpoint_size: int
    bytes_sent: int

    def open(self, file_id: bytes, peer: PeerId) -> AbstractAsyncContextManager[ServedFile | None]:
        """Keep a file for a peer that downloads it; None if it is not here."""
        ...

    def chain(self, start: bytes, result: bytes) -> Sequence[Patch]:
        """As ``find_chain``, with the stored patches."""
        ...


# --- sending -------------------------------------------------------------------------------------


async def serve_pieces(
    stream: ByteStream, swarm: bytes, source: PieceSource, rate_limit: RateLimit
) -> None:
    """Answer the requests on one stream.

    Raises:
        RemoteProtocolError: a request is malformed.
        EdgeClosedError: the other peer closed the stream, as it does at the end of a download.
    """

    async def wait_for_turn(size: int) -> None:
        await rate_limit.wait(max(size, PIECE_UNIT), stream.remote, source.checkpoint_size)

    request = await FRAMING.receive(stream, decode_message)
    if not isinstance(request, OpenFile | GetChain):
        raise _unexpected(request, stream)
    if request.swarm != swarm:
        await FRAMING.send(stream, NoFile())
    elif isinstance(request, GetChain):
        chain = source.chain(request.start, request.result)
        await FRAMING.send(stream, Chain(tuple((each.result, each.size) for each in chain)))
    else:
        async with source.open(request.file_id, stream.remote) as file:
            if file is None:
                await FRAMING.send(stream, NoFile())
            else:
                pieces = file.pieces
                await FRAMING.send(stream, FileInfo(pieces.size, pieces.digest, file.is_complete))
                if request.with_hashes:
                    await wait_for_turn(len(pieces.hashes))
                    await stream.write(pieces.hashes, PART_TIMEOUT)
                await _serve_batches(stream, source, file, wait_for_turn)
    await stream.close()


async def _serve_batches(
    stream: ByteStream,
    source: PieceSource,
    file: ServedFile,
    wait_for_turn: Callable[[int], Awaitable[None]],
) -> None:
    """Answer ``GetPieces`` until the file can no longer be read."""
    count = file.pieces.count
    while True:
        request = await FRAMING.receive(stream, decode_message, MAX_IDLE)
        if not isinstance(request, GetPieces):
            raise _unexpected(request, stream)
        if len(request.wanted) != (count + 7) // 8:
            raise RemoteProtocolError("a bitfield for another number of pieces", stream.remote)
        if not all(index < count and file.held[index] for index in request.indices):
            raise RemoteProtocolError("a request for a piece that was not offered", stream.remote)
        wanted = np.unpackbits(np.frombuffer(request.wanted, np.uint8), count=count).view(np.bool_)
        await FRAMING.send(stream, Offered(file.offers.choose(wanted & file.held, request.count)))
        for spans in _parts(file.pieces, request.indices):
            await wait_for_turn(sum(size for _, size in spans))
            try:
                part = b"".join(file.read(*span) for span in spans)
            except OSError:
                return
            # An offer counts too, since a peer that searches its disk still needs this member.
            source.bytes_sent += len(part) or int(file.is_complete)
            if part:
                await stream.write(part, PART_TIMEOUT)


def _parts(pieces: PieceList, indices: Sequence[int]) -> Iterator[list[tuple[int, int]]]:
    """Yield the spans to send at a time. Without pieces, an empty span checks the file."""
    spans = (
        (begin, min(PIECE_UNIT, offset + size - begin))
        for offset, size in map(pieces.span, indices)
        for begin in range(offset, offset + size, PIECE_UNIT)
    )
    while part := list(islice(spans, PART_BYTES // PIECE_UNIT)):
        yield part
    if not indices:
        yield [(0, 0)]


# --- receiving: each function raises EdgeClosedError or RemoteProtocolError ----------------------


async def request_chain(
    stream: ByteStream, swarm: bytes, start: bytes, result: bytes
) -> tuple[Patch, ...] | None:
    """Request the patches that lead from one model to another; None if the member lacks any."""
    await FRAMING.send(stream, GetChain(swarm, start, result))
    response = await FRAMING.receive(stream, decode_message)
    if not isinstance(response, Chain):
        return None
    hashes = [start, *(each for each, _ in response.patches)]
    if hashes[-1] != result or len(set(hashes)) < len(hashes):
        return None
    return tuple(Patch(hashes[k], *patch) for k, patch in enumerate(response.patches))


async def request_file(
    stream: ByteStream, request: OpenFile, size: int
) -> tuple[FileInfo, PieceList | None] | None:
    """Open a file, with its piece list if requested; None if the peer has no file of this size."""
    await FRAMING.send(stream, request)
    hashing_seconds = max(PART_TIMEOUT, size / LEAST_HASH_RATE)
    info = await FRAMING.receive(stream, decode_message, hashing_seconds)
    if not isinstance(info, FileInfo) or info.size != size:
        return None
    if not request.with_hashes:
        return info, None
    pieces = PieceList(size, await read_bytes(stream, HASH_BYTES * len(piece_offsets(size))))
    if pieces.digest != info.digest:
        raise RemoteProtocolError("a piece list with another digest", stream.remote)
    return info, pieces


async def request_pieces(
    stream: ByteStream, indices: Sequence[int], wanted: Mask, count: int
) -> None:
    """Send ``GetPieces``. Then call ``read_offer``, and ``read_bytes`` for each piece."""
    await FRAMING.send(stream, GetPieces(tuple(indices), np.packbits(wanted).tobytes(), count))


async def read_offer(stream: ByteStream, pieces: PieceList) -> Sequence[int]:
    """Return the offered pieces at the beginning of a response."""
    response = await FRAMING.receive(stream, decode_message, PART_TIMEOUT)
    if not isinstance(response, Offered) or max(response.indices, default=0) >= pieces.count:
        raise _unexpected(response, stream)
    return response.indices


async def read_bytes(stream: ByteStream, size: int, part_bytes: int = READ_BYTES) -> bytes:
    """Read bytes that follow a message, with a time-out for each part."""
    return await read_in_parts(stream, size, part_bytes, PART_TIMEOUT)


def _unexpected(message: Message, stream: ByteStream) -> RemoteProtocolError:
    return RemoteProtocolError(f"unexpected {type(message).__name__}", stream.remote)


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
