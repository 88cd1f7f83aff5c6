"""Errors of a state directory."""

import errno
import sqlite3
from pathlib import Path

from p2pfl_torrent.core.errors import DiskFullError, P2PFLError

_NO_ROOM = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG})


class StoreError(P2PFLError):
    """The state directory cannot be used as it is; the message says what to do."""


class StoreFullError(StoreError, DiskFullError):
    """The disk of the state directory is full."""


class DamagedError(StoreError):
    """The database is damaged. It can be quarantined, and its content downloaded again."""


def storage_error(path: Path, error: Exception) -> StoreError:
    """Convert the error of a write to ``path`` into a StoreError that says what to do."""
    is_full = isinstance(error, OSError) and error.errno in _NO_ROOM
    if is_full or getattr(error, "sqlite_errorcode", None) == sqlite3.SQLITE_FULL:
        return StoreFullError(f"{path} cannot be written ({error}): make room on its disk.")
    return StoreError(
        f"{path} cannot be written ({error}): check the disk and that this user may write there, "
        "and start the peer again. No verified data is lost."
    )
