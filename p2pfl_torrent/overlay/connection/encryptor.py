"""Encrypts the messages of a Noise session directly into the buffer that the socket reads."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING

from libp2p.io.exceptions import ConnectionClosedError

from p2pfl_torrent.system import sockets

if TYPE_CHECKING:
    from noise.backends.default.ciphers import CryptographyCipher
    from trio.socket import SocketType

TAG_BYTES = 16
LENGTH_BYTES = 2  # bytes for a message's length, before the message
MAX_MESSAGE = 0xFFFF
MAX_PLAINTEXT = MAX_MESSAGE - TAG_BYTES
MAX_NONCE = 2**64 - 1  # Noise reserves the last number

RECEIVE_BUFFER = 512 << 10
"""Bytes read from a socket at a time: eight messages, so that fewer system calls are needed."""

SMALL_BUFFER = LENGTH_BYTES + MAX_MESSAGE  # bytes for one message
SEND_BUFFER = 8 * SMALL_BUFFER
"""Bytes encrypted before they are written to the socket."""

MAX_SEND_BUFFERS = 16
"""Connections that may hold a SEND_BUFFER at a time. If a peer does not read, its connection holds
the buffer for STALL_TIMEOUT. The others of 512 connections get a SMALL_BUFFER each, which makes 40
MiB in all instead of 256."""

SPARE_BUFFERS = 4  # of each size, kept for later


class SessionBroken(ConnectionClosedError):
    """The connection can no longer be used. The text says why."""

    def __init__(self, reason: str) -> None:
        super().__init__(reason, transport="tcp")


class ProtocolError(SessionBroken):
    """The other side violated the multiplexer's protocol."""


class SharedBuffers:
    """Memory shared by all sessions of a host, so that an idle connection holds none.

    Attributes:
        receive: for received bytes. A session may use it only until its next await.
        plaintext: for the plaintext of one message, likewise.
    """

    def __init__(self) -> None:
        self.receive = memoryview(bytearray(RECEIVE_BUFFER))
        self.plaintext = memoryview(bytearray(MAX_PLAINTEXT))
        self._spare: dict[int, list[memoryview]] = {SMALL_BUFFER: [], SEND_BUFFER: []}
        self._num_send_buffers = 0

    def acquire(self, size: int) -> memoryview:
        """Return a buffer for sending ``size`` bytes, perhaps in parts. ``release`` it later."""
        length = SMALL_BUFFER
        if size > MAX_PLAINTEXT // 2 and self._num_send_buffers < MAX_SEND_BUFFERS:
            length = SEND_BUFFER
            self._num_send_buffers += 1
        spare = self._spare[length]
        return spare.pop() if spare else memoryview(bytearray(length))

    def release(self, buffer: memoryview) -> None:
        """Take back a buffer from ``acquire``."""
        if len(buffer) == SEND_BUFFER:
            self._num_send_buffers -= 1
        spare = self._spare[len(buffer)]
        if len(spare) < SPARE_BUFFERS:
            spare.append(buffer)


class Encryptor:
    """Encrypts messages and numbers them.

    Attributes:
        next_nonce: the number of the next message.
    """

    def __init__(self, cipher: CryptographyCipher, next_nonce: int) -> None:
        self._encrypt_into = cipher.cipher.encrypt_into
        self._nonce = cipher.format_nonce
        self.next_nonce = next_nonce

    def encrypt(self, message: memoryview, out: memoryview) -> int:
        """Write the encrypted message to the start of ``out``. Returns its size on the wire.

        Raises:
            SessionBroken: no numbers are left.
        """
        if self.next_nonce >= MAX_NONCE:
            raise SessionBroken("this side has used all message numbers")
        size = len(message) + TAG_BYTES
        out[0], out[1] = size >> 8, size & 0xFF
        self._encrypt_into(
            self._nonce(self.next_nonce), message, None, out[LENGTH_BYTES : LENGTH_BYTES + size]
        )
        self.next_nonce += 1
        return LENGTH_BYTES + size


class PendingSend:
    """Messages that are being sent, as fast as the kernel accepts them.

    Attributes:
        bytes_accepted: bytes that the kernel has accepted.
    """

    __slots__ = (
        "_buffer",
        "_buffers",
        "_messages",
        "_encryptor",
        "_socket",
        "_sent_end",
        "_encrypted_end",
        "bytes_accepted",
    )

    def __init__(
        self,
        messages: Iterable[memoryview],
        size: int,
        encryptor: Encryptor,
        socket: SocketType,
        buffers: SharedBuffers,
    ) -> None:
        """Take a message from ``messages`` when it can encrypt it. ``size`` is their total."""
        self._messages = iter(messages)
        self._encryptor = encryptor
        self._socket = socket
        self._buffers = buffers
        self._buffer: memoryview | None = buffers.acquire(size)
        # The part of the buffer between them is encrypted but not sent.
        self._sent_end = self._encrypted_end = 0
        self.bytes_accepted = 0

    def send_available(self) -> bool:
        """Send what the kernel accepts without waiting. Returns whether that was everything.

        Raises:
            SessionBroken: the connection broke.
        """
        assert self._buffer is not None  # release_buffer() was not called yet
        while self._sent_end < self._encrypted_end or self._encrypt(self._buffer):
            try:
                count = sockets.send(
                    self._socket.fileno(), self._buffer[self._sent_end : self._encrypted_end]
                )
            except BlockingIOError:
                return False
            except OSError as error:
                raise SessionBroken(f"the connection broke ({error.strerror})") from error
            self._sent_end += count
            self.bytes_accepted += count
        return True

    def _encrypt(self, buffer: memoryview) -> bool:
        self._sent_end = self._encrypted_end = 0
        for message in self._messages:
            with message:
                self._encrypted_end += self._encryptor.encrypt(
                    message, buffer[self._encrypted_end :]
                )
            if len(buffer) - self._encrypted_end < SMALL_BUFFER:
                break
        return self._encrypted_end > 0

    def release_buffer(self) -> None:
        """Return the buffer to the ``SharedBuffers``; to be called when nothing more is sent."""
        if self._buffer is not None:
            self._buffers.release(self._buffer)
            self._buffer = None


def split_messages(data: bytes | bytearray | memoryview) -> Iterator[memoryview]:
    """Split ``data`` into parts that fit into one message each."""
    view = memoryview(data)
    for start in range(0, len(view), MAX_PLAINTEXT):
        yield view[start : start + MAX_PLAINTEXT]
