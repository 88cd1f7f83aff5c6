"""Tests whether a peer can be dialled, by asking another one to try: libp2p's AutoNAT v2.

See docs/specs/reachability.md.
"""

import secrets
from contextlib import suppress
from typing import Any

import trio

from p2pfl_torrent.overlay.addresses import endpoint_of
from p2pfl_torrent.overlay.connection.dialing import MAX_ADDRESSES, DialError
from p2pfl_torrent.overlay.connection.traffic_meter import TrafficMeter
from p2pfl_torrent.overlay.connection_path import Endpoint
from p2pfl_torrent.overlay.host import Host, open_host
from p2pfl_torrent.overlay.identity import Identity
from p2pfl_torrent.overlay.libp2p_messages import (
    MESSAGE_TIMEOUT,
    decode_address,
    encode_addresses,
    read_message,
    resetting,
    write_message,
)
from p2pfl_torrent.overlay.limits import TokenBuckets
from p2pfl_torrent.overlay.reach import autonat_messages as pb
from p2pfl_torrent.overlay.stream import Stream, StreamBroken

DIAL_REQUEST = "/libp2p/autonat/2/dial-request"
DIAL_BACK = "/libp2p/autonat/2/dial-back"

MAX_TESTS_PER_MINUTE = 10  # for one IP address
MAX_TESTS = 32  # at a time; behind a firewall that drops packets, each takes CONNECT_TIMEOUT
CONNECT_TIMEOUT = 4.0  # seconds, in which TCP tries three times
HANDSHAKE_TIMEOUT = 10.0  # seconds for the rest of a test


class _AutonatServer:
    """Dials a peer back, only at the IP address from which its request came."""

    def __init__(self, traffic: TrafficMeter) -> None:
        self._traffic = traffic
        self._rate = TokenBuckets(MAX_TESTS_PER_MINUTE / 60, MAX_TESTS_PER_MINUTE)
        self._running = 0

    async def handle(self, stream: Stream) -> None:
        request = (await read_message(stream, pb.Message)).dial_request
        await write_message(stream, pb.Message(dial_response=await self._answer(stream, request)))

    async def _answer(self, stream: Stream, request: Any) -> Any:
        path = stream.path
        if path.local is None or path.remote is None:  # the address may be that of a proxy
            return pb.DialResponse(status=pb.DIAL_REFUSED)
        ip = path.remote[0]
        if self._running >= MAX_TESTS or not self._rate.take(ip, trio.current_time()):
            return pb.DialResponse(status=pb.REQUEST_REJECTED)
        for index, raw in enumerate(request.addrs[:MAX_ADDRESSES]):
            endpoint = endpoint_of(decode_address(raw))
            if endpoint is not None and endpoint[0] == ip:
                self._running += 1
                try:
                    result = await _dial_back(stream.remote, endpoint, request.nonce, self._traffic)
                finally:
                    self._running -= 1
                return pb.DialResponse(status=pb.OK, addr_idx=index, dial_status=result)
        return pb.DialResponse(status=pb.DIAL_REFUSED)


async def _dial_back(peer: str, endpoint: Endpoint, nonce: int, traffic: TrafficMeter) -> int:
    """Deliver the nonce on a new connection, and return the dial status.

    The connection has an identity of its own, so that neither side uses it for anything else.
    """
    try:
        with trio.fail_after(CONNECT_TIMEOUT):
            socket = await trio.open_tcp_stream(*endpoint)
    except OSError, trio.TooSlowError:
        return pb.DIAL_ERROR
    status = pb.DIAL_ERROR
    async with socket, open_host(Identity.ephemeral(), [], traffic=traffic) as dialler:
        with trio.move_on_after(HANDSHAKE_TIMEOUT), suppress(DialError, StreamBroken):
            await dialler.connect_over(socket, peer)
            status = pb.DIAL_BACK_ERROR
            stream = await dialler.open_stream(peer, DIAL_BACK, HANDSHAKE_TIMEOUT)
            await write_message(stream, pb.DialBack(nonce=nonce))
            await read_message(stream, pb.DialBackResponse)
            status = pb.OK
    return status


def serve_autonat(host: Host) -> None:
    """Answer requests for a test from now on, for the peers that the access policy allows."""
    host.set_handler(DIAL_REQUEST, _AutonatServer(host.traffic).handle)


class AutonatClient:
    """Requests tests of this host's addresses."""

    def __init__(self, host: Host) -> None:
        self._waiting: dict[int, trio.CancelScope] = {}  # by nonce
        host.set_handler(DIAL_BACK, self._receive_nonce, public=True)

    async def can_be_dialled(self, asker: Host, server: str, address: str) -> bool | None:
        """Whether a server reaches this host at an address; None if it does not try.

        Args:
            asker: the host that is connected to the server and sends the request.
        """
        nonce = secrets.randbits(64)
        request = pb.DialRequest(addrs=encode_addresses([address]), nonce=nonce)
        response = pb.DialResponse()
        self._waiting[nonce] = until_nonce = trio.CancelScope()
        try:
            with until_nonce, suppress(StreamBroken):
                stream = await asker.open_stream(server, DIAL_REQUEST, MESSAGE_TIMEOUT, public=True)
                async with resetting(stream):
                    await write_message(stream, pb.Message(dial_request=request))
                    response = (await read_message(stream, pb.Message)).dial_response
        finally:
            del self._waiting[nonce]
        if until_nonce.cancel_called:  # only the nonce proves a success
            return True
        return False if (response.status, response.dial_status) == (pb.OK, pb.DIAL_ERROR) else None

    async def _receive_nonce(self, stream: Stream) -> None:
        waiting = self._waiting.get((await read_message(stream, pb.DialBack)).nonce)
        if waiting is not None and not stream.path.relay:
            waiting.cancel()
            await write_message(stream, pb.DialBackResponse())
