"""Sends and answers the requests of one protocol between the members of a swarm."""

from collections import defaultdict
from contextlib import suppress

import trio

from p2pfl_torrent.core.errors import RemoteProtocolError
from p2pfl_torrent.core.membership.requests import Answer, OnResponse
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.drivers.interfaces import ByteStream, EdgeClosedError
from p2pfl_torrent.overlay.host import Host
from p2pfl_torrent.overlay.stream import Stream
from p2pfl_torrent.peer.network.swarm_connection import SwarmConnection
from p2pfl_torrent.peer.node.adapters import StreamAdapter, open_stream
from p2pfl_torrent.protocols.request_protocol import send_request, serve_requests


class MemberRequests:
    """Implements ``core.membership.requests.Requests``; see there for the methods.

    Args:
        max_bytes: of a message.
        nursery: runs the requests.
        keeps_streams: whether a stream stays open for the next request. That saves a round trip,
            and costs the other member a task for as long as it is open.
    """

    def __init__(
        self,
        host: Host,
        connection: SwarmConnection,
        protocol: str,
        max_bytes: int,
        nursery: trio.Nursery,
        *,
        keeps_streams: bool = True,
    ) -> None:
        self._host = host
        self._exchange = connection.exchange
        self._members = connection.membership.machine
        self._nursery = nursery
        self._protocol, self._max_bytes, self._keeps_streams = protocol, max_bytes, keeps_streams
        self._streams: dict[PeerId, ByteStream] = {}  # open, and without a request
        self._turns: defaultdict[PeerId, trio.Lock] = defaultdict(trio.Lock)
        self._handled = trio.Event()

    async def serve(self, answer: Answer) -> None:
        """Answer the members' requests until cancelled."""

        async def handle(stream: Stream) -> None:
            await self._serve(stream, answer)

        self._host.set_handler(self._protocol, handle)
        try:
            await trio.sleep_forever()
        finally:
            self._host.remove_handler(self._protocol)

    async def _serve(self, stream: Stream, answer: Answer) -> None:
        peer = PeerId(stream.remote)
        exchange = self._exchange
        if peer not in self._members.member_table:
            return await stream.reset()

        async def respond(request: bytes) -> bytes:
            if exchange.banned_for(peer):
                raise EdgeClosedError("it has broken the protocol")
            try:
                return await answer(peer, request)
            finally:
                self._notify()

        try:
            await serve_requests(StreamAdapter(stream), respond, self._turns[peer], self._max_bytes)
        except RemoteProtocolError as error:
            exchange.ban_for_violation(error.with_peer(peer))

    def now(self) -> float:
        """As ``Requests.now``."""
        return trio.current_time()

    async def wait(self, seconds: float) -> None:
        """As ``Requests.wait``."""
        with trio.move_on_after(seconds):
            await self._handled.wait()

    def _notify(self) -> None:
        self._handled.set()
        self._handled = trio.Event()

    def send(self, member: PeerId, request: bytes, seconds: float, then: OnResponse) -> None:
        """As ``Requests.send``."""
        self._nursery.start_soon(self._send, member, request, seconds, then)

    async def _send(self, member: PeerId, request: bytes, seconds: float, then: OnResponse) -> None:
        response = None
        try:
            try:
                with trio.move_on_after(seconds), suppress(EdgeClosedError):
                    response = await self._ask(member, request)
            finally:
                self._notify()  # those that wait run only after `then`
                then(response)
        except RemoteProtocolError as error:
            self._exchange.ban_for_violation(error.with_peer(member))

    async def _ask(self, member: PeerId, request: bytes) -> bytes:
        if self._exchange.banned_for(member):
            raise EdgeClosedError("it has broken the protocol")
        if (stream := self._streams.pop(member, None)) is not None:
            with suppress(EdgeClosedError):  # the member may have closed it as idle
                return await self._ask_on(stream, request)
        addrs = self._members.addrs(member)
        stream = await open_stream(self._host, member, addrs, self._protocol)
        return await self._ask_on(stream, request)

    async def _ask_on(self, stream: ByteStream, request: bytes) -> bytes:
        is_kept = False
        try:
            response = await send_request(stream, request, self._max_bytes)
            if self._keeps_streams:
                is_kept = self._streams.setdefault(stream.remote, stream) is stream
            return response
        finally:
            if not is_kept:
                with trio.CancelScope(shield=True):
                    await stream.reset()
