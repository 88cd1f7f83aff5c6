"""Adapts the overlay's host and streams to the interfaces in `drivers.interfaces`."""

from collections.abc import Callable, Sequence

from p2pfl_torrent.core.peers import PeerId, is_hidden
from p2pfl_torrent.drivers.interfaces import EdgeClosedError, MessageStream
from p2pfl_torrent.overlay.connection.dialing import DialError
from p2pfl_torrent.overlay.host import Host
from p2pfl_torrent.overlay.stream import Stream, StreamBroken
from p2pfl_torrent.protocols.chunk_protocol import PROTOCOL_ID, ChunkChannel

CONNECT_TIMEOUT = 30.0  # seconds for TCP, Noise and Yamux together, also on an overloaded machine
STREAM_TIMEOUT = 30.0  # seconds to negotiate one protocol on an open connection


class StreamAdapter:
    """An overlay stream as a `FrameStream`: every failure is an EdgeClosedError."""

    def __init__(self, stream: Stream) -> None:
        self._stream = stream

    @property
    def remote(self) -> PeerId:
        """The authenticated peer at the other end."""
        return PeerId(self._stream.remote)

    @property
    def relay(self) -> str:
        """The relay that carries the stream; empty if it is direct."""
        return self._stream.path.relay

    async def read_exactly(self, count: int, timeout: float | None = None) -> bytearray:
        """Read ``count`` bytes; EdgeClosedError if the stream ends or ``timeout`` passes first."""
        try:
            return await self._stream.read_exactly(count, timeout)
        except StreamBroken as error:
            raise EdgeClosedError(str(error)) from error

    async def write(
        self, data: bytes | bytearray | memoryview, timeout: float | None = None
    ) -> None:
        """Send all of ``data``."""
        try:
            await self._stream.write(data, timeout)
        except StreamBroken as error:
            raise EdgeClosedError(str(error)) from error

    @property
    def partial_bytes(self) -> int:
        """Number of bytes received so far of the next, still incomplete frame."""
        return self._stream.partial_bytes

    async def read_frame(
        self, head_bytes: int, body_bytes: Callable[[bytearray], int]
    ) -> tuple[bytearray, memoryview]:
        """Read the next frame as head and body. After the first call, only frames can be read."""
        try:
            return await self._stream.read_frame(head_bytes, body_bytes)
        except StreamBroken as error:
            raise EdgeClosedError(str(error)) from error

    async def write_frame(
        self, head: bytes, body: bytes | bytearray | memoryview, timeout: float | None = None
    ) -> None:
        """Send head and body as one message, without copying them into one buffer."""
        try:
            await self._stream.write_frame(head, body, timeout)
        except StreamBroken as error:
            raise EdgeClosedError(str(error)) from error

    async def close(self) -> None:
        """Close the writing side."""
        try:
            await self._stream.close()
        except StreamBroken as error:
            raise EdgeClosedError(str(error)) from error

    async def reset(self) -> None:
        """Abort both directions. Never raises."""
        await self._stream.reset()


async def open_stream(
    host: Host, peer: PeerId, addrs: Sequence[str], protocol: str
) -> StreamAdapter:
    """Open a stream to a peer, connecting first if needed; EdgeClosedError if that fails."""
    try:
        if peer not in host.connected_peers():
            await host.connect(peer, addrs, CONNECT_TIMEOUT)
        return StreamAdapter(await host.open_stream(peer, protocol, STREAM_TIMEOUT))
    except (DialError, StreamBroken) as error:
        raise EdgeClosedError(str(error)) from error


class HostDialer:
    """Opens chunk streams through the host. ``max_control`` limits the size of control frames.

    Attributes:
        relays: for each neighbour whose last stream went through a relay, that relay.
        failures: for each hidden neighbour whose last stream could not be opened, the reason.
    """

    def __init__(self, host: Host, max_control: int) -> None:
        self._host = host
        self._max_control = max_control
        self.relays: dict[PeerId, str] = {}
        self.failures: dict[PeerId, str] = {}

    async def open_message_stream(self, peer: PeerId, addrs: Sequence[str]) -> MessageStream:
        """Open the chunk stream to a neighbour."""
        self.relays.pop(peer, None)
        try:
            stream = await open_stream(self._host, peer, addrs, PROTOCOL_ID)
        except EdgeClosedError as error:
            if is_hidden(addrs):
                self.failures[peer] = str(error)
            raise
        self.failures.pop(peer, None)
        if stream.relay:
            self.relays[peer] = stream.relay
        return ChunkChannel(stream, self._max_control)
