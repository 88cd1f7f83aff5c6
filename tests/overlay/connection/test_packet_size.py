"""Paths that drop large packets. A forwarder on loopback stands in for the tunnel."""

import socket
from contextlib import asynccontextmanager, suppress

import pytest
import trio

from p2pfl_torrent.overlay.connection import connector, packet_size
from p2pfl_torrent.overlay.host import open_host
from p2pfl_torrent.overlay.identity import Identity

HEADERS = 52  # bytes of IP and TCP in each packet
ECHO = "/test/echo"


@pytest.fixture(autouse=True)
def _loopback_is_tested(monkeypatch):
    monkeypatch.setattr(connector, "is_loopback", lambda address: False)


@asynccontextmanager
async def tunnel(*, up=10**6, down=10**6):
    """Yield a host, its findings, and a peer and its address behind a path with these MTUs."""

    async def copy(source, sink, segment, largest):
        with suppress(trio.BrokenResourceError, trio.ClosedResourceError):
            async for data in source:
                if min(len(data), segment) + HEADERS > largest:
                    await trio.sleep_forever()
                await sink.send_all(data)

    async def forward(near):
        segment = near.getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG)
        async with await trio.open_tcp_stream("127.0.0.1", port) as far:
            async with trio.open_nursery() as both:
                both.start_soon(copy, near, far, segment, up)
                both.start_soon(copy, far, near, segment, down)

    async def echo(stream):
        await stream.write(await stream.read_exactly(50_000))

    async with (
        open_host(Identity.ephemeral(), ["/ip4/127.0.0.1/tcp/0"]) as server,
        open_host(Identity.ephemeral(), []) as client,
        trio.open_nursery() as nursery,
    ):
        port = int(server.addrs()[0].split("/")[4])
        server.set_handler(ECHO, echo)
        [listener] = await trio.open_tcp_listeners(0, host="127.0.0.1")
        await nursery.start(trio.serve_listeners, forward, [listener])
        findings = []
        client.network.packet_sizes.on_finding = lambda peer, message: findings.append(message)
        address = f"/ip4/127.0.0.1/tcp/{listener.socket.getsockname()[1]}"
        yield client, findings, server.peer_id, address
        nursery.cancel_scope.cancel()


async def connect(client, peer, address):
    """Connect, wait for the test of the path, and return the size of the segments."""
    await client.connect(peer, [address], 30)
    await client.network.packet_sizes.finish()
    return client.path_to(peer).segment_size


async def test_a_healthy_path_keeps_its_segments():
    async with tunnel() as (client, findings, peer, address):
        assert await connect(client, peer, address) > 1400
        assert len(client.network.get_connections()) == 1
        assert not findings


@pytest.mark.parametrize("mtu", [{"up": 1400}, {"down": 1400}, {"up": 1280, "down": 1280}])
async def test_a_stalled_connection_is_replaced_by_one_with_small_segments(mtu, monkeypatch):
    monkeypatch.setattr(packet_size, "LEAST_PATIENCE", 0.5)
    async with tunnel(**mtu) as (client, findings, peer, address):
        assert await connect(client, peer, address) <= 1200
        [message] = findings
        assert "drops large packets" in message
        assert "now uses segments of 1,200 bytes" in message
        stream = await client.open_stream(peer, ECHO, 30)
        await stream.write(bytes(50_000))
        assert await stream.read_exactly(50_000) == bytes(50_000)
        async with await client.path_to(peer).redial.open() as further:
            assert further.getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG) <= 1200
        await client.disconnect(peer)
        assert await connect(client, peer, address) <= 1200
        assert len(findings) == 1


async def test_a_path_that_is_too_narrow_even_for_those_is_reported(monkeypatch):
    monkeypatch.setattr(packet_size, "LEAST_PATIENCE", 0.5)
    async with tunnel(up=1000) as (client, findings, peer, address):
        await connect(client, peer, address)
        [message] = findings
        assert "cannot make its packets small enough" in message
