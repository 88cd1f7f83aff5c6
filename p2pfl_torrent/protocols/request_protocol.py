"""Requests and their responses on a stream, each preceded by its length.

The sums of values and the record of a run use this (docs/specs/sums.md, docs/specs/record.md).
"""

from collections.abc import Awaitable, Callable

import trio

from p2pfl_torrent.drivers.interfaces import ByteStream, EdgeClosedError
from p2pfl_torrent.protocols.framing import Framing, read_in_parts
from p2pfl_torrent.protocols.member_protocol import IDLE_SECONDS

PART_BYTES = 64 << 10  # read and written at a time
PART_SECONDS = 60.0  # for one part, which shares a slow link with chunks
MAX_PER_SECOND = 200  # requests of one member; a correct one sends four for a sum
MAX_BYTES_PER_SECOND = 32 << 20  # of one member's requests and the responses to them
_SUBJECT = "a sum or the record"


async def send_request(stream: ByteStream, request: bytes, max_bytes: int) -> bytes:
    """Send a request on an open stream, which can then be used for the next one.

    Raises:
        EdgeClosedError: the stream broke or stalled.
        RemoteProtocolError: the response is too long. The stream can no longer be used.
    """
    framing = Framing(_SUBJECT, max_bytes, PART_SECONDS, PART_BYTES)
    await framing.write(stream, request)
    return await framing.read(stream, None)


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
    framing = Framing(_SUBJECT, max_bytes, PART_SECONDS, PART_BYTES)
    try:
        while True:
            size = await framing.read_size(stream, IDLE_SECONDS)
            async with turn:
                request = await read_in_parts(stream, size, PART_BYTES, PART_SECONDS)
                began = trio.current_time()
                response = await answer(request)
                busy = trio.current_time() - began
                await framing.write(stream, response)
                carried = (size + len(response)) / MAX_BYTES_PER_SECOND
                await trio.sleep_until(began + max(1 / MAX_PER_SECOND, carried, 2 * busy))
    except EdgeClosedError:
        pass  # the other member opens a new stream when it needs one
    finally:
        await stream.reset()
