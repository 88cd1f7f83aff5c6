"""A peer's identity: an Ed25519 key pair, whose public key is contained in the PeerId.

The key file has the format of py-libp2p's ``save_identity``: the protobuf ``PrivateKey`` of the
libp2p peer-id specification, with the 32-byte seed as its data (36 bytes in all).
"""

import hashlib
import logging
import os
import secrets
from collections.abc import Iterable
from functools import cache, lru_cache
from pathlib import Path

import base58
from nacl.bindings import crypto_sign_seed_keypair
from nacl.exceptions import CryptoError
from nacl.signing import SigningKey, VerifyKey

from p2pfl_torrent.core.errors import ConfigError, P2PFLError
from p2pfl_torrent.system.files import (
    command_to_make_private,
    remove,
    rename_unless_taken,
    revoke_volume_group,
    sync_directory,
    write_private_file,
)

log = logging.getLogger(__name__)

SEED_BYTES = 32
VIRTUAL_KEYS = 1001  # for the peers of the largest virtual fleet, and its bootstrap node
_KEY_FILE_PREFIX = bytes.fromhex("08011220")  # PrivateKey{Type: Ed25519, Data: 32 bytes}
_PEER_ID_PREFIX = bytes.fromhex("002408011220")  # identity multihash of PublicKey{Ed25519}
_PEER_ID_BYTES = len(_PEER_ID_PREFIX) + 32
# An Ed25519 PeerId has 52; decoding base58 takes quadratic time, so check the length first.
_MAX_PEER_ID_CHARS = 64
STATE_FILES = ("chunks.sqlite", "genesis.json")  # files that a peer stores in its state directory
_KEY_CACHE_SIZE = 4096  # decoding a PeerId costs about as much as verifying a signature


class IdentityError(P2PFLError):
    """The key file cannot be used. The text says what to do."""


class Identity:
    """A signing key and its PeerId.

    Attributes:
        peer_id: the base58 text of the public key's identity multihash.
    """

    __slots__ = ("_key", "peer_id")

    def __init__(self, seed: bytes) -> None:
        if len(seed) != SEED_BYTES:
            raise IdentityError(f"an identity seed has {SEED_BYTES} bytes, not {len(seed)}")
        self._key = SigningKey(seed)
        self.peer_id = base58.b58encode(_PEER_ID_PREFIX + bytes(self._key.verify_key)).decode()

    def __repr__(self) -> str:
        return f"<Identity {self.peer_id}>"

    @property
    def seed(self) -> bytes:
        """The 32 secret bytes from which the key pair is computed."""
        return bytes(self._key)

    def sign(self, message: bytes) -> bytes:
        """Return the 64-byte Ed25519 signature of ``message``."""
        return self._key.sign(message).signature

    @classmethod
    def ephemeral(cls, seed: bytes | None = None) -> Identity:
        """Create an identity without storing it. The same ``seed`` gives the same identity."""
        return cls(secrets.token_bytes(SEED_BYTES) if seed is None else seed)

    @classmethod
    def load_or_create(cls, path: str | os.PathLike[str], new: Identity | None = None) -> Identity:
        """Load the identity from ``path``, or create the file, with ``new`` if that is given.

        Raises:
            IdentityError: the file is damaged, readable by other users, or cannot be created; or it
                is missing although its directory holds what a peer has stored.
        """
        file = Path(path)
        try:
            if not file.exists():
                _check_key_is_not_lost(file)
                _create(file, (new or cls.ephemeral()).seed)
            return cls(_read_seed(file))
        except OSError as error:
            reason = error.strerror or str(error)
            # A part of the path is a file.
            if isinstance(error, (FileExistsError, NotADirectoryError)):
                reason = f"{file.parent} is not a directory"
            advice = "give another state directory"
            if isinstance(error, PermissionError):
                advice = f"if another user has created it, `chown -R` its directory, or {advice}"
            raise IdentityError(
                f"The identity key {file} cannot be used ({reason}): {advice}."
            ) from error


def key_file(identity: Identity) -> bytes:
    """Return the content of a key file, for creating the identity of another peer."""
    return _KEY_FILE_PREFIX + identity.seed


def _check_key_is_not_lost(file: Path) -> None:
    """Raise an error if the key is missing but other files of a peer exist.

    What is stored there was signed with the missing key. A new key would claim the updates of
    another peer.
    """
    if any((file.parent / name).exists() for name in STATE_FILES):
        raise IdentityError(
            f"The state directory {file.parent} has lost its {file.name}: restore it from a "
            "backup, or give another state directory to start as a new peer."
        )


