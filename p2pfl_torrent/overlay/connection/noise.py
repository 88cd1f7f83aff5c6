"""An encrypted connection: py-libp2p's Noise handshake and wire format, with a faster data path.

py-libp2p copies every 64 KiB about six times and awaits three times for it. Here received bytes are
decrypted directly to their destination, and sent bytes are encrypted directly into the buffer that
the socket reads.
"""

from __future__ import annotations

import time
from collections.abc import Awaitable, Iterable
from typing import TYPE_CHECKING, Any, Protocol, cast

import trio
from cryptography.exceptions import InvalidTag
from libp2p.crypto.pb import crypto_pb2
from libp2p.exceptions import BaseLibp2pError
from libp2p.network.connection.raw_connection import RawConnection
from libp2p.security.base_session import BaseSession
from libp2p.security.exceptions import HandshakeFailure
from libp2p.security.noise.patterns import IPattern, PatternXX
from libp2p.security.noise.pb import noise_pb2
from libp2p.security.noise.transport import Transport as StockNoiseTransport
from noise.connection import Keypair, NoiseConnection

from p2pfl_torrent.overlay.connection.encryptor import (
    LENGTH_BYTES,
    MAX_NONCE,
    TAG_BYTES,
    Encryptor,
    PendingSend,
    ProtocolError,
    SessionBroken,
    SharedBuffers,
    split_messages,
)
from p2pfl_torrent.overlay.connection.paced_uplink import UPLINK
from p2pfl_torrent.overlay.connection.tcp_transport import ExactTcpStream
from p2pfl_torrent.overlay.limits import MIN_PROGRESS, STALL_TIMEOUT
from p2pfl_torrent.system import sockets

if TYPE_CHECKING:
    from libp2p.abc import IRawConnection, ISecureConn
    from libp2p.connection_types import ConnectionType
    from libp2p.crypto.keys import KeyPair, PrivateKey
    from libp2p.peer.id import ID
    from libp2p.security.secure_session import SecureSession
    from multiaddr import Multiaddr
    from noise.backends.default.ciphers import CryptographyCipher

TIME_SLICE = 0.002
"""Seconds for which one connection is read before other tasks run. It is a time and not a number of
bytes, because data in 12-byte frames takes a hundred times the CPU of data in large ones."""

SHORT_READ = 4 << 10
"""Bytes. After so few, the socket is nearly always empty, and another read would be wasted."""


class Sink(Protocol):
    """Receives the decrypted data. The methods work as in :class:`asyncio.BufferedProtocol`."""

    def get_buffer(self) -> memoryview:
        """The memory for the next bytes, if it is known already.

        A message that fits in whole is decrypted into it and verified afterwards, so only bytes
        reported by ``buffer_updated`` are valid.
        """
        ...

    def buffer_updated(self, count: int) -> None:
        """``count`` bytes of one or more messages were written to the start of the buffer."""
        ...

    def data_received(self, data: memoryview) -> None:
        """Take the next bytes, none for an empty message. ``data`` is valid during this call."""
        ...


