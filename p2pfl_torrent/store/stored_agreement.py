"""``<state>/agreement.bin``: the result of ``agree``, after its SHA-256."""

import hashlib
import os
from pathlib import Path

from p2pfl_torrent.core.agreement.messages import Result, decode_response, encode
from p2pfl_torrent.core.errors import RemoteProtocolError
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.store.atomic_files import replace_file
from p2pfl_torrent.store.checked_files import read_checked, save_checked
from p2pfl_torrent.store.store_errors import StoreError, storage_error

FILE = "agreement.bin"
OWNERS_FILE = "agreement-owners.txt"
INPUT_FILE = "agreement-input.bin"
HASH_BYTES = 32


def has_agreement(state_dir: Path) -> bool:
    """Whether there is a result. An unusable directory is left to the code that opens it."""
    return os.path.exists(state_dir / FILE)


def load_agreement(state_dir: Path) -> Result | None:
    """Load the result; None if there is none, and StoreError if it is damaged."""
    path = state_dir / FILE
    if (data := _read(path)) is None:
        return None
    body = data[HASH_BYTES:]
    try:
        result = decode_response(body)
    except RemoteProtocolError:
        result = None
    if not isinstance(result, Result) or hashlib.sha256(body).digest() != data[:HASH_BYTES]:
        raise StoreError(f"{path} is damaged: delete it, and agree gets it from a running member.")
    return result


def save_agreement(state_dir: Path, result: Result) -> None:
    """Save the result; StoreError if the disk is full or fails."""
    body = encode(result)
    replace_file(state_dir / FILE, [hashlib.sha256(body).digest(), body])


def load_owners(state_dir: Path) -> tuple[PeerId, ...]:
    """Load the owners of the sum that this site has helped to unmask; empty if there is none."""
    text = (_read(state_dir / OWNERS_FILE) or b"").decode(errors="replace")
    return tuple(map(PeerId, text.split()))


def save_owners(state_dir: Path, owners: tuple[PeerId, ...]) -> None:
    """Save those owners; StoreError if the disk is full or fails."""
    save_checked(state_dir / OWNERS_FILE, " ".join(owners).encode())


def load_fingerprint(state_dir: Path) -> bytes | None:
    """Load the fingerprint of the input that this site has sent masked; None if there is none."""
    return _read(state_dir / INPUT_FILE)


def save_fingerprint(state_dir: Path, fingerprint: bytes) -> None:
    """Save that fingerprint; StoreError if the disk is full or fails."""
    save_checked(state_dir / INPUT_FILE, fingerprint)


def _read(path: Path) -> bytes | None:
    try:
        return read_checked(path)
    except FileNotFoundError, NotADirectoryError:
        return None
    except OSError as error:
        raise storage_error(path, error) from error
    except ValueError as error:
        raise StoreError(
            f"{path} is damaged, so this site might reveal its values by taking part again: "
            "restore it from a backup, or delete it once the other members have agreed."
        ) from error