def _create(file: Path, seed: bytes) -> None:
    """Write the key to a temporary file and give it its final name.

    So the file is never incomplete, and if two processes do this at once, the first key is used.
    """
    file.parent.mkdir(0o700, parents=True, exist_ok=True)
    temporary = file.with_name(f".{file.name}.{secrets.token_hex(8)}")
    write_private_file(temporary, key_file(Identity(seed)))
    try:
        rename_unless_taken(temporary, file)
    finally:
        remove(temporary)
    sync_directory(file.parent)


def _read_seed(file: Path) -> bytes:
    with open(file, "rb") as source:
        content = source.read(len(_KEY_FILE_PREFIX) + SEED_BYTES + 1)
    if revoke_volume_group(file):
        log.warning("The group of its directory could read the key %s; it is private again.", file)
    if command := command_to_make_private(file):
        raise IdentityError(
            f"The identity key {file} can be read by other users: run '{command}', or, if "
            "someone may have copied it, start as a new peer with another state directory."
        )
    if len(content) != len(_KEY_FILE_PREFIX) + SEED_BYTES or not content.startswith(
        _KEY_FILE_PREFIX
    ):
        raise IdentityError(
            f"The identity key {file} is damaged: restore it from a backup, or start as a new peer "
            "with another state directory."
        )
    return content[len(_KEY_FILE_PREFIX) :]


def verify(peer_id: str, message: bytes, signature: bytes) -> bool:
    """As ``is_signed_by``, but False for keys of virtual fleets, with which anybody can sign."""
    return not is_refused(peer_id) and is_signed_by(peer_id, message, signature)


def is_signed_by(peer_id: str, message: bytes, signature: bytes) -> bool:
    """Whether ``signature`` is the signature of ``message`` by ``peer_id``. Never raises.

    Only Ed25519 PeerIds contain their public key, so the result is False for all others. It is also
    False if ``peer_id`` is not in its canonical text form.
    """
    key = _public_key(peer_id)
    if key is None:
        return False
    try:
        key.verify(message, signature)
    except CryptoError, ValueError, TypeError:  # a wrong signature, a wrong length, or not bytes
        return False
    return True


def is_peer_id(text: str) -> bool:
    """Whether ``text`` is the canonical base58 form of an Ed25519 PeerId."""
    return _public_key(text) is not None


def peer_id_from_bytes(raw: bytes) -> str | None:
    """Return the text of an Ed25519 PeerId, or None if ``raw`` is not one.

    The length is checked first because base58 takes quadratic time: encoding 250 kB from a stranger
    would block this process for a minute.
    """
    return _encode_peer_id(raw) if len(raw) == _PEER_ID_BYTES else None


@lru_cache(maxsize=_KEY_CACHE_SIZE)
def _encode_peer_id(raw: bytes) -> str | None:
    return base58.b58encode(raw).decode() if raw.startswith(_PEER_ID_PREFIX) else None


@lru_cache(maxsize=_KEY_CACHE_SIZE)
def _public_key(peer_id: str) -> VerifyKey | None:
    if len(peer_id) > _MAX_PEER_ID_CHARS:
        return None
    try:
        raw = base58.b58decode(peer_id)
    except ValueError:  # a character outside base58's alphabet
        return None
    if len(raw) != _PEER_ID_BYTES or not raw.startswith(_PEER_ID_PREFIX):
        return None
    if base58.b58encode(raw).decode() != peer_id:  # the decoder ignores trailing whitespace
        return None
    return VerifyKey(raw[len(_PEER_ID_PREFIX) :])


# --- the keys of virtual fleets ------------------------------------------------------------------


def virtual_seed(number: int) -> bytes:
    """Return the seed of a virtual peer's key. Number 0 is the bootstrap node."""
    return hashlib.sha256(f"p2pfl-torrent virtual node {number}".encode()).digest()


def is_virtual_key(peer_id: str) -> bool:
    """Whether a PeerId is one of virtual fleets, for which anybody can sign."""
    key = _public_key(peer_id)
    return key is not None and bytes(key) in _virtual_public_keys()


def is_refused(peer_id: str) -> bool:
    """Whether a PeerId is one of virtual fleets, and this process is not part of one."""
    return _refuses_virtual_keys and is_virtual_key(peer_id)


def refuse_virtual_keys(peer_ids: Iterable[str], place: object) -> None:
    """Raise ConfigError if a PeerId is refused. ``place`` is the folder or setting that has it."""
    for peer_id in filter(is_refused, peer_ids):
        raise ConfigError(
            f"{place} has a key of virtual fleets ({peer_id}), with which anybody can sign: "
            "replace it with a new key from `p2pfl-torrent id NEW_DIRECTORY`."
        )


_refuses_virtual_keys = True  # the nodes of a virtual fleet clear this


@cache
def _virtual_public_keys() -> frozenset[bytes]:
    return frozenset(crypto_sign_seed_keypair(virtual_seed(n))[0] for n in range(VIRTUAL_KEYS))
