"""Two hosts agree on a cipher that is fast on both machines."""

import os
import time
from typing import Any, cast

import pytest
import trio
from cryptography.hazmat.primitives.ciphers.aead import AESGCM, ChaCha20Poly1305

from p2pfl_torrent.overlay.connection import ciphers
from p2pfl_torrent.overlay.connection.encryptor import MAX_PLAINTEXT
from p2pfl_torrent.overlay.connection.noise import NoiseSession
from p2pfl_torrent.overlay.connection.yamux import YamuxConn
from tests.overlay.connection.test_noise import arrived, is_closed, pumped
from tests.overlay.hosts import ECHO, a_host, echo, until
from tests.overlay.links import Collected, seal, sessions, wire

PATIENCE = 10.0


@pytest.mark.parametrize(
    ("dialler_has_aes", "listener_has_aes", "cipher"),
    [
        (True, True, AESGCM),
        (True, False, ChaCha20Poly1305),
        (False, True, ChaCha20Poly1305),
        (False, False, ChaCha20Poly1305),
    ],
)
async def test_aes_is_used_if_it_is_fast_on_both_hosts(
    monkeypatch: pytest.MonkeyPatch,
    dialler_has_aes: bool,
    listener_has_aes: bool,
    cipher: type,
) -> None:
    monkeypatch.setattr(ciphers, "aes_is_fast", lambda: dialler_has_aes)
    async with a_host() as dialler:
        monkeypatch.setattr(ciphers, "aes_is_fast", lambda: listener_has_aes)
        async with a_host() as listener:
            listener.set_handler(ECHO, echo)
            await dialler.connect(listener.peer_id, listener.addrs(), PATIENCE)
            await until(lambda: listener.connected_peers() == {dialler.peer_id})
            for host in (dialler, listener):
                muxed = cast(YamuxConn, host.network.get_connections()[0].muxed_conn)
                assert type(muxed.secured_conn._decryptor.cipher) is cipher
            stream = await dialler.open_stream(listener.peer_id, ECHO, PATIENCE)
            data = os.urandom(300_000)
            await stream.write(len(data).to_bytes(4, "big") + data, PATIENCE)
            assert await stream.read_exactly(len(data), PATIENCE) == data


async def test_aes_session_delivers_messages_of_all_sizes_in_order() -> None:
    sizes = (1, 1000, MAX_PLAINTEXT, 3 * MAX_PLAINTEXT + 7)
    parts = [os.urandom(size) for size in sizes]
    async with sessions(ciphers.AES_PROTOCOL_NAME) as (near, far):
        for sender, receiver in ((near, far), (far, near)):
            sink = Collected(room=1 << 16)

            async def send(by: NoiseSession = sender) -> None:
                for part in parts:
                    await by.write(part)

            async with trio.open_nursery() as nursery:
                nursery.start_soon(send)
                await arrived(receiver, sink, sum(sizes))
            assert sink.data == b"".join(parts)


async def test_modified_message_ends_aes_session() -> None:
    async with sessions(ciphers.AES_PROTOCOL_NAME) as (near, far):
        sealed = bytearray(seal(near, b"pay 100 to Alice"))
        sealed[5] ^= 1
        await wire(near).send_all(bytes(sealed))
        assert await pumped(far, Collected()) == "a message is not authentic"
        assert await is_closed(far)


def test_faster_cipher_is_found_by_measuring(monkeypatch: pytest.MonkeyPatch) -> None:
    now = 0.0

    def cipher(seconds: float) -> Any:
        class Timed:
            def __init__(self, key: bytes) -> None:
                pass

            def encrypt(self, nonce: bytes, data: bytes, _: None) -> None:
                nonlocal now
                now += seconds

        return Timed

    monkeypatch.setattr(time, "perf_counter", lambda: now)
    monkeypatch.setattr(ciphers, "ChaCha20Poly1305", cipher(8e-6))
    for seconds, is_fast in ((4e-6, True), (9e-6, True), (1.6e-5, False), (2e-4, False)):
        monkeypatch.setattr(ciphers, "AESGCM", cipher(seconds))
        ciphers.aes_is_fast.cache_clear()
        assert ciphers.aes_is_fast() is is_fast
    ciphers.aes_is_fast.cache_clear()