class NoiseSession(BaseSession):
    """An authenticated, encrypted connection, taken over from py-libp2p after its handshake.

    One task may receive and one may send. An error closes the connection, and so does cancelling a
    send. Every later call then raises ``SessionBroken``. Receiving can be cancelled and continued.
    """

    def __init__(
        self, libp2p_session: SecureSession, raw: RawConnection, buffers: SharedBuffers
    ) -> None:
        super().__init__(
            local_peer=libp2p_session.local_peer,
            local_private_key=libp2p_session.local_private_key,
            remote_peer=libp2p_session.remote_peer,
            remote_permanent_pubkey=libp2p_session.remote_permanent_pubkey,
            is_initiator=libp2p_session.is_initiator,
        )
        protocol = cast(Any, libp2p_session.conn).noise_state.noise_protocol
        sending, receiving = protocol.cipher_state_encrypt, protocol.cipher_state_decrypt
        self._encryptor = Encryptor(sending.cipher, sending.n)
        self._decryptor: CryptographyCipher = receiving.cipher
        self._receive_nonce: int = receiving.n
        self._raw = raw
        self._tcp = cast(ExactTcpStream, raw.stream)
        self._socket = self._tcp.stream.socket
        self.path = self._tcp.path
        self._buffers = buffers
        self._undecrypted = self._tcp.take_buffered()  # received but not decrypted yet
        self._received_end = 0  # number of bytes in the receive buffer
        self._slice_end = 0.0  # when other tasks have to run
        self._held_until = 0.0  # when a paced uplink has carried what is being sent
        self._wake_at_bytes = 1  # the socket's SO_RCVLOWAT
        self._plaintext = bytearray()  # plaintext for read()
        self._broken: str | None = None  # why the connection can no longer be used
        self._reading_failed: str | None = None  # why nothing more can be received

    def _check_usable(self) -> None:
        if self._broken is not None:
            raise SessionBroken(self._broken)

    def _check_readable(self) -> None:
        self._check_usable()
        if self._reading_failed is not None:
            raise SessionBroken(self._reading_failed)

    def _break(self, reason: str) -> None:
        """Close the connection: the two sides may no longer agree on the next message's number."""
        self._broken = self._broken or reason
        self.close_now()

    # Receiving

    async def receive_all(self, sink: Sink) -> None:
        """Hand all received data to ``sink`` until the other side closes the connection.

        Raises:
            SessionBroken: the connection ended within a message, or a message is not authentic.
        """
        self._check_readable()
        if self._plaintext:
            unread, self._plaintext = self._plaintext, bytearray()
            sink.data_received(memoryview(unread))
        self._slice_end = time.monotonic() + TIME_SLICE
        while count := await self._fill():
            self._decrypt(sink)
            if count <= SHORT_READ and not self._undecrypted:
                await self._wait_readable()
            elif time.monotonic() >= self._slice_end:
                await trio.lowlevel.checkpoint()
                self._check_readable()  # another task may have closed the session meanwhile
                self._slice_end = time.monotonic() + TIME_SLICE

    async def _fill(self) -> int:
        """Fill the receive buffer and return the number of its bytes, 0 at the connection's end.

        They must be processed before the next await, because all connections share the buffer.
        """
        rest = len(self._undecrypted)
        if rest >= LENGTH_BYTES and rest >= LENGTH_BYTES + int.from_bytes(
            self._undecrypted[:LENGTH_BYTES], "big"
        ):
            return self._restore()  # read during the handshake, or left over from last time
        while True:
            room = self._buffers.receive[rest:]
            try:
                count = sockets.receive_into(self._socket.fileno(), room)
            except BlockingIOError:
                await self._wait_readable()
                continue
            except OSError as error:
                raise SessionBroken(f"the connection broke ({error.strerror})") from error
            if count:
                self._tcp.byte_count.down += count
                self._received_end = self._restore() + count
                return self._received_end
            if rest:
                raise SessionBroken("the connection ended within a message")
            return 0

    def poll_partial_message(self) -> int:
        """Return how many bytes of an incomplete message were read, and read on at the next byte.

        On a slow link, a message can take longer than a peer may be silent. The kernel would keep
        its beginning until all of it is here, so the next call would show no progress.
        """
        self._wake_at(1)
        return len(self._undecrypted)

    def _wake_when_message_is_here(self) -> None:
        """Let the kernel collect the rest of a message: a slow link delivers it in many packets."""
        have, missing = self._undecrypted, 1
        if len(have) >= LENGTH_BYTES:
            missing = LENGTH_BYTES + int.from_bytes(have[:LENGTH_BYTES], "big") - len(have)
        self._wake_at(missing)

    def _wake_at(self, count: int) -> None:
        if count != self._wake_at_bytes:
            self._wake_at_bytes = count
            sockets.wake_at_bytes(self._socket, count)

    async def _wait_readable(self) -> None:
        self._wake_when_message_is_here()
        try:
            await trio.lowlevel.wait_readable(self._socket.fileno())
        except (trio.ClosedResourceError, OSError, ValueError) as error:
            raise SessionBroken("the connection was closed") from error
        self._slice_end = time.monotonic() + TIME_SLICE

    def _restore(self) -> int:
        rest = len(self._undecrypted)
        self._buffers.receive[:rest] = self._undecrypted
        self._undecrypted.clear()
        self._received_end = rest
        return rest

    def _decrypt(self, sink: Sink) -> None:
        """Decrypt the complete messages in the receive buffer, and keep the rest for later.

        An error, also one of the sink, closes the session, because some messages were already
        handed out. After a ProtocolError it can still send, to tell the other side the reason.
        """
        try:
            self._decrypt_messages(sink)
        except InvalidTag as error:
            self._break("a message is not authentic")
            raise SessionBroken("a message is not authentic") from error
        except ProtocolError as error:
            self._reading_failed = str(error)
            raise
        except BaseException as error:
            self._break(str(error) or type(error).__name__)
            raise

    def _decrypt_messages(self, sink: Sink) -> None:
        ciphertext, plain, end = self._buffers.receive, self._buffers.plaintext, self._received_end
        decrypt_into = self._decryptor.cipher.decrypt_into
        nonce = self._decryptor.format_nonce
        number, start = self._receive_nonce, 0
        # Bytes decrypted into ``room`` are reported together, at the end.
        room, used = sink.get_buffer(), 0
        while end - start >= LENGTH_BYTES:
            size = (ciphertext[start] << 8) | ciphertext[start + 1]
            body = start + LENGTH_BYTES
            count = size - TAG_BYTES
            if count < 0:
                raise SessionBroken("a message is shorter than its authentication tag")
            if end - body < size:
                break
            if number >= MAX_NONCE:
                raise SessionBroken("the other side has used all message numbers")
            start = body + size
            if 0 < count <= len(room) - used:
                decrypt_into(nonce(number), ciphertext[body:start], None, room[used : used + count])
                used += count
            else:
                if used:
                    sink.buffer_updated(used)
                decrypt_into(nonce(number), ciphertext[body:start], None, plain[:count])
                sink.data_received(plain[:count])
                room, used = sink.get_buffer(), 0
                if time.monotonic() >= self._slice_end:
                    number += 1
                    break
            number += 1
        if used:
            sink.buffer_updated(used)
        self._receive_nonce = number
        self._undecrypted += ciphertext[start:end]

    async def read(self, n: int | None = None) -> bytes:
        """Read before the multiplexer runs: ``n`` bytes, or fewer at the end of the connection.

        Without ``n`` it returns what is there, and waits for the first byte.

        Raises:
            SessionBroken: the connection ended before the first byte, or broke.
        """
        self._check_readable()
        want = 1 if n is None else n
        collector = _Collector(self._plaintext)
        while len(self._plaintext) < want:
            # Let other tasks run, also during a flood of empty messages.
            await trio.lowlevel.checkpoint()
            if not await self._fill():
                break
            self._decrypt(collector)
        if want and not self._plaintext:
            raise SessionBroken("the connection ended")
        taken = bytes(self._plaintext[:n])
        del self._plaintext[: len(taken)]
        return taken

    # Sending

    async def write(self, data: bytes) -> None:
        await self.send_rest(self.start_sending(split_messages(data), len(data)))

    def start_sending(self, messages: Iterable[memoryview], size: int) -> PendingSend:
        """Start to send messages of at most MAX_PLAINTEXT bytes each, ``size`` bytes in all."""
        self._check_usable()
        if UPLINK is not None:
            self._held_until = UPLINK.reserve(size, trio.current_time())
        return PendingSend(messages, size, self._encryptor, self._socket, self._buffers)

    def send_available(self, sending: PendingSend) -> bool:
        """Send what the kernel accepts without waiting. Returns whether that was everything.

        Raises:
            SessionBroken: the connection broke.
        """
        if self._held_until and trio.current_time() < self._held_until:
            return False
        accepted_before = sending.bytes_accepted
        try:
            all_taken = sending.send_available()
        except BaseException as error:  # see send_rest()
            sending.release_buffer()
            self._break(str(error) or type(error).__name__)
            raise
        finally:
            self._tcp.byte_count.up += sending.bytes_accepted - accepted_before
        if all_taken:
            sending.release_buffer()
        return all_taken

    async def send_rest(self, sending: PendingSend) -> None:
        """Wait until the kernel has accepted all messages.

        Raises:
            SessionBroken: the connection broke, or the other side does not read.
        """
        mark, since = sending.bytes_accepted, trio.current_time()
        try:
            if self._held_until:
                await trio.sleep_until(self._held_until)
            while not self.send_available(sending):
                if sending.bytes_accepted - mark >= MIN_PROGRESS:
                    mark, since = sending.bytes_accepted, trio.current_time()
                with trio.move_on_at(since + STALL_TIMEOUT) as stall:
                    await self._wait_writable()
                if stall.cancelled_caught:
                    raise SessionBroken(f"the other side read too little for {STALL_TIMEOUT:g} s")
        except BaseException as error:
            # Part of a message may have been sent, and its number cannot be used again.
            sending.release_buffer()
            self._break(str(error) or type(error).__name__)
            raise

    async def _wait_writable(self) -> None:
        try:
            await trio.lowlevel.wait_writable(self._socket.fileno())
        except (trio.ClosedResourceError, OSError, ValueError) as error:
            raise SessionBroken("the connection was closed") from error

    def limit_unsent(self, size: int) -> None:
        """Limit the data that waits in the kernel, because it delays what is sent later."""
        sockets.limit_unsent(self._socket, size)

    # Methods that py-libp2p calls

    def close_now(self) -> None:
        """Close the socket without waiting or telling the other side."""
        self._broken = self._broken or "the connection was closed"
        self._tcp.close_now()

    async def close(self) -> None:
        self.close_now()
        await trio.lowlevel.checkpoint()

    def get_remote_address(self) -> tuple[str, int] | None:
        return self._raw.get_remote_address()

    def get_transport_addresses(self) -> list[Multiaddr]:
        return self._raw.get_transport_addresses()

    def get_connection_type(self) -> ConnectionType:
        return self._raw.get_connection_type()


