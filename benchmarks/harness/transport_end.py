"""One end of a connection for ``benchmarks transport``, in its own process.

    python -m benchmarks.harness.transport_end PATH              # sends; first prints its address
    python -m benchmarks.harness.transport_end PATH ADDRESS      # receives

For each line ``COUNT SIZE`` on standard input it makes one transfer, and prints its CPU time. The
data is in memory. Our own connection assembles the pieces, as an exchange needs them; the other
three discard the received bytes.
"""

import os
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Protocol

import trio
from libp2p import new_host
from libp2p.abc import IHost, INetStream
from libp2p.crypto.ed25519 import create_new_key_pair
from libp2p.crypto.x25519 import create_new_key_pair as create_new_x25519_key_pair
from libp2p.custom_types import TProtocol
from libp2p.peer.peerinfo import info_from_p2p_addr
from libp2p.security.noise.transport import PROTOCOL_ID as NOISE_ID
from libp2p.security.noise.transport import Transport as StockNoise
from multiaddr import Multiaddr

from benchmarks.harness.tls import NAME, client_context, server_context
from benchmarks.swarm_member import next_line
from benchmarks.systems.child import cpu_seconds, print_json
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.transfer.messages import Piece, Pong
from p2pfl_torrent.drivers.interfaces import MessageStream
from p2pfl_torrent.overlay.host import open_host
from p2pfl_torrent.overlay.identity import Identity
from p2pfl_torrent.peer.node.adapters import HostDialer, StreamAdapter
from p2pfl_torrent.protocols.chunk_protocol import PROTOCOL_ID, ChunkChannel

LOOPBACK = "/ip4/127.0.0.1/tcp/0"
MAX_CONTROL = 1 << 20
READ = 256 << 10  # bytes requested at a time on the other connections; more was not faster
STOCK_PROTOCOL = TProtocol("/benchmark/1.0.0")


class BenchmarkLink(Protocol):
    """An open connection, which sends pieces one way and an acknowledgement back."""

    async def send(self, piece: memoryview) -> None: ...

    async def receive(self, count: int, size: int) -> None:
        """Receive ``count`` pieces of ``size`` bytes."""
        ...

    async def acknowledge(self) -> None: ...

    async def wait_acknowledged(self) -> None: ...


AddressCallback = Callable[[str], None]
"""Receives the address at which one end listens."""


class ChunkLink:
    """Our own channel, as the exchange uses it."""

    def __init__(self, channel: MessageStream) -> None:
        self._channel = channel

    async def send(self, piece: memoryview) -> None:
        await self._channel.send(Piece(0, piece))

    async def receive(self, count: int, size: int) -> None:
        for _ in range(count):
            message, _ = await self._channel.receive()
            assert isinstance(message, Piece)
            assert len(message.data) == size

    async def acknowledge(self) -> None:
        await self._channel.send(Pong(0))

    async def wait_acknowledged(self) -> None:
        await self._channel.receive()


class ByteLink:
    """A plain stream of bytes."""

    def __init__(
        self,
        write: Callable[[memoryview], Awaitable[None]],
        read: Callable[[int], Awaitable[bytes | bytearray]],
    ) -> None:
        self._write = write
        self._read = read

    async def send(self, piece: memoryview) -> None:
        await self._write(piece)

    async def receive(self, count: int, size: int) -> None:
        left = count * size
        while left:
            data = await self._read(min(left, READ))
            if not data:
                raise EOFError("the other end has closed the connection")
            left -= len(data)

    async def acknowledge(self) -> None:
        await self._write(memoryview(b"."))

    async def wait_acknowledged(self) -> None:
        await self._read(1)


@asynccontextmanager
async def _first_stream(
    set_handler: Callable[[Callable[[Any], Awaitable[None]]], object],
    create_link: Callable[[Any], BenchmarkLink],
    report_address: Callable[[], None],
) -> AsyncIterator[BenchmarkLink]:
    """Wait until another host opens a stream, which stays open during the block."""
    sender, receiver = trio.open_memory_channel[BenchmarkLink](1)
    over = trio.Event()

    async def serve(stream: Any) -> None:
        await sender.send(create_link(stream))
        await over.wait()

    set_handler(serve)
    report_address()
    yield await receiver.receive()
    over.set()


@asynccontextmanager
async def _listen_ours(on_address: AddressCallback) -> AsyncIterator[BenchmarkLink]:
    async with (
        open_host(Identity.ephemeral(), [LOOPBACK]) as host,
        _first_stream(
            partial(host.set_handler, PROTOCOL_ID),
            lambda stream: ChunkLink(ChunkChannel(StreamAdapter(stream), MAX_CONTROL)),
            lambda: on_address(host.addrs()[0]),
        ) as link,
    ):
        yield link


