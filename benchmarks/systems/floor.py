"""The least that an average costs on our encrypted streams, with hashes, signatures and files.

    python -m benchmarks.systems.floor TASK

Peer k averages share k of the model. Each owner stores its update, and sends each share to its
peer unasked. That peer verifies the shares, averages them, and sends the average to all, who
verify it and store the model. There are no deadlines and no second checks, and nothing may fail.
"""

import json
import os
import struct
import time
from pathlib import Path

import numpy as np
import numpy.typing as npt
import trio
from blake3 import blake3

from benchmarks.swarm_member import next_line
from benchmarks.systems.child import SystemTask, cpu_seconds, print_json, read_task
from benchmarks.systems.mean import is_mean
from p2pfl_torrent.overlay.host import Host, open_host
from p2pfl_torrent.overlay.identity import Identity, verify
from p2pfl_torrent.overlay.stream import Stream

PROTOCOL = "/p2pfl-benchmark/floor/1"
PATIENCE = 60.0  # seconds to connect
FRAME_BYTES = 1 << 20
LENGTH = struct.Struct("<I")

Values = npt.NDArray[np.float32]


class FloorPeer:
    """One peer. All its memory is allocated before the time starts.

    Attributes:
        model: the average, after a round.
    """

    def __init__(self, task: SystemTask, identity: Identity) -> None:
        self._task = task
        self._identity = identity
        self._update = np.fromfile(task.update(task.place), np.float32)
        self.model = np.ones_like(self._update)
        self._shares = np.array_split(self._update, task.peers)
        self._averages = np.array_split(self.model, task.peers)
        self._received = np.ones((task.peers, self._shares[task.place].size), np.float32)
        self._ids: list[str] = []
        self._outbound: dict[int, Stream] = {}
        self._inbound: dict[str, Stream] = {}
        self._all_connected = trio.Event()

    async def serve(self, stream: Stream) -> None:
        """Keep another peer's stream open, to read from it."""
        self._inbound[stream.remote] = stream
        if len(self._inbound) == self._task.peers - 1:
            self._all_connected.set()
        await trio.sleep_forever()

    async def connect(self, host: Host, addresses: list[str]) -> None:
        """Open a stream to each other peer, and wait for theirs."""
        self._ids = [address.rpartition("/p2p/")[2] for address in addresses]
        for step in range(1, self._task.peers):
            other = (self._task.place + step) % self._task.peers
            await host.connect(self._ids[other], [addresses[other]], PATIENCE)
            self._outbound[other] = await host.open_stream(self._ids[other], PROTOCOL, PATIENCE)
        await self._all_connected.wait()

    async def average(self) -> str:
        """Run a round, and return the hash of its model."""
        place = self._task.place
        if not np.isfinite(self._update).all():
            raise ValueError("The update holds NaN or infinity.")
        self._store("update", self._update)
        self._received[place] = self._shares[place]
        async with trio.open_nursery() as nursery:
            for other in self._outbound:
                share = self._shares[other]
                nursery.start_soon(self._send, other, share, self._identity.sign(_hash(share)))
                nursery.start_soon(self._receive, other, self._received[other])
        average = self._averages[place]
        average[:] = self._received.mean(axis=0, dtype=np.float64)
        signature = self._identity.sign(_hash(average))
        async with trio.open_nursery() as nursery:
            for other in self._outbound:
                nursery.start_soon(self._send, other, average, signature)
                nursery.start_soon(self._receive, other, self._averages[other])
        self._store("model", self.model)
        return _hash(self.model).hex()

    def _store(self, name: str, values: Values) -> None:
        file = os.open(Path(self._task.scratch, name), os.O_WRONLY | os.O_CREAT, 0o600)
        with open(file, "wb", buffering=0) as stored:
            stored.write(_bytes(values))

    async def _send(self, other: int, values: Values, signature: bytes) -> None:
        data = _bytes(values)
        frames = (data[at : at + FRAME_BYTES] for at in range(0, len(data), FRAME_BYTES))
        for frame in (memoryview(signature), *frames):
            await self._outbound[other].write_frame(LENGTH.pack(len(frame)), frame)

    async def _receive(self, other: int, values: Values) -> None:
        stream, missing = self._inbound[self._ids[other]], _bytes(values)
        signature = bytes(await _read_frame(stream))
        while missing:
            frame = await _read_frame(stream)
            missing[: len(frame)] = frame
            missing = missing[len(frame) :]
        if not verify(self._ids[other], _hash(values), signature):
            raise ValueError(f"Peer {other} has not signed what it sent.")


def _bytes(values: Values) -> memoryview:
    return values.data.cast("B")


def _hash(values: Values) -> bytes:
    return blake3(_bytes(values)).digest()


async def _read_frame(stream: Stream) -> memoryview:
    _, body = await stream.read_frame(LENGTH.size, lambda head: int(LENGTH.unpack(head)[0]))
    return body


async def main(task: SystemTask) -> None:
    identity = Identity.ephemeral()
    peer = FloorPeer(task, identity)
    async with open_host(identity, ["/ip4/127.0.0.1/tcp/0"]) as host:
        host.set_handler(PROTOCOL, peer.serve)
        print_json(address=host.addrs()[0])
        await peer.connect(host, json.loads(await next_line()))
        print_json(ready=True)
        while await next_line():
            print_json(prepared=True)
            await next_line()
            used = cpu_seconds()
            digest = await peer.average()
            print_json(ended=time.monotonic())
            await next_line()
            used = cpu_seconds() - used
            print_json(cpu_seconds=used, digest=digest, complete=is_mean(task, peer.model))


if __name__ == "__main__":
    trio.run(main, read_task())
