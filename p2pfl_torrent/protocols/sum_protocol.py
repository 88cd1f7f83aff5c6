"""The protocol of secure sums on a stream (docs/specs/secure-sums.md).

A stream carries any number of requests, each followed by its response. Each message is preceded by
its length.
"""

from __future__ import annotations

from collections.abc import Callable

import trio

from p2pfl_torrent.core.errors import RemoteProtocolError
from p2pfl_torrent.core.secure_sums.sum_messages import (
    SumRequest,
    SumResponse,
    decode_sum_request,
    decode_sum_response,
    encode_sum_message,
)
from p2pfl_torrent.drivers.interfaces import ByteStream, EdgeClosedError
from p2pfl_torrent.protocols.member_protocol import IDLE_SECONDS, LENGTH, RequestLimit

MESSAGE_SECONDS = 60.0  # for one message, which shares a slow link with chunks
MAX_PER_SECOND = 200  # requests on one stream; a correct member sends some ten in a round


async def request_sums(stream: ByteStream, request: SumRequest, max_bytes: int) -> SumResponse:
    """Send a request on an open stream, which can then be used for the next one.

    Raises:
        EdgeClosedError: the stream broke, or the response did not arrive in time.
        RemoteProtocolError: the response is malformed. The stream can no longer be used.
    """
    await _write(stream, request)
    return decode_sum_response(await _read(stream, MESSAGE_SECONDS, max_bytes))


async def serve_sums(
    stream: ByteStream,
    answer: Callable[[SumRequest], SumResponse],
    limit: RequestLimit,
    max_bytes: int,
) -> None:
    """Answer the requests on one stream until it ends or is idle for too long.

    Args:
        limit: shared by all streams of the other member.

    Raises:
        RemoteProtocolError: the other member broke the protocol. The stream was reset.
    """
    try:
        while True:
            started_at = trio.current_time()
            request = await _read(stream, IDLE_SECONDS, max_bytes)
            await limit.wait()
            with limit.measure():
                response = answer(decode_sum_request(request))
            await _write(stream, response)
            await trio.sleep_until(started_at + 1 / MAX_PER_SECOND)
    except EdgeClosedError:
        pass  # the other member opens a new stream when it needs one
    finally:
        await stream.reset()


async def _read(stream: ByteStream, timeout: float, max_bytes: int) -> bytearray:
    (size,) = LENGTH.unpack(await stream.read_exactly(LENGTH.size, timeout))
    if not 0 < size <= max_bytes:
        raise RemoteProtocolError(f"message of {size} bytes about secure sums")
    return await stream.read_exactly(size, MESSAGE_SECONDS)


async def _write(stream: ByteStream, message: SumRequest | SumResponse) -> None:
    body = encode_sum_message(message)
    await stream.write(LENGTH.pack(len(body)) + body, MESSAGE_SECONDS)
