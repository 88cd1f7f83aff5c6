"""Requests and their responses on a stream, each preceded by its length.

The sums of values and the record of a run use this (docs/specs/sums.md, docs/specs/record.md).
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import trio

from p2pfl_torrent.core.errors import RemoteProtocolError
from p2pfl_torrent.drivers.interfaces import ByteStream, EdgeClosedError
from p2pfl_torrent.protocols.member_protocol import IDLE_SECONDS, LENGTH

PART_BYTES = 64 << 10  # read and written at a time
PART_SECONDS = 60.0  # for one part, which shares a slow link with chunks
MAX_PER_SECOND = 200  # requests of one member; a correct one sends four for a sum
MAX_BYTES_PER_SECOND = 32 << 20  # of one member's requests and the responses to them


async def send_request(stream: ByteStream, request: bytes, max_bytes: int) -> bytes:
    """Send a request on an open stream, which can then be used for the next one.

    Raises:
        EdgeClosedError: the stream broke or stalled.
        RemoteProtocolError: the response is too long. The stream can no longer be used.
    """
    await _write(stream, request)
    return await _read(stream, await _read_size(stream, None, max_bytes))


async def serve_requests(
    stream: ByteStream,
    answer: Callable[[bytes], Awaitable[bytes]],
    turn: trio.Lock,
    max_bytes: int,
) -> None:
    """Answer the requests on one stream until it ends or is idle for too long.

    Args:
        turn: shared by all streams of the other member, so that it has one request at a time.

    Raises:
        RemoteProtocolError: the other member broke the protocol. The stream was reset.
    """
    try:
        while True:
            size = await _read_size(stream, IDLE_SECONDS, max_bytes)
            async with turn:
                request, began = await _read(stream, size), trio.current_time()
                response = await answer(request)
                busy = trio.current_time() - began
                await _write(stream, response)
                carried = (size + len(response)) / MAX_BYTES_PER_SECOND
                await trio.sleep_until(began + max(1 / MAX_PER_SECOND, carried, 2 * busy))
    except EdgeClosedError:
        pass  # the other member opens a new stream when it needs one
    finally:
        await stream.reset()


async def _read_size(stream: ByteStream, timeout: float | None, max_bytes: int) -> int:
    size: int = LENGTH.unpack(await stream.read_exactly(LENGTH.size, timeout))[0]
    if not 0 < size <= max_bytes:
        raise RemoteProtocolError(f"message of {size} bytes")
    return size


async def _read(stream: ByteStream, size: int) -> bytes:
    sizes = (min(PART_BYTES, size - offset) for offset in range(0, size, PART_BYTES))
    return b"".join([await stream.read_exactly(each, PART_SECONDS) for each in sizes])


async def _write(stream: ByteStream, body: bytes) -> None:
    message = LENGTH.pack(len(body)) + body
    for offset in range(0, len(message), PART_BYTES):
        await stream.write(message[offset : offset + PART_BYTES], PART_SECONDS)
