"""``<state>/secret``: the swarm's secret, if a peer has drawn it or taken it from an address."""

import os
import re
from pathlib import Path

from p2pfl_torrent.store.atomic_files import replace_file
from p2pfl_torrent.store.store_errors import StoreError, storage_error
from p2pfl_torrent.system.files import open_file, remove

SECRET_FILE = "secret"
RECEIVED_FILE = "secret-received"  # is empty, and exists if another site has drawn the secret
_SECRET = re.compile(rb"[a-z2-7]{32}")
_MAX_BYTES = 64


def load_secret(state_dir: Path) -> str:
    """Return the stored secret; empty if there is none. StoreError if it cannot be read."""
    try:
        with open_file(state_dir / SECRET_FILE) as file:
            data = file.read(_MAX_BYTES).strip()
    except FileNotFoundError, NotADirectoryError:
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
