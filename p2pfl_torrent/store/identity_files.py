"""The files beside a peer's key.

``<state>/peer-id.txt`` shows damage to ``identity.key``, in which any bytes are a valid key.
"""

from __future__ import annotations

import os
import re
from contextlib import suppress
from pathlib import Path

from p2pfl_torrent.core.errors import ConfigError
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.store.atomic_files import replace_file
from p2pfl_torrent.store.database import has_database
from p2pfl_torrent.store.store_errors import StoreError, storage_error
from p2pfl_torrent.system.files import open_file, read_file, remove

SECRET_FILE = "secret"
RECEIVED_FILE = "secret-received"  # is empty, and exists if another site has drawn the secret
_SECRET = re.compile(rb"[a-z2-7]{32}")
_MAX_BYTES = 64

VIRTUAL_FILE = "virtual"


def bind_to_key(key_file: Path, peer: PeerId) -> None:
    """Record the PeerId of a state directory's key, which may change until a run has begun.

    Raises:
        StoreError: the run has begun with another key.
    """
    path = key_file.with_name("peer-id.txt")
    recorded = b""
    with suppress(OSError):
        recorded = read_file(path).strip()
    if recorded == peer.encode():
        return
    if recorded and has_database(key_file.parent):
        raise StoreError(
            f"{key_file} is damaged or has been replaced, since its PeerId is not that in {path}: "
            f"restore the key from a backup. To go on with it as another peer, delete {path.name}."
        )
    with suppress(StoreError):  # a restart must need no room on the disk
        replace_file(path, [f"{peer}\n".encode()])


# ``<state>/secret``: the swarm's secret, if a peer has drawn it or taken it from an address.


def load_secret(state_dir: Path) -> str:
    """Return the stored secret; empty if there is none. StoreError if it cannot be read."""
    try:
        with open_file(state_dir / SECRET_FILE) as file:
            data = file.read(_MAX_BYTES).strip()
    except (FileNotFoundError, NotADirectoryError):
        return ""
    except OSError as error:
        raise storage_error(state_dir, error) from error
    if not _SECRET.fullmatch(data):
        raise StoreError(
            f"{state_dir / SECRET_FILE} is damaged: delete it, and give this site the address that "
            "another member has printed."
        )
    return data.decode()


def is_secret_received(state_dir: Path) -> bool:
    """Whether the stored secret has come from another site."""
    return os.path.exists(state_dir / RECEIVED_FILE)


def save_secret(state_dir: Path, secret: str, *, is_received: bool = False) -> None:
    """Store a secret, or delete the stored one if it is empty. StoreError if that fails."""
    if not is_received:
        remove(state_dir / RECEIVED_FILE)
    elif not is_secret_received(state_dir):
        replace_file(state_dir / RECEIVED_FILE, [])
    if secret:
        replace_file(state_dir / SECRET_FILE, [secret.encode()])
    else:
        remove(state_dir / SECRET_FILE)


# ``<state>/virtual``: marks the state directory of a peer in a virtual fleet.
#
# Such a peer draws its masks and its noise from the fleet's seed, so they hide nothing.


def mark_virtual_state(state_dir: Path) -> None:
    """Mark a state directory, and create it if it is missing."""
    state_dir.mkdir(0o700, parents=True, exist_ok=True)
    (state_dir / VIRTUAL_FILE).write_bytes(b"This is the state of a peer in a virtual fleet.\n")


def is_virtual_state(state_dir: Path) -> bool:
    """Return whether a state directory is marked."""
    return os.path.isfile(state_dir / VIRTUAL_FILE)


def refuse_virtual_state(state_dir: Path) -> None:
    """Raise ConfigError if a state directory is marked."""
    if is_virtual_state(state_dir):
        raise ConfigError(
            f"{state_dir} belongs to a virtual fleet, whose secrets anyone can compute. Use a new "
            "state directory in a real swarm. Inside that fleet, start the peer in the program's "
            "own process, with one rank."
        )
