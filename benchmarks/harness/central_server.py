"""A central server on the same links, with our own transport, to compare the swarm with.

    python -m benchmarks.harness.central_server TASK

runs the server or a client. Every client sends its update to the server. In the mode ``spread`` the
server passes each update on to all others as soon as it has it, as the swarm does. In the mode
``fedavg`` it waits for all updates and sends everybody the average, which is how a central server
is normally used, and takes only a fraction of the bytes. The mode ``fedavg_int8`` sends both ways
in the codec ``int8``, and ``fedavg_layers`` in as many layers as the mode ``auto`` usually sends.

``benchmarks.systems.central`` runs the same server and clients beside other systems.
"""

import hashlib
import json
import sys
import time
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import cached_property

import numpy as np
import numpy.typing as npt
import trio

from benchmarks.harness.child_process import ProcessGroup
from benchmarks.harness.link_namespaces import NetworkNamespace
from benchmarks.swarm_member import next_line
from benchmarks.systems.child import SAMPLES, print_json
from p2pfl_torrent.core.model.averaging import average_slice
from p2pfl_torrent.core.model.codecs.codec import SliceFormat
from p2pfl_torrent.core.model.compression import (
    Compression,
    decode_slice,
    encode_slice,
    slice_format,
)
from p2pfl_torrent.core.model.depths import USUAL_DEPTH
from p2pfl_torrent.core.model.tensors import Array, array_bytes
from p2pfl_torrent.overlay.host import Host, open_host
from p2pfl_torrent.overlay.identity import Identity
from p2pfl_torrent.overlay.stream import Stream

PROTOCOL = "/p2pfl-torrent/benchmark/star/1.0.0"
PIECE = 1 << 20  # bytes, as in the exchange of chunks
PATIENCE = 1800.0  # seconds; all wait for the slowest upload, which takes minutes on a lossy link
HASH_BYTES = 32
MODES = ("spread", "fedavg", "fedavg_int8", "fedavg_layers")
CHUNK_VALUES = 1 << 19  # layers are coded fastest in parts of about this size

Data = bytearray | memoryview


