"""The chunk exchange protocol on a libp2p stream: only framing, no decisions (docs/specs)."""

from collections.abc import Sequence

from p2pfl_torrent.core.errors import RemoteProtocolError
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.transfer.messages import (
    FRAME_HEADER,
    PROTOCOL_ID,
    Message,
    decode_body,
    encode_message,
    parse_frame_header,
)
from p2pfl_torrent.core.transfer.update_aliases import UpdateAliases
from p2pfl_torrent.drivers.interfaces import FrameStream

MAX_JOINED_BYTES = 16 << 10  # of small messages in one write; copying more costs more than a frame

__all__ = ["PROTOCOL_ID", "ChunkChannel"]


class ChunkChannel:
    """Sends and receives chunk exchange messages on one stream.

    Args:
        max_control: maximum bytes of a message other than a piece; it depends on the chunk layout.
    """

    def __init__(self, stream: FrameStream, max_control: int) -> None:
        self._stream = stream
        self._max_control = max_control
        self._sent_aliases, self._received_aliases = UpdateAliases(), UpdateAliases()

    @property
    def remote(self) -> PeerId:
        """The authenticated peer at the other end."""
        return self._stream.remote

    @property
    def partial_bytes(self) -> int:
        """Number of bytes received of the message that is still incomplete."""
        return self._stream.partial_bytes

    async def send(self, message: Message) -> int:
        """Send one message and return its size in bytes. The payload of a piece is not copied."""
        head, payload = encode_message(message, self._sent_aliases)
        await self._stream.write_frame(head, payload)
        return len(head) + len(payload)

    async def send_batch(self, messages: Sequence[Message], max_joined: int = 0) -> list[int]:
        """Send several messages and return their sizes.

        Small messages share a write, and with it one frame of the muxer and of Noise.

        Args:
            max_joined: bytes that may do so, if more than usual.
        """
        max_joined = max(max_joined, MAX_JOINED_BYTES)
        sizes: list[int] = []
        joined = bytearray()
        for message in messages:
            head, payload = encode_message(message, self._sent_aliases)
            sizes.append(len(head) + len(payload))
            if joined and len(joined) + sizes[-1] > max_joined:
                await self._stream.write(bytes(joined))
                joined.clear()
            if sizes[-1] > max_joined:
                await self._stream.write_frame(head, payload)
            else:
                joined += head
                joined += payload
        if joined:
            await self._stream.write(bytes(joined))
        return sizes

    async def receive(self) -> tuple[Message, int]:
        """Wait for the next message, and return it with its size in bytes."""
        try:
            head, body = await self._stream.read_frame(FRAME_HEADER.size, self._body_bytes)
            kind, size = parse_frame_header(head, self._max_control)
            return decode_body(kind, body, self._received_aliases), FRAME_HEADER.size + size
        except RemoteProtocolError as error:
            raise error.with_peer(self.remote) from error

    def _body_bytes(self, head: bytearray) -> int:
        return parse_frame_header(head, self._max_control)[1]

    async def aclose(self) -> None:
        """Reset the stream. Never raises."""
        await self._stream.reset()
