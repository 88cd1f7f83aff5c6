"""A host counts each byte of its sockets once, whichever way a connection takes."""

from functools import partial

import pytest
import trio

from p2pfl_torrent.overlay.connection.traffic_meter import ByteCount
from tests.overlay.hosts import ECHO, PATIENCE, a_host, ask_echo, echo, until
from tests.overlay.relays import a_hidden_peer, a_relay

DATA = bytes(300_000)


async def forward(port: int, up: bytearray, down: bytearray, client: trio.SocketStream) -> None:
    """Connect a client to a local port, and keep what passes in each direction."""

    async def copy(source: trio.SocketStream, sink: trio.SocketStream, seen: bytearray) -> None:
        async for data in source:
            seen += data
            await sink.send_all(data)

    async with await trio.open_tcp_stream("127.0.0.1", port) as server, trio.open_nursery() as both:
        both.start_soon(copy, client, server, up)
        both.start_soon(copy, server, client, down)


@pytest.mark.parametrize("transport", ["", "/ws", "/tls/ws"])
async def test_both_ends_count_exactly_what_passes_between_them(transport: str) -> None:
    up = bytearray()
    down = bytearray()
    async with a_host() as ours, a_host() as theirs, trio.open_nursery() as nursery:
        theirs.set_handler(ECHO, echo)
        handler = partial(forward, int(theirs.addrs()[0].split("/")[4]), up, down)
        [listener] = await nursery.start(partial(trio.serve_tcp, handler, 0, host="127.0.0.1"))
        address = f"/ip4/127.0.0.1/tcp/{listener.socket.getsockname()[1]}{transport}"
        await ours.connect(theirs.peer_id, [address], PATIENCE)
        assert await ask_echo(ours, theirs.peer_id, DATA) == DATA
        await until(lambda: ours.traffic.sockets == ByteCount(len(down), len(up)))
        await until(lambda: theirs.traffic.sockets == ByteCount(len(up), len(down)))
        nursery.cancel_scope.cancel()
    echoed = ours.traffic.protocols[ECHO]
    assert theirs.traffic.protocols[ECHO] == ByteCount(echoed.up, echoed.down)
    assert len(DATA) < echoed.down < echoed.up < len(DATA) + 100


async def test_a_relayed_connection_counts_once() -> None:
    async with (
        a_relay() as relay,
        a_hidden_peer(relay) as (ours, _),
        a_hidden_peer(relay) as (theirs, _),
    ):
        await ours.connect(theirs.peer_id, [f"{relay.host.addrs()[0]}/p2p-circuit"], PATIENCE)
        assert await ask_echo(ours, theirs.peer_id, DATA) == DATA
    for meter in (ours.traffic, theirs.traffic):
        assert len(DATA) < meter.protocols[ECHO].up < meter.sockets.up < 1.05 * len(DATA)
        assert len(DATA) < meter.protocols[ECHO].down < meter.sockets.down < 1.05 * len(DATA)
