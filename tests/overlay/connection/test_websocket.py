"""One port serves libp2p, WebSockets and WebSockets in TLS, within the host's limits."""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

import pytest
import trio
from trio.testing import memory_stream_pair
from trio_websocket import open_websocket

from p2pfl_torrent.overlay.addresses import endpoint_of
from p2pfl_torrent.overlay.connection.dialing import DialError
from p2pfl_torrent.overlay.connection.socket_bridge import bridge, socket_pair
from p2pfl_torrent.overlay.connection.tls_contexts import client_context
from p2pfl_torrent.overlay.connection.websocket import (
    MAX_HANDSHAKE,
    WebSocketError,
    WebSocketStream,
    accept_websocket,
    connect_websocket,
)
from p2pfl_torrent.overlay.connection.websocket_transport import with_tls
from p2pfl_torrent.overlay.host import Host
from p2pfl_torrent.overlay.limits import EMPTY_FRAME_BURST, HostLimits
from tests.overlay.hosts import ECHO, PATIENCE, a_host, ask_echo, echo, until

MULTISTREAM = b"\x13/multistream/1.0.0\n"
UPGRADE = (
    b"GET / HTTP/1.1\r\nHost: a\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
    b"Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nSec-WebSocket-Version: 13\r\n"
)
NO_MASK = bytes(4)


async def open_socket(host: Host) -> trio.SocketStream:
    return await trio.open_tcp_stream(*endpoint_of(host.addrs()[0]))


async def read_to_end(stream: trio.abc.ReceiveStream) -> bytes:
    received = b""
    with trio.fail_after(PATIENCE), suppress(trio.BrokenResourceError):
        async for data in stream:
            received += data
    return received


@pytest.mark.parametrize("suffix", ["/ws", "/tls/ws", "/wss", "/tls/sni/meet.example.org/ws"])
async def test_the_listening_port_accepts_websockets(suffix: str) -> None:
    async with a_host() as ours, a_host() as theirs:
        theirs.set_handler(ECHO, echo)
        address = theirs.addrs()[0].replace("/p2p/", f"{suffix}/p2p/")
        await ours.connect(theirs.peer_id, [address], PATIENCE)
        data = os.urandom(1 << 20)
        assert await ask_echo(ours, theirs.peer_id, data) == data
        assert theirs.path_to(ours.peer_id).origin == "127.0.0.1"
        await ours.disconnect(theirs.peer_id)
        await until(lambda: not theirs.connected_peers())


async def test_noise_inside_tls_detects_another_peer() -> None:
    async with a_host() as ours, a_host() as theirs, a_host() as expected:
        address = with_tls(theirs.addrs()[0]).replace(theirs.peer_id, expected.peer_id)
        with pytest.raises(DialError, match=f"the peer that answers there is {theirs.peer_id}"):
            await ours.connect(expected.peer_id, [address], PATIENCE)


@pytest.mark.parametrize("uses_tls", [False, True])
async def test_another_implementation_can_connect_and_ping(uses_tls: bool) -> None:
    async with a_host() as host:
        ip, port = endpoint_of(host.addrs()[0])
        async with open_websocket(ip, port, "/", use_ssl=uses_tls and client_context()) as client:
            await client.ping()
            await client.send_message(MULTISTREAM)
            assert await client.get_message() == MULTISTREAM


@pytest.mark.parametrize(
    ("sent", "answer"),
    [
        (UPGRADE + b"Origin: https://page.example\r\n\r\n", b"HTTP/1.1 403"),
        (b"GET / HTTP/1.1\r\nHost: a\r\n\r\n", b"HTTP/1.1 400"),
        (UPGRADE.replace(b"Host: a", b"Host: \xff") + b"\r\n", b"HTTP/1.1 400"),
        (b"Garbage\r\n\r\n", b"HTTP/1.1 400"),
        (UPGRADE + b"Long: " + b"a" * MAX_HANDSHAKE, b""),
        (b"\x16" + bytes(100), b""),
    ],
    ids=["browser", "web page", "bad host", "garbage", "long", "bad tls"],
)
async def test_a_wrong_request_ends_only_its_connection(sent: bytes, answer: bytes) -> None:
    async with a_host() as host, a_host() as other, await open_socket(host) as socket:
        await socket.send_all(sent)
        assert (await read_to_end(socket)).startswith(answer)
        await other.connect(host.peer_id, [with_tls(host.addrs()[0])], PATIENCE)


@pytest.mark.parametrize("beginning", [b"", b"\x16", b"GET /"])
async def test_an_unfinished_handshake_times_out(beginning: bytes) -> None:
    async with a_host(HostLimits(handshake_timeout=0.1)) as host, await open_socket(host) as socket:
        await socket.send_all(beginning)
        assert await read_to_end(socket) == b""


async def test_an_unfinished_handshake_counts_as_a_connection() -> None:
    async with a_host(HostLimits(connections=1)) as host, await open_socket(host) as first:
        await first.send_all(b"\x16")
        await until(host.network.is_full)
        async with await open_socket(host) as second:
            assert await read_to_end(second) == b""