class NoiseTransport(StockNoiseTransport):
    """Does py-libp2p's handshake, and then uses :class:`NoiseSession`.

    Args:
        static_key: the X25519 key of the handshake, which the host's own key signs.
        buffers: the memory that all connections of the host share.
        noise_name: the handshake's name in Noise's notation, if it is not libp2p's standard one.
    """

    def __init__(
        self,
        keys: KeyPair,
        static_key: PrivateKey,
        buffers: SharedBuffers,
        noise_name: bytes | None = None,
    ) -> None:
        super().__init__(keys, noise_privkey=static_key)
        self._buffers = buffers
        self._noise_name = noise_name

    def get_pattern(self) -> IPattern:
        pattern = _Pattern(self.local_peer, self.libp2p_privkey, self.noise_privkey)
        if self._noise_name is not None:
            pattern.protocol_name = self._noise_name
        return pattern

    async def secure_inbound(self, conn: IRawConnection) -> ISecureConn:
        return await self._finish_handshake(super().secure_inbound(conn), conn)

    async def secure_outbound(self, conn: IRawConnection, peer_id: ID) -> ISecureConn:
        return await self._finish_handshake(super().secure_outbound(conn, peer_id), conn)

    async def _finish_handshake(
        self, handshake: Awaitable[ISecureConn], conn: IRawConnection
    ) -> ISecureConn:
        """Wait for py-libp2p's handshake, and take over its session.

        Raises:
            BaseLibp2pError: the handshake failed, whatever the other side has sent.
        """
        try:
            session = await handshake
        except BaseLibp2pError:
            raise
        except Exception as error:  # Noise, the ciphers and protobuf have no common error class
            reason = str(error) or type(error).__name__
            raise HandshakeFailure(f"an invalid handshake message ({reason})") from error
        return NoiseSession(
            cast("SecureSession", session), cast(RawConnection, conn), self._buffers
        )


