"""Lets a user's sites on one machine find each other's secret by a PeerId.

``sites-<machine>/<PeerId>`` in the user's directory has a hash of that site's secret, a line feed,
and the path of its state directory. So the secret stays in one file, and is deleted with the run.
"""

import hashlib
import os
from contextlib import suppress
from pathlib import Path

from p2pfl_torrent.store.store_errors import StoreError
from p2pfl_torrent.store.stored_secret import load_secret
from p2pfl_torrent.store.temporary_state import machine_name
from p2pfl_torrent.system.files import (
    make_private_directory,
    read_file,
    remove,
    replace,
    write_private_file,
)
from p2pfl_torrent.system.user_directory import created_for_user, user_directory


def _folder() -> Path:
    """Return this machine's list. Machines that share a home cannot see each other's ``/tmp``."""
    return user_directory() / f"sites-{machine_name()}"


def list_site(peer: str, state_dir: Path, secret: str) -> bool:
    """List a site that has stored its secret. Returns False if the user's directory is unusable."""
    try:
        entry = _folder() / peer
        draft = entry.with_name(f".{peer}.{os.getpid()}")
        with created_for_user(entry):
            make_private_directory(entry.parent)
            data = _hash(secret) + b"\n" + os.fsencode(state_dir.absolute())
            write_private_file(draft, data, overwrite=True)
            replace(draft, entry)
        _forget_deleted_sites(entry.parent)
    except OSError:
        return False
    return True


def secret_of_site(peer: str) -> str:
    """Return the secret of this user's site with a PeerId; empty if there is no such site."""
    with suppress(OSError):
        return _secret_of(_folder() / peer) if peer.isalnum() else ""
    return ""


def _forget_deleted_sites(folder: Path) -> None:
    for entry in folder.glob("[!.]*"):
        if not _secret_of(entry):
            remove(entry)


def _secret_of(entry: Path) -> str:
    """Return the secret to which an entry leads, unless another run has taken its directory."""
    with suppress(OSError, ValueError, StoreError):
        expected, _, path = read_file(entry).partition(b"\n")
        secret = load_secret(Path(os.fsdecode(path)))
        return secret if _hash(secret) == expected else ""
    return ""


def _hash(secret: str) -> bytes:
    return hashlib.sha256(secret.encode()).hexdigest().encode()