@pytest.mark.parametrize(
    ("suffix", "answer", "reason"),
    [
        ("/ws", b"HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n", "status 404"),
        ("/ws", b"SSH-2.0\r\n\r\n", "no WebSocket server"),
        ("/tls/ws", b"HTTP/1.1 400 Bad Request\r\n\r\n", "does not speak TLS"),
    ],
)
async def test_a_failed_dial_says_what_answered(suffix: str, answer: bytes, reason: str) -> None:
    [listener] = await trio.open_tcp_listeners(0, host="127.0.0.1")
    address = f"/ip4/127.0.0.1/tcp/{listener.socket.getsockname()[1]}{suffix}"

    async def serve() -> None:
        async with await listener.accept() as client:
            await client.send_all(answer)
            await read_to_end(client)

    async with listener, a_host() as ours, a_host() as theirs, trio.open_nursery() as nursery:
        nursery.start_soon(serve)
        with pytest.raises(DialError, match=reason):
            await ours.connect(theirs.peer_id, [address], PATIENCE)


@asynccontextmanager
async def a_server() -> AsyncIterator[tuple[trio.abc.Stream, WebSocketStream]]:
    """The server's side of an open WebSocket, and the client's transport."""
    client, server = memory_stream_pair()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(connect_websocket, client, "a")
        websocket = await accept_websocket(server)
    yield client, websocket


@pytest.mark.parametrize("frame", [b"\x88\x80", b"\x8f\x80"], ids=["close", "unknown kind"])
async def test_data_before_the_last_frame_is_delivered(frame: bytes) -> None:
    async with a_server() as (client, websocket):
        await client.send_all(b"\x82\x83" + NO_MASK + b"end" + frame + NO_MASK)
        assert await read_to_end(websocket) == b"end"


async def test_a_huge_message_is_passed_on_as_it_arrives() -> None:
    async with a_server() as (client, websocket):
        await client.send_all(b"\x82\xff" + (1 << 60).to_bytes(8, "big") + NO_MASK + b"begin")
        assert await websocket.receive_some(3) == b"beg"
        assert await websocket.receive_some() == b"in"


@pytest.mark.parametrize(
    ("frames", "reason"),
    [
        (b"\x81\x81" + NO_MASK + b"a", "text"),
        ((b"\x82\x80" + NO_MASK) * (EMPTY_FRAME_BURST + 1), "without data"),
        ((b"\x89\x80" + NO_MASK) * (EMPTY_FRAME_BURST + 1), "without data"),
    ],
    ids=["text", "empty", "pings"],
)
async def test_useless_frames_end_the_stream(
    frames: bytes, reason: str, mock_clock: object
) -> None:
    async with a_server() as (client, websocket):
        await client.send_all(frames)
        with pytest.raises(WebSocketError, match=reason):
            await websocket.receive_some()


@pytest.mark.parametrize(
    ("status", "advice"),
    [(400, "headers Upgrade and Connection"), (302, "add /http-path/PATH"), (503, "certificate")],
)
async def test_a_web_server_gets_path_and_agent_and_its_refusal_is_explained(
    status, advice
) -> None:
    requests = []

    async def refuse(client: trio.SocketStream) -> None:
        requests.append(await client.receive_some())
        await client.send_all(b"HTTP/1.1 %d No\r\nContent-Length: 0\r\n\r\n" % status)

    listeners = await trio.open_tcp_listeners(0, host="127.0.0.1")
    address = f"/ip4/127.0.0.1/tcp/{listeners[0].socket.getsockname()[1]}/ws/http-path/a%2Fb%20c"
    async with a_host() as ours, a_host() as theirs, trio.open_nursery() as nursery:
        await nursery.start(trio.serve_listeners, refuse, listeners)
        with pytest.raises(DialError, match=f"status {status} .*{advice}"):
            await ours.connect(theirs.peer_id, [address], PATIENCE)
        ours.connector.websockets.limit_to_configured([])
        with pytest.raises(DialError, match=r"must be in network\.bootstrap"):
            await ours.connect(theirs.peer_id, [address], PATIENCE)
        nursery.cancel_scope.cancel()
    [request] = requests
    assert request.startswith(b"GET /a/b%20c HTTP/1.1\r\n")
    assert b"\r\nUser-Agent: p2pfl_torrent/" in request


async def test_an_idle_websocket_is_never_silent_for_half_a_minute(autojump_clock) -> None:
    client, server = memory_stream_pair()
    near, far = socket_pair()
    async with far, trio.open_nursery() as nursery:
        nursery.start_soon(accept_websocket, server)
        nursery.start_soon(bridge, await connect_websocket(client, "a"), near)
        for _ in range(5):
            with trio.fail_after(30):
                assert (await server.receive_some())[0] == 0x89  # a ping
        nursery.cancel_scope.cancel()
