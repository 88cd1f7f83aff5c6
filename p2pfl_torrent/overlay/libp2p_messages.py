"""Reads and writes the protobuf messages of libp2p's own protocols, each preceded by its length."""

import re
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import asynccontextmanager
from itertools import islice

from google.protobuf.message import DecodeError, Message
from libp2p.utils import encode_varint_prefixed
from multiaddr import Multiaddr

from p2pfl_torrent.core.membership.statements import MAX_ADDR, MAX_ADDRS
from p2pfl_torrent.overlay.stream import Stream, StreamBroken

MAX_MESSAGE = 4 << 10
"""Bytes of a message about relays or reachability, as libp2p's specifications recommend."""

MESSAGE_TIMEOUT = 15.0  # seconds for a message to arrive or be sent

_PLAIN_ADDRESS = re.compile(r"(/[A-Za-z0-9._:-]+)+")


class MalformedMessageError(StreamBroken):
    """The other peer sent something that is not a message of the stream's protocol."""


def decode_message[M: Message](data: bytes, kind: type[M]) -> M:
    """Decode a message without its length; MalformedMessageError if it is none."""
    try:
        return kind.FromString(data)
    except (DecodeError, UnicodeDecodeError) as error:
        raise MalformedMessageError(f"a malformed {kind.__name__} was received") from error


async def read_length(read: Callable[[int], Awaitable[bytes | bytearray]], most: int) -> int | None:
    """Read a varint; None if it exceeds ``most``, or has more bytes than ``most`` needs."""
    size = 0
    for shift in range(0, most.bit_length(), 7):
        byte = (await read(1))[0]
        size |= (byte & 0x7F) << shift
        if byte < 0x80:
            return size if size <= most else None
    return None


async def read_message[M: Message](stream: Stream, kind: type[M], max_size: int = MAX_MESSAGE) -> M:
    """Read one message, and no byte beyond it.

    Raises:
        StreamBroken: it is malformed, too long or too late, or the stream ended.
    """
    size = await read_length(lambda count: stream.read_exactly(count, MESSAGE_TIMEOUT), max_size)
    if size is None:
        raise MalformedMessageError(f"a {kind.__name__} of more than {max_size} bytes was received")
    return decode_message(bytes(await stream.read_exactly(size, MESSAGE_TIMEOUT)), kind)


async def write_message(stream: Stream, message: Message) -> None:
    """Send one message; StreamBroken if that fails."""
    await stream.write(encode_varint_prefixed(message.SerializeToString()), MESSAGE_TIMEOUT)


@asynccontextmanager
async def resetting(stream: Stream) -> AsyncIterator[Stream]:
    """Use a stream in a block, and reset it afterwards."""
    try:
        yield stream
    finally:
        await stream.reset()


def encode_addresses(addresses: Iterable[str]) -> list[bytes]:
    """Convert multiaddrs to their binary form."""
    return [Multiaddr(address).to_bytes() for address in addresses]


def decode_address(raw: bytes) -> str:
    """Convert a binary multiaddr from another peer to text; empty if it is malformed."""
    try:
        text = str(Multiaddr(raw)) if len(raw) <= MAX_ADDR else ""
    except Exception:  # noqa: BLE001 - multiaddr and its codecs raise many types
        return ""
    return text if len(text) <= MAX_ADDR and _PLAIN_ADDRESS.fullmatch(text) else ""


def decode_addresses(raw: Iterable[bytes]) -> list[str]:
    """Convert the first MAX_ADDRS of these binary multiaddrs, without the malformed ones."""
    return [text for text in map(decode_address, islice(raw, MAX_ADDRS)) if text]
