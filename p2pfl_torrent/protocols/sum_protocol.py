"""The protocol of secure sums on a stream (docs/specs/secure-sums.md).

A stream carries any number of requests, each followed by its response. Each message is preceded by
its length.
"""

from collections.abc import Callable

import trio

from p2pfl_torrent.core.secure_sums.sum_messages import (
    SumRequest,
    SumResponse,
    decode_sum_request,
    decode_sum_response,
    encode_sum_message,
)
from p2pfl_torrent.drivers.interfaces import ByteStream, EdgeClosedError
from p2pfl_torrent.protocols.framing import Framing
from p2pfl_torrent.protocols.member_protocol import IDLE_SECONDS, RequestLimit

MESSAGE_SECONDS = 60.0  # for one message, which shares a slow link with chunks
MAX_PER_SECOND = 200  # requests on one stream; a correct member sends some ten in a round


async def request_sums(stream: ByteStream, request: SumRequest, max_bytes: int) -> SumResponse:
    """Send a request on an open stream, which can then be used for the next one.

    Raises:
        EdgeClosedError: the stream broke, or the response did not arrive in time.
        RemoteProtocolError: the response is malformed. The stream can no longer be used.
    """
    framing = Framing("secure sums", max_bytes, MESSAGE_SECONDS)
    await framing.write(stream, encode_sum_message(request))
    return decode_sum_response(await framing.read(stream, MESSAGE_SECONDS))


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
    framing = Framing("secure sums", max_bytes, MESSAGE_SECONDS)
    try:
        while True:
            started_at = trio.current_time()
            request = await framing.read(stream, IDLE_SECONDS)
            await limit.wait()
            with limit.measure():
                response = answer(decode_sum_request(request))
            await framing.write(stream, encode_sum_message(response))
            await trio.sleep_until(started_at + 1 / MAX_PER_SECOND)
    except EdgeClosedError:
        pass  # the other member opens a new stream when it needs one
    finally:
        await stream.reset()
