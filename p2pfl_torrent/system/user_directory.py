"""The directory in which the package keeps what belongs to a user, with and without ``sudo``."""

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path


def user_directory() -> Path:
    """Return the directory, which may not exist yet. Under ``sudo``, it is that of the caller.

    Raises:
        OSError: the user has no home directory.
    """
    user = os.environ.get("SUDO_USER", "") if _sudo_caller() else ""
    state = Path(os.path.expanduser(os.environ.get("XDG_STATE_HOME") or f"~{user}/.local/state"))
    if not state.is_absolute():
        raise OSError(f"{state} is not an absolute path")
    return state / "p2pfl-torrent"


@contextmanager
def created_for_user(path: Path) -> Iterator[None]:
    """Under ``sudo``, give the caller a path and its parents, as far as the block creates them."""
    missing = [each for each in (path, *path.parents) if not os.path.lexists(each)]
    try:
        yield
    finally:
        if sys.platform != "win32" and (caller := _sudo_caller()):
            for each in filter(os.path.lexists, missing):
                os.chown(each, *caller, follow_symlinks=False)


def _sudo_caller() -> tuple[int, int] | None:
    """Return the user and group that have become root by ``sudo``; None without it."""
    user = os.environ.get("SUDO_UID", "")
    group = os.environ.get("SUDO_GID", "")
    if sys.platform != "win32" and os.geteuid() == 0 and user.isdecimal() and group.isdecimal():
        return int(user), int(group)
    return None
