"""Derives keys, seeds and masks from secrets, with HKDF-SHA256, X25519 and AES-256-CTR."""

import numpy as np
import numpy.typing as npt
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from p2pfl_torrent.core.secure_sums.secret_sharing import SECRET_BYTES

DOMAIN = b"p2pfl-torrent secure sums v1\x00"
WORD = np.dtype("<u4")
TILE_WORDS = 1 << 15  # a tile of the mask and one of the words stay in the processor's cache
_ZEROS = memoryview(bytes(WORD.itemsize * TILE_WORDS))

Words = npt.NDArray[np.uint32]
"""Integers modulo 2**32."""


def _derive(secret: bytes, info: bytes) -> bytes:
    return HKDF(SHA256(), length=32, salt=None, info=DOMAIN + info).derive(secret)


def secret_bytes(secret: int) -> bytes:
    """Encode a secret or a share."""
    return secret.to_bytes(SECRET_BYTES, "big")


def private_key(key_secret: int) -> X25519PrivateKey:
    """Return the key with which a member agrees on the seeds of its pair masks."""
    return X25519PrivateKey.from_private_bytes(_derive(secret_bytes(key_secret), b"mask key"))


def public_key(key_secret: int) -> bytes:
    """Return the public half of ``private_key``."""
    return private_key(key_secret).public_key().public_bytes_raw()


def self_seed(self_secret: int) -> bytes:
    """Return the seed of a member's self mask."""
    return _derive(secret_bytes(self_secret), b"self mask")


def commitment(self_secret: int) -> bytes:
    """Return the public value by which a lead recognises the secret of a self mask."""
    return _derive(secret_bytes(self_secret), b"self mask's commitment")


def pair_seed(own: X25519PrivateKey, other: bytes, context: bytes, pair: tuple[int, int]) -> bytes:
    """Return the seed of the mask that two members share. Both get the same one.

    Raises:
        ValueError: ``other`` is a public key of small order.
    """
    shared = own.exchange(X25519PublicKey.from_public_bytes(other))
    members = b"".join(member.to_bytes(8, "big") for member in sorted(pair))
    return _derive(shared, b"pair mask" + context + members)


def apply_mask(words: Words, seed: bytes, *, add: bool) -> None:
    """Add the key stream of a seed to ``words``, or subtract it, in place.

    The counter starts at zero, so a seed must mask one message only.
    """
    stream = Cipher(algorithms.AES(seed), modes.CTR(bytes(16))).encryptor()
    operation = np.add if add else np.subtract
    buffer = bytearray(min(words.nbytes, len(_ZEROS)) + 16)  # the cipher asks for a spare block
    for begin in range(0, len(words), TILE_WORDS):
        tile = words[begin : begin + TILE_WORDS]
        stream.update_into(_ZEROS[: tile.nbytes], buffer)
        operation(tile, np.frombuffer(buffer, WORD, len(tile)), out=tile)