@dataclass(frozen=True)
class StarTask:
    """What one process does.

    Attributes:
        place: in ``measure``, 0 for the server, which has an update too.
        peers: how many updates there are.
        size: bytes of an update, a multiple of 4.
        listen: the server's address; "" for clients.
    """

    mode: str
    place: int
    peers: int
    size: int
    listen: str = ""

    @cached_property
    def _format(self) -> SliceFormat:
        codec = "int8" if self.mode == "fedavg_int8" else "none"
        return slice_format(Compression(codec), "F32", (self.size // 4,))

    @property
    def sent_bytes(self) -> int:
        """Return the bytes of an update or an average on the wire."""
        return sum(field.nbytes for field in self._format.fields)

    def make_update(self) -> Array:
        """Return random noise."""
        return np.random.default_rng(self.place).standard_normal(self.size // 4, dtype=np.float32)

    def encode(self, values: Array) -> Data:
        """Return values as they are sent."""
        if self._format.codec == "none":
            return memoryview(array_bytes(values))
        return bytearray().join(map(array_bytes, encode_slice(self._format, values) or ()))

    def decode(self, data: Data) -> Data:
        """Return what was sent as float32."""
        if self._format.codec == "none":
            return data
        steps, _ = self._format.fields
        scales = np.frombuffer(data[steps.nbytes :], np.float32)
        values = decode_slice(self._format, [np.frombuffer(data, np.int8, steps.nbytes), scales])
        return bytearray(array_bytes(values))

    @property
    def expected(self) -> int:
        """Return how many transfers each client receives."""
        return self.peers - 1 if self.mode == "spread" else 1


class LayeredTask(StarTask):
    """What one process does in the mode ``fedavg_layers``."""

    _codec = Compression("progressive").layers

    @cached_property
    def _parts(self) -> list[tuple[int, int]]:
        """The values and the bytes of each part that is coded by itself."""
        count = self.size // 4
        sizes = [min(CHUNK_VALUES, count - begin) for begin in range(0, count, CHUNK_VALUES)]
        return [(size, sum(self._codec.layer_sizes(size, 1)[:USUAL_DEPTH])) for size in sizes]

    @property
    def sent_bytes(self) -> int:
        return sum(nbytes for _, nbytes in self._parts)

    def encode(self, values: Array) -> bytearray:
        parts = np.split(
            values.astype(np.float32, copy=False), range(CHUNK_VALUES, values.size, CHUNK_VALUES)
        )
        return bytearray().join(b"".join(self._codec.encode([part], USUAL_DEPTH)) for part in parts)

    def decode(self, data: Data) -> Data:
        values, rest = bytearray(), memoryview(data)
        for size, nbytes in self._parts:
            (prefix,), rest = self._codec.decode(rest[:nbytes], [size]), rest[nbytes:]
            values += array_bytes(prefix.values)
        return values


async def send(stream: Stream, data: memoryview, digest: bytes) -> None:
    """Send data in pieces, followed by its hash."""
    for start in range(0, len(data), PIECE):
        await stream.write(data[start : start + PIECE], PATIENCE)
    await stream.write(digest, PATIENCE)


async def receive(stream: Stream, size: int) -> bytearray:
    """Receive data and check it against the hash after it; raise ValueError if they differ."""
    data = bytearray(size)
    digest = hashlib.sha256()
    for start in range(0, size, PIECE):
        piece = await stream.read_exactly(min(PIECE, size - start), PATIENCE)
        digest.update(piece)
        data[start : start + len(piece)] = piece
    if bytes(await stream.read_exactly(HASH_BYTES, PATIENCE)) != digest.digest():
        raise ValueError(f"what {stream.remote} sent does not match its hash")
    return data


def average(updates: list[Data]) -> npt.NDArray[np.float32]:
    """Average the updates, all with the same weight."""
    parts = [(float(SAMPLES), np.frombuffer(update, np.float32)) for update in updates]
    mean = np.empty_like(parts[0][1])
    average_slice("F32", parts, mean)
    return mean


class StarServer:
    """Collects ``task.peers`` updates, and sends each client what it needs.

    Args:
        clients: their places. If these are one too few, the server must ``take`` its own update.

    Attributes:
        averaged: is set when the server has the average.
        digest: of the average.
    """

    def __init__(self, task: StarTask, clients: range) -> None:
        self.averaged = trio.Event()
        self.digest = b""
        self._task = task
        self._updates: dict[int, Data] = {}
        self._queues = {
            place: trio.open_memory_channel[tuple[Data, bytes]](task.peers) for place in clients
        }

    async def serve(self, stream: Stream) -> None:
        """Serve one client until it has received everything."""
        place = (await stream.read_exactly(1))[0]

        async def take() -> None:
            await self.take(place, await receive(stream, self._task.sent_bytes))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(take)
            for _ in range(self._task.expected):
                data, digest = await self._queues[place][1].receive()
                await send(stream, memoryview(data), digest)

    async def take(self, place: int, update: Data) -> None:
        """Store an update, and send what it makes available."""
        self._updates[place] = self._task.decode(update)
        if self._task.mode == "spread":
            self._send_to(self._queues.keys() - {place}, update, digest_of(update))
        elif len(self._updates) == self._task.peers:
            updates = [self._updates[each] for each in sorted(self._updates)]
            mean = self._task.encode(await trio.to_thread.run_sync(average, updates))
            self.digest = digest_of(mean)
            self._send_to(self._queues, mean, self.digest)
            self.averaged.set()

    def _send_to(self, clients: Iterable[int], data: Data, digest: bytes) -> None:
        for place in clients:
            self._queues[place][0].send_nowait((data, digest))


def digest_of(data: Data) -> bytes:
    return hashlib.sha256(data).digest()


async def dial(host: Host, address: str, place: int) -> Stream:
    """Open a client's stream to the server."""
    peer = address.rpartition("/")[2]
    await host.connect(peer, [address], PATIENCE)
    stream = await host.open_stream(peer, PROTOCOL, PATIENCE)
    await stream.write(bytes([place]), PATIENCE)
    return stream


async def exchange(task: StarTask, stream: Stream, update: Data) -> Data:
    """Send a client's encoded update, and return the last values that it receives."""
    async with trio.open_nursery() as nursery:
        nursery.start_soon(send, stream, memoryview(update), digest_of(update))
        for _ in range(task.expected):
            values = task.decode(await receive(stream, task.sent_bytes))
    return values


async def main(task: StarTask) -> None:
    """Run the server, or a client that sends and receives once."""
    listen = (f"/ip4/{task.listen}/tcp/0",) if task.listen else ()
    values = task.make_update()
    async with open_host(Identity.ephemeral(), listen) as host:
        if task.listen:
            server = StarServer(task, range(1, task.peers))
            host.set_handler(PROTOCOL, server.serve)
            print_json(address=host.addrs()[0])
            await next_line()
            await server.take(0, task.encode(values))
            await next_line()
            return
        stream = await dial(host, (await next_line()).strip(), task.place)
        print_json(ready=True)
        await next_line()
        await exchange(task, stream, task.encode(values))
        print_json(ended=time.monotonic())
        await next_line()


def measure(mode: str, namespaces: Sequence[NetworkNamespace], size: int) -> float:
    """Return the seconds until the last client has everything.

    The first namespace has the server.
    """
    with ProcessGroup() as processes:
        fleet = []
        for number, namespace in enumerate(namespaces):
            listen = namespace.address if not number else ""
            task = StarTask(mode, number, len(namespaces), size // 4 * 4, listen)
            fleet.append(
                processes.start(
                    f"star {number}", "harness.central_server", task, within=namespace.enter_command
                )
            )
        server, *clients = fleet
        address = server.wait_for("address")["address"]
        for client in clients:
            client.send_line(address)
        for client in clients:
            client.wait_for("ready")
        began = time.monotonic()
        for process in fleet:
            process.send_line("go")
        return max(float(client.wait_for("ended")["ended"]) for client in clients) - began


if __name__ == "__main__":
    arguments = json.loads(sys.argv[1])
    trio.run(main, (LayeredTask if arguments["mode"] == "fedavg_layers" else StarTask)(**arguments))
    sys.exit(0)