@asynccontextmanager
async def _dial_ours(address: str) -> AsyncIterator[BenchmarkLink]:
    peer = PeerId(address.rpartition("/p2p/")[2])
    async with open_host(Identity.ephemeral(), [LOOPBACK]) as host:
        yield ChunkLink(await HostDialer(host, MAX_CONTROL).open_message_stream(peer, [address]))


@asynccontextmanager
async def _stock_host() -> AsyncIterator[IHost]:
    """Open a host with py-libp2p's Noise and yamux."""
    keys = create_new_key_pair()
    noise = StockNoise(keys, noise_privkey=create_new_x25519_key_pair().private_key)
    host = new_host(key_pair=keys, sec_opt={NOISE_ID: noise})
    async with host.run([Multiaddr(LOOPBACK)]):
        try:
            yield host
        finally:
            with trio.CancelScope(shield=True), trio.move_on_after(5):
                await host.close()


def _stock_link(stream: INetStream) -> BenchmarkLink:
    async def write(data: memoryview) -> None:
        await stream.write(bytes(data))  # it accepts no other type

    return ByteLink(write, stream.read)


@asynccontextmanager
async def _listen_stock(on_address: AddressCallback) -> AsyncIterator[BenchmarkLink]:
    async with (
        _stock_host() as host,
        _first_stream(
            partial(host.set_stream_handler, STOCK_PROTOCOL),
            _stock_link,
            lambda: on_address(str(host.get_addrs()[0])),
        ) as link,
    ):
        yield link


@asynccontextmanager
async def _dial_stock(address: str) -> AsyncIterator[BenchmarkLink]:
    info = info_from_p2p_addr(Multiaddr(address))
    async with _stock_host() as host:
        await host.connect(info)
        yield _stock_link(await host.new_stream(info.peer_id, [STOCK_PROTOCOL]))


@asynccontextmanager
async def _listen_trio(on_address: AddressCallback, *, secure: bool) -> AsyncIterator[ByteLink]:
    """Accept one connection by trio's TCP or SSL."""
    (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
    async with listener:
        on_address(str(listener.socket.getsockname()[1]))
        stream: trio.abc.Stream = await listener.accept()
    async with stream:
        if secure:
            with TemporaryDirectory(prefix="p2pfl-benchmark-") as directory:
                context = server_context(Path(directory))
            stream = trio.SSLStream(stream, context, server_side=True)
            await stream.do_handshake()
        yield ByteLink(stream.send_all, stream.receive_some)


@asynccontextmanager
async def _dial_trio(address: str, *, secure: bool) -> AsyncIterator[ByteLink]:
    stream: trio.abc.Stream = await trio.open_tcp_stream("127.0.0.1", int(address))
    async with stream:
        if secure:
            stream = trio.SSLStream(stream, client_context(), server_hostname=NAME)
            await stream.do_handshake()
        yield ByteLink(stream.send_all, stream.receive_some)


LISTEN: dict[str, Callable[[AddressCallback], AbstractAsyncContextManager[BenchmarkLink]]] = {
    "ours": _listen_ours,
    "libp2p_stock": _listen_stock,
    "trio_ssl": partial(_listen_trio, secure=True),
    "trio_tcp": partial(_listen_trio, secure=False),
}
DIAL: dict[str, Callable[[str], AbstractAsyncContextManager[BenchmarkLink]]] = {
    "ours": _dial_ours,
    "libp2p_stock": _dial_stock,
    "trio_ssl": partial(_dial_trio, secure=True),
    "trio_tcp": partial(_dial_trio, secure=False),
}


async def send(path: str) -> None:
    """Listen, and send what is requested.

    The time ends when the other end has received everything.
    """
    async with LISTEN[path](lambda address: print_json(address=address)) as link:
        print_json(open=True)
        while line := await next_line():
            count, size = map(int, line.split())
            piece = memoryview(os.urandom(size))
            cpu, began = cpu_seconds(), time.perf_counter()
            for _ in range(count):
                await link.send(piece)
            await link.wait_acknowledged()
            print_json(seconds=time.perf_counter() - began, cpu=cpu_seconds() - cpu)


async def receive(path: str, address: str) -> None:
    """Connect, and receive what is sent."""
    async with DIAL[path](address) as link:
        print_json(open=True)
        while line := await next_line():
            count, size = map(int, line.split())
            cpu = cpu_seconds()
            print_json(ready=True)
            await link.receive(count, size)
            await link.acknowledge()
            print_json(cpu=cpu_seconds() - cpu)


if __name__ == "__main__":
    if len(sys.argv) == 2:
        trio.run(send, sys.argv[1])
    else:
        trio.run(receive, *sys.argv[1:3])
