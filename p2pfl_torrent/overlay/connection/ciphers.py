"""Chooses the cipher of a Noise session.

libp2p's Noise uses ChaCha20-Poly1305, which is fast on every processor. Processors with AES
instructions compute AES-GCM in less than half the time, and encryption takes a fifth of an
exchange's CPU time. Hosts on such processors therefore offer the same handshake with AES-GCM first,
under a protocol id of its own. Peers that do not know this id use the standard ``/noise``.
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from functools import cache
from typing import TYPE_CHECKING

from cryptography.hazmat.primitives.ciphers.aead import AESGCM, ChaCha20Poly1305
from libp2p.crypto.x25519 import create_new_key_pair
from libp2p.custom_types import TProtocol
from libp2p.security.noise.transport import PROTOCOL_ID as CHACHA_ID

from p2pfl_torrent.overlay.connection.encryptor import SharedBuffers
from p2pfl_torrent.overlay.connection.noise import NoiseTransport

if TYPE_CHECKING:
    from libp2p.crypto.keys import KeyPair

AES_ID = TProtocol("/p2pfl-torrent/noise-aesgcm/1.0.0")
AES_PROTOCOL_NAME = b"Noise_XX_25519_AESGCM_SHA256"

MIN_AES_SPEED_RATIO = 0.7
"""AES-GCM is offered if it is at least this many times as fast as ChaCha20-Poly1305. In software it
is a third as fast or less. With AES instructions it is 1.5 to 3 times as fast, but measured only
1.0 times as fast while other programs use the processor."""

TRIALS = 6
TRIAL_SIZE = 64 << 10  # bytes, as most messages; with fewer, the overhead of a call would dominate


def noise_transports(keys: KeyPair) -> Mapping[TProtocol, NoiseTransport]:
    """Return the Noise variants that a host offers, the preferred one first."""
    static, buffers = create_new_key_pair().private_key, SharedBuffers()
    standard = {CHACHA_ID: NoiseTransport(keys, static, buffers)}
    if not aes_is_fast():
        return standard
    return {AES_ID: NoiseTransport(keys, static, buffers, AES_PROTOCOL_NAME), **standard}


@cache
def aes_is_fast() -> bool:
    """Whether AES-GCM is fast on this machine. Only the first call measures it, in some ms."""
    data = bytes(TRIAL_SIZE)
    aes, chacha = AESGCM(bytes(32)), ChaCha20Poly1305(bytes(32))
    # Measure both in turn, so that other programs slow down both alike, and take the best time of
    # each, which was disturbed least.
    times = [(_seconds(aes, data), _seconds(chacha, data)) for _ in range(TRIALS)]
    return min(both[0] for both in times) * MIN_AES_SPEED_RATIO <= min(both[1] for both in times)


def _seconds(cipher: AESGCM | ChaCha20Poly1305, data: bytes) -> float:
    start = time.perf_counter()
    cipher.encrypt(bytes(12), data, None)
    return time.perf_counter() - start
