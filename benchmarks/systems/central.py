"""A FedAvg server and its clients with our own transport.

The process whose index equals the number of peers is the server. Each client has one stream to it,
opened before the time starts. It sends its update with a hash, and receives the average with a
hash. The server sends the average to all clients at once, when it has all updates.
"""

from __future__ import annotations

import hashlib
import json
import time

import numpy as np
import numpy.typing as npt
import trio

from benchmarks.swarm_member import next_line
from benchmarks.systems.child import SAMPLES, SystemTask, cpu_seconds, print_json, read_task
from p2pfl_torrent.core.model.averaging import average_slice
from p2pfl_torrent.overlay.host import Host, open_host
from p2pfl_torrent.overlay.identity import Identity
from p2pfl_torrent.overlay.stream import Stream

PROTOCOL = "/p2pfl-torrent/benchmark/fedavg/1.0.0"
LISTEN = ("/ip4/127.0.0.1/tcp/0",)
PIECE = 1 << 20  # bytes, as in the exchange of chunks
PATIENCE = 1800.0  # seconds; all wait for the slowest upload, which takes minutes on a lossy link
HASH_BYTES = 32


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


def average(updates: list[bytearray]) -> npt.NDArray[np.float32]:
    """Average the updates, all with the same weight."""
    parts = [(float(SAMPLES), np.frombuffer(update, np.float32)) for update in updates]
    mean = np.empty_like(parts[0][1])
    average_slice("F32", parts, mean)
    return mean


class FedAvgServer:
    """Receives an update from each client, and sends the average to all."""

    def __init__(self, task: SystemTask) -> None:
        self._updates = [bytearray() for _ in range(task.peers)]
        self._size = task.update(0).stat().st_size
        self._missing = task.peers
        self._averaged = trio.Event()
        self._mean = memoryview(b"")
        self.digest = b""

    async def serve(self, stream: Stream) -> None:
        index = (await stream.read_exactly(1))[0]
        self._updates[index] = await receive(stream, self._size)
        self._missing -= 1
        if not self._missing:
            await self._average()
        await self._averaged.wait()
        await send(stream, self._mean, self.digest)

    async def _average(self) -> None:
        mean = await trio.to_thread.run_sync(average, self._updates)
        self._mean = mean.data.cast("B")
        self.digest = hashlib.sha256(self._mean).digest()
        self._averaged.set()

    async def round(self) -> None:
        await self._averaged.wait()


class FedAvgClient:
    """Sends an update, and receives the average."""

    def __init__(self, task: SystemTask, stream: Stream) -> None:
        self._stream = stream
        self._update = memoryview(task.update(task.place).read_bytes())
        self.digest = b""

    async def round(self) -> None:
        await send(self._stream, self._update, hashlib.sha256(self._update).digest())
        mean = await receive(self._stream, len(self._update))
        self.digest = hashlib.sha256(mean).digest()


async def dial(host: Host, task: SystemTask, address: str) -> FedAvgClient:
    """Open the stream to the server, and send the client's index."""
    peer = address.rpartition("/")[2]
    await host.connect(peer, [address], PATIENCE)
    stream = await host.open_stream(peer, PROTOCOL, PATIENCE)
    await stream.write(bytes([task.place]), PATIENCE)
    return FedAvgClient(task, stream)


async def main(task: SystemTask) -> None:
    serves = task.place == task.peers
    async with open_host(Identity.ephemeral(), LISTEN if serves else ()) as host:
        side: FedAvgServer | FedAvgClient
        if serves:
            side = FedAvgServer(task)
            host.set_handler(PROTOCOL, side.serve)
            print_json(address=host.addrs()[0])
            await next_line()
        else:
            print_json(address=None)
            side = await dial(host, task, json.loads(await next_line())[-1])
        print_json(ready=True)
        await next_line()
        print_json(prepared=True)
        await next_line()
        used = cpu_seconds()
        await side.round()
        print_json(ended=time.monotonic())
        await next_line()
        print_json(cpu_seconds=cpu_seconds() - used, digest=side.digest.hex())
        await next_line()


if __name__ == "__main__":
    trio.run(main, read_task())