class _Pattern(PatternXX):
    """libp2p's handshake, with :class:`_Ed25519Handshake` as its state."""

    def create_noise_state(self, prologue: bytes | None = None) -> NoiseConnection:
        state = _Ed25519Handshake.from_name(self.protocol_name)
        state.set_keypair_from_private_bytes(Keypair.STATIC, self.noise_static_key.to_bytes())
        state.set_prologue(prologue or b"")
        return state


class _Ed25519Handshake(NoiseConnection):  # type: ignore[misc]  # noiseprotocol has no types
    """Refuses other kinds of identity keys before py-libp2p parses them.

    py-libp2p checks the size of an RSA key only after it has tested the primes in it. A stranger's
    key of 3 kB would block the event loop for seconds.
    """

    def read_message(self, data: bytes) -> bytearray:
        payload: bytearray = super().read_message(data)
        if key := noise_pb2.NoiseHandshakePayload.FromString(bytes(payload)).identity_key:
            if crypto_pb2.PublicKey.FromString(key).key_type != crypto_pb2.Ed25519:
                raise HandshakeFailure("what answers there has no Ed25519 key")
        return payload


class _Collector:
    """Appends the received data to a buffer."""

    def __init__(self, into: bytearray) -> None:
        self._into = into

    def get_buffer(self) -> memoryview:
        return _NOTHING

    def buffer_updated(self, count: int) -> None:
        raise AssertionError("it has no room")

    def data_received(self, data: memoryview) -> None:
        self._into += data


_NOTHING = memoryview(b"")
