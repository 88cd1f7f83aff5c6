"""A central server on the same links, with our own transport, to compare the swarm with.

    python -m benchmarks.harness.central_server TASK

runs the server or a client. Every client sends its update to the server. In the mode ``spread`` the
server passes each update on to all others as soon as it has it, as the swarm does. In the mode
``fedavg`` it waits for all updates and sends everybody the average, which is how a central server
is normally used, and takes only a fraction of the bytes. The mode ``fedavg_int8`` sends both ways
in the codec ``int8``, and ``fedavg_layers`` in as many layers as the mode ``auto`` usually sends.
"""

from __future__ import annotations

import hashlib
import json
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property

import numpy as np
import trio

from benchmarks.harness.child_process import ProcessGroup
from benchmarks.harness.link_namespaces import NetworkNamespace
from benchmarks.swarm_member import next_line
from benchmarks.systems.central import average, receive, send
from benchmarks.systems.child import print_json
from p2pfl_torrent.core.model.codecs.codec import SliceFormat
from p2pfl_torrent.core.model.compression import (
    Compression,
    decode_slice,
    encode_slice,
    slice_format,
)
from p2pfl_torrent.core.model.depths import USUAL_DEPTH
from p2pfl_torrent.core.model.tensors import Array, array_bytes
from p2pfl_torrent.overlay.host import open_host
from p2pfl_torrent.overlay.identity import Identity
from p2pfl_torrent.overlay.stream import Stream

PROTOCOL = "/p2pfl-torrent/benchmark/star/1.0.0"
PATIENCE = 60.0  # seconds to connect
MODES = ("spread", "fedavg", "fedavg_int8", "fedavg_layers")
CHUNK_VALUES = 1 << 19  # layers are coded fastest in parts of about this size


@dataclass(frozen=True)
class StarTask:
    """What one process does.

    Attributes:
        place: 0 for the server, which has an update too.
        peers: including the server.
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

    def encode(self, values: Array) -> bytearray:
        """Return values as they are sent."""
        return bytearray().join(map(array_bytes, encode_slice(self._format, values) or ()))

    def decode(self, data: bytearray) -> bytearray:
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

    def decode(self, data: bytearray) -> bytearray:
        values, rest = bytearray(), memoryview(data)
        for size, nbytes in self._parts:
            (prefix,), rest = self._codec.decode(rest[:nbytes], [size]), rest[nbytes:]
            values += array_bytes(prefix.values)
        return values


class StarServer:
    """Collects all updates, and sends each client what it needs."""

    def __init__(self, task: StarTask) -> None:
        self._task = task
        self._updates: dict[int, bytearray] = {}
        self._queues = {
            index: trio.open_memory_channel[memoryview](task.peers)
            for index in range(1, task.peers)
        }

    def take(self, index: int, update: bytearray) -> None:
        """Store an update, and send what it makes available."""
        self._updates[index] = self._task.decode(update)
        if self._task.mode == "spread":
            self._to_all_but(index, memoryview(update))
        elif len(self._updates) == self._task.peers:
            mean = average(list(self._updates.values()))
            self._to_all_but(0, memoryview(self._task.encode(mean)))

    def _to_all_but(self, index: int, data: memoryview) -> None:
        for other, (to_client, _) in self._queues.items():
            if other != index:
                to_client.send_nowait(data)

    async def serve(self, stream: Stream) -> None:
        """Serve one client until it has received everything."""
        index = (await stream.read_exactly(1))[0]

        async def take() -> None:
            self.take(index, await receive(stream, self._task.sent_bytes))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(take)
            for _ in range(self._task.expected):
                data = await self._queues[index][1].receive()
                await send(stream, data, _digest(data))


def _digest(data: memoryview | bytearray) -> bytes:
    return hashlib.sha256(data).digest()


async def _client(task: StarTask, stream: Stream, values: Array) -> None:
    update = task.encode(values)

    async def give() -> None:
        await send(stream, memoryview(update), _digest(update))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(give)
        for _ in range(task.expected):
            task.decode(await receive(stream, task.sent_bytes))


async def main(task: StarTask) -> None:
    """Run the server, or a client that sends and receives once."""
    listen = (f"/ip4/{task.listen}/tcp/0",) if task.listen else ()
    values = task.make_update()
    async with open_host(Identity.ephemeral(), listen) as host:
        if task.listen:
            server = StarServer(task)
            host.set_handler(PROTOCOL, server.serve)
            print_json(address=host.addrs()[0])
            await next_line()
            server.take(0, task.encode(values))
            await next_line()
            return
        address = (await next_line()).strip()
        peer = address.rpartition("/")[2]
        await host.connect(peer, [address], PATIENCE)
        stream = await host.open_stream(peer, PROTOCOL, PATIENCE)
        await stream.write(bytes([task.place]), PATIENCE)
        print_json(ready=True)
        await next_line()
        await _client(task, stream, values)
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
