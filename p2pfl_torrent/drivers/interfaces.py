"""The interfaces that this package needs from other packages, as structural types."""

from collections.abc import Callable, Sequence
from typing import Protocol

from p2pfl_torrent.core.model.update_id import UpdateId
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.transfer.manifest import Manifest
from p2pfl_torrent.core.transfer.messages import Message


class EdgeClosedError(Exception):
    """The other side closed the stream, or could not be reached. The message says why."""


class NotAdmittedError(EdgeClosedError):
    """One side may not take part in the swarm. The message says why, and what to do."""


class ByteStream(Protocol):
    """A bidirectional libp2p stream. Every failure raises EdgeClosedError."""

    @property
    def remote(self) -> PeerId:
        """The authenticated peer at the other end."""
        ...

    async def read_exactly(self, count: int, timeout: float | None = None) -> bytearray:
        """Read ``count`` bytes.

        Raises:
            EdgeClosedError: the stream ended before, or ``timeout`` seconds have passed.
        """
        ...

    async def write(
        self, data: bytes | bytearray | memoryview, timeout: float | None = None
    ) -> None:
        """Pass all of ``data`` to the transport.

        Without ``timeout``, this waits as long as the other side still reads something.
        """
        ...

    async def close(self) -> None:
        """Close the sending direction."""
        ...

    async def reset(self) -> None:
        """Close both directions at once; never raises."""
        ...


class FrameStream(ByteStream, Protocol):
    """A stream of frames: each has a header of fixed size that contains the length of its body."""

    @property
    def partial_bytes(self) -> int:
        """Number of bytes that have arrived of the next frame."""
        ...

    async def read_frame(
        self, head_bytes: int, body_bytes: Callable[[bytearray], int]
    ) -> tuple[bytearray, memoryview]:
        """Read the next frame, as header and body. After the first call, only frames can be read.

        The body is valid until the next call, which reuses its memory.

        Args:
            body_bytes: returns the size of the body from a header. It may raise
                RemoteProtocolError.

        Raises:
            EdgeClosedError: the stream ended, or a body arrived too slowly. There is no time limit
                for a header.
            RemoteProtocolError: ``body_bytes`` refused the frame.
        """
        ...

    async def write_frame(
        self, head: bytes, body: bytes | bytearray | memoryview, timeout: float | None = None
    ) -> None:
        """Pass a header and a body to the transport as one message, without copying them."""
        ...


class MessageStream(Protocol):
    """A stream of chunk exchange messages to one peer."""

    @property
    def remote(self) -> PeerId:
        """The authenticated peer at the other end."""
        ...

    @property
    def partial_bytes(self) -> int:
        """Number of bytes that have arrived of the next message. A change is a sign of life."""
        ...

    async def send(self, message: Message) -> int:
        """Send a message; returns its size on the stream in bytes."""
        ...

    async def send_batch(self, messages: Sequence[Message], max_joined: int = 0) -> list[int]:
        """Send messages in this order, small ones in one write; returns their sizes in bytes."""
        ...

    async def receive(self) -> tuple[Message, int]:
        """Wait for the next message; returns it and its size on the stream in bytes.

        The data of a Piece is valid until the next call, which reuses its memory.

        Raises:
            EdgeClosedError: the stream ended.
            RemoteProtocolError: the peer sent something that is not a valid message.
        """
        ...

    async def aclose(self) -> None:
        """Close the stream at once; never raises."""
        ...


class MessageStreamOpener(Protocol):
    """Opens streams for the chunk exchange."""

    async def open_message_stream(self, peer: PeerId, addrs: Sequence[str]) -> MessageStream:
        """Open a stream to a peer, connecting first if necessary; raises EdgeClosedError."""
        ...


class UpdateStore(Protocol):
    """Stores manifests and chunks on the disk. All calls are short and synchronous.

    They raise DiskFullError if the disk is full. Blocks must then be written again. Everything else
    is remembered, and ``flush`` writes it when there is space.
    """

    def put_manifest(self, manifest: Manifest) -> None:
        """Store a manifest. Must be called before anything else is stored of the update."""
        ...

    def flush(self) -> None:
        """Write what was remembered and is not on the disk yet."""
        ...

    def write(
        self, update: UpdateId, chunk: int, offset: int, data: bytes | bytearray | memoryview
    ) -> None:
        """Write verified bytes at an offset within a chunk's file."""
        ...

    def read(self, update: UpdateId, chunk: int, offset: int, into: memoryview) -> None:
        """Fill ``into`` with bytes of a chunk's file, starting at ``offset``."""
        ...

    def complete_chunk(self, update: UpdateId, chunk: int, source: PeerId) -> None:
        """Record that all blocks of a chunk are here and verified."""
        ...
