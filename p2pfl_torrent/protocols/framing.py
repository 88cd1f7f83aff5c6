"""Sends and receives the messages of all request protocols, each preceded by its length."""

import struct
from collections.abc import Callable
from dataclasses import dataclass

import msgspec

from p2pfl_torrent.core.decoding import decode_remote
from p2pfl_torrent.core.errors import RemoteProtocolError
from p2pfl_torrent.drivers.interfaces import ByteStream

LENGTH = struct.Struct("!I")


@dataclass(frozen=True, slots=True)
class Framing:
    """Frames the messages of one protocol.

    Methods raise EdgeClosedError if the stream breaks or stalls, and RemoteProtocolError if a
    received message is empty, too long or malformed.

    Attributes:
        subject: what the messages are about, for errors.
        max_bytes: of a received message.
        seconds: the time-out for each part of a message.
        part_bytes: read and written at a time; by default, the whole message.
    """

    subject: str
    max_bytes: int
    seconds: float
    part_bytes: int = 1 << 32

    async def write(self, stream: ByteStream, body: bytes) -> None:
        """Send an encoded message."""
        data = LENGTH.pack(len(body)) + body
        for offset in range(0, len(data), self.part_bytes):
            await stream.write(data[offset : offset + self.part_bytes], self.seconds)

    async def read(self, stream: ByteStream, timeout: float | None) -> bytes:
        """Receive an encoded message that begins within ``timeout`` seconds."""
        size = await self.read_size(stream, timeout)
        return await read_in_parts(stream, size, self.part_bytes, self.seconds)

    async def read_size(self, stream: ByteStream, timeout: float | None) -> int:
        """Receive only the length of a message."""
        size: int = LENGTH.unpack(await stream.read_exactly(LENGTH.size, timeout))[0]
        if not 0 < size <= self.max_bytes:
            reason = f"message of {size} bytes about {self.subject}"
            raise RemoteProtocolError(reason, stream.remote)
        return size

    async def send(self, stream: ByteStream, message: msgspec.Struct) -> None:
        """Encode a message as MessagePack, and send it."""
        await self.write(stream, msgspec.msgpack.encode(message))

    async def receive[T](
        self, stream: ByteStream, decode: Callable[[bytes], T], timeout: float | None = None
    ) -> T:
        """Receive and decode a message that begins within ``timeout``, by default ``seconds``."""
        body = await self.read(stream, self.seconds if timeout is None else timeout)
        try:
            return decode_remote(decode, body, f"message about {self.subject}")
        except RemoteProtocolError as error:
            raise error.with_peer(stream.remote) from error


async def read_in_parts(stream: ByteStream, size: int, part_bytes: int, seconds: float) -> bytes:
    """Read ``size`` bytes, with a time-out for each part."""
    sizes = (min(part_bytes, size - offset) for offset in range(0, size, part_bytes))
    return b"".join([await stream.read_exactly(each, seconds) for each in sizes])
