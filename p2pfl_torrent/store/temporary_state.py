"""The state directory of a peer without ``storage.state_dir``.

A peer that is killed cannot remove it, and it holds the others' updates. The next peer does.
"""

from __future__ import annotations

import hashlib
import os
import shutil
import socket
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from p2pfl_torrent.store.lock import LOCK_FILE, locked
from p2pfl_torrent.store.store_errors import StoreError
from p2pfl_torrent.system.files import open_descriptor, replace, temporary_directory, try_lock

IN_USE = "in-use"  # the lock's file gets this name once it is locked


@contextmanager
def temporary_state_dir() -> Iterator[Path]:
    """Create a state directory for the block, and remove those that dead peers have left."""
    # On a network drive, the locks of other machines may be invisible.
    machine = hashlib.sha256(os.fsencode(socket.gethostname())).hexdigest()[:8]
    prefix = f"p2pfl-torrent-{machine}-"
    with temporary_directory(prefix) as directory, ExitStack() as stack:
        with suppress(StoreError, OSError):  # without a lock, no other peer removes the directory
            stack.enter_context(locked(directory))
            replace(directory / LOCK_FILE, directory / IN_USE)
            user = directory.stat().st_uid
            for other in list(directory.parent.glob(f"{prefix}*")):
                if other != directory and _is_abandoned(other, user):
                    shutil.rmtree(other, ignore_errors=True)
        yield directory


def _is_abandoned(directory: Path, user: int) -> bool:
    """Whether a directory belongs to this user, and its peer no longer holds the lock."""
    with suppress(OSError):
        if directory.lstat().st_uid == user:
            descriptor = open_descriptor(directory / IN_USE, os.O_RDWR)
            try:
                return try_lock(descriptor)
            finally:
                os.close(descriptor)
    return False
