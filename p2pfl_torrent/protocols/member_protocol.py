"""The members protocol on a stream (docs/specs/membership.md).

A stream carries any number of requests, each followed by its response. Each message is preceded by
its length.
"""

import math
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import trio

from p2pfl_torrent.core.errors import RemoteProtocolError
from p2pfl_torrent.core.membership.member_messages import (
    MAX_MESSAGE,
    PROTOCOL_ID,
    MemberRequest,
    MemberResponse,
    decode_member_request,
    decode_member_response,
    encode_member_message,
)
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.drivers.interfaces import ByteStream, EdgeClosedError
from p2pfl_torrent.protocols.framing import Framing

__all__ = [
    "PROTOCOL_ID",
    "MemberRequestHandler",
    "RequestLimit",
    "RequestLimits",
    "request_members",
    "serve_members",
]

READ_SECONDS = 20.0  # for the rest of a message after its length: 1 MiB at about 60 kB/s
IDLE_SECONDS = 60.0  # a stream without requests is closed then; the other peer can open another
REST_FACTOR = 9.0  # pause after a request of a peer, as a multiple of the CPU time that it took
MAX_LIMITED_PEERS = 4096  # peers whose pause a bootstrap node remembers
MAX_PER_SECOND = 20  # requests on one stream; a correct peer sends a few in several seconds
FRAMING = Framing("members", MAX_MESSAGE, READ_SECONDS)

MemberRequestHandler = Callable[[MemberRequest, PeerId], MemberResponse]
"""``answer(request, sender)``: returns without delay; RemoteProtocolError to blame the sender."""


async def request_members(
    stream: ByteStream, request: MemberRequest, timeout: float
) -> MemberResponse:
    """Send a request on an open stream, which can then be used for the next one.

    Raises:
        EdgeClosedError: the stream broke, or there was no response within ``timeout`` seconds.
        RemoteProtocolError: the response is malformed. The stream can no longer be used.
    """
    with trio.move_on_after(timeout):
        await FRAMING.write(stream, encode_member_message(request))
        return decode_member_response(await FRAMING.read(stream, timeout))
    raise EdgeClosedError(f"no response about members within {timeout:g} s")


class RequestLimit:
    """Limits the CPU time that the requests of one peer take, on all its streams together.

    A response may take milliseconds, and a peer can send requests on many streams at once. After
    each request the peer therefore waits for ``REST_FACTOR`` times its CPU time, so it uses at most
    a tenth of this peer's time.

    Args:
        cpu: returns the CPU time used so far, in seconds. Elapsed time would make peers wait for
            each other on an overloaded machine.
    """

    def __init__(self, cpu: Callable[[], float] = time.thread_time) -> None:
        self._cpu = cpu
        self._free_at = -math.inf

    async def wait(self) -> None:
        """Wait until the pause after the last request is over."""
        while trio.current_time() < self._free_at:  # noqa: ASYNC110 - another stream may be first
            await trio.sleep_until(self._free_at)

    @contextmanager
    def measure(self) -> Iterator[None]:
        """Measure the CPU time of the request that the block handles. The block must not await."""
        start = self._cpu()
        try:
            yield
        finally:
            self._free_at = trio.current_time() + REST_FACTOR * (self._cpu() - start)


class RequestLimits:
    """The limits of many peers.

    When there are too many, the limit of the peer whose last request is oldest is discarded. Its
    pause is probably over.
    """

    def __init__(self) -> None:
        self._limits: dict[PeerId, RequestLimit] = {}

    def for_peer(self, peer: PeerId) -> RequestLimit:
        """The limit that all streams of a peer share."""
        limit = self._limits.pop(peer) if peer in self._limits else RequestLimit()
        self._limits[peer] = limit
        if len(self._limits) > MAX_LIMITED_PEERS:
            del self._limits[next(iter(self._limits))]
        return limit


async def serve_members(
    stream: ByteStream, answer: MemberRequestHandler, limit: RequestLimit | None = None
) -> None:
    """Answer the requests on one stream until it ends or is idle for too long.

    Args:
        limit: shared by streams whose CPU time is limited together.

    Raises:
        RemoteProtocolError: the other peer broke the protocol. The stream was reset.
    """
    limit = limit or RequestLimit()
    try:
        while True:
            started_at = trio.current_time()
            request = await FRAMING.read(stream, IDLE_SECONDS)
            await limit.wait()
            with limit.measure():
                response = encode_member_message(
                    answer(decode_member_request(request), stream.remote)
                )
            await FRAMING.write(stream, response)
            # Reading the next request later slows down a peer that sends too many.
            await trio.sleep_until(started_at + 1 / MAX_PER_SECOND)
    except EdgeClosedError:
        pass  # the usual end: the other peer needs no more
    except RemoteProtocolError as error:
        raise error.with_peer(stream.remote) from error
    finally:
        await stream.reset()
