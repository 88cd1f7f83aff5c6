"""Counts the bytes of a host's sockets, and of the streams of each protocol."""

from collections import defaultdict
from dataclasses import dataclass

import trio


@dataclass(slots=True)
class ByteCount:
    """The bytes received and sent so far."""

    down: int = 0
    up: int = 0


class TrafficMeter:
    """The traffic of all connections that a host has had.

    Attributes:
        sockets: everything that was read from TCP sockets and written to them. A connection that
            runs over a circuit or a WebSocket counts once, at the socket that carries it.
        protocols: the data of streams, by the protocol that both sides have agreed on.
    """

    def __init__(self) -> None:
        self.sockets = ByteCount()
        self.protocols: defaultdict[str, ByteCount] = defaultdict(ByteCount)


class CountedStream(trio.abc.Stream):
    """Adds the bytes that pass through a stream to a count."""

    def __init__(self, stream: trio.abc.Stream, byte_count: ByteCount) -> None:
        self._stream = stream
        self._byte_count = byte_count

    async def send_all(self, data: bytes | memoryview) -> None:
        await self._stream.send_all(data)
        self._byte_count.up += len(data)

    async def wait_send_all_might_not_block(self) -> None:
        await self._stream.wait_send_all_might_not_block()

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        data = await self._stream.receive_some(max_bytes)
        self._byte_count.down += len(data)
        return data

    async def aclose(self) -> None:
        await self._stream.aclose()
