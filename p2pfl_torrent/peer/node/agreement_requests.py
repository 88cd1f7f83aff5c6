"""Sends and answers the requests of an agreement, each on a stream of its own."""

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from weakref import WeakValueDictionary

import trio

from p2pfl_torrent.core.agreement import messages
from p2pfl_torrent.core.agreement.messages import MAX_LONG, MAX_SHORT, PROTOCOL_ID
from p2pfl_torrent.core.errors import RemoteProtocolError
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.drivers.interfaces import EdgeClosedError
from p2pfl_torrent.overlay.host import Host
from p2pfl_torrent.overlay.stream import Stream
from p2pfl_torrent.peer.node.adapters import StreamAdapter, open_stream
from p2pfl_torrent.protocols.framing import Framing
from p2pfl_torrent.protocols.request_protocol import PART_BYTES, PART_SECONDS, serve_requests

MAX_SERVED = 16  # streams at a time, since each may hold a long response


async def send(
    host: Host, site: PeerId, addresses: Sequence[str], request: messages.Request
) -> messages.Response | None:
    """Return a site's response; None if there is none, or if it is malformed."""
    limit = MAX_SHORT if isinstance(request, messages.Ask) else MAX_LONG
    framing = Framing("an agreement", limit, PART_SECONDS, PART_BYTES)
    with suppress(EdgeClosedError, RemoteProtocolError):
        stream = await open_stream(host, site, addresses, PROTOCOL_ID)
        try:
            await framing.write(stream, messages.encode(request))
            return messages.decode_response(await framing.read(stream, PART_SECONDS))
        finally:
            await stream.reset()
    return None


def serve(
    host: Host, answer: Callable[[PeerId, messages.Request], Awaitable[messages.Response]]
) -> None:
    """Answer the requests of admitted peers from now on."""
    turns: WeakValueDictionary[PeerId, trio.Lock] = WeakValueDictionary()
    places = trio.CapacityLimiter(MAX_SERVED)

    async def handle(stream: Stream) -> None:
        site = PeerId(stream.remote)

        async def respond(data: bytes) -> bytes:
            return messages.encode(await answer(site, messages.decode_request(data)))

        turn = turns.setdefault(site, trio.Lock())  # so that one peer takes only one place
        try:
            async with turn, places:
                await serve_requests(StreamAdapter(stream), respond, trio.Lock(), MAX_SHORT)
        except RemoteProtocolError:
            await host.disconnect(site)

    host.set_handler(PROTOCOL_ID, handle)
