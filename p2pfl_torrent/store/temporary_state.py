"""The state directory of a peer without ``storage.state_dir``.

A peer that is killed leaves it behind. It names the command that has made it, so that a repetition
of that command finds it. Other peers delete it after a week: it holds the others' updates.
"""

from __future__ import annotations

import hashlib
import os
import socket
from contextlib import ExitStack, suppress
from pathlib import Path

from p2pfl_torrent.store.lock import locked
from p2pfl_torrent.store.store_errors import StoreError
from p2pfl_torrent.system.files import (
    make_temporary_directory,
    read_file,
    remove,
    remove_directory,
    write_private_file,
)

IN_USE = "in-use"  # is locked by the process that has the directory
COMMAND = "command"  # the command's hash; empty if no command may take the directory
KEPT_SECONDS = 7 * 86400


class TemporaryState:
    """A temporary state directory of this process."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._lock = ExitStack()

    @classmethod
    def create(cls) -> TemporaryState:
        """Create a directory that no command takes yet."""
        state = cls(make_temporary_directory(_prefix()))
        with suppress(StoreError):  # on a drive without locks, no other process may take it
            state._take()
            state._write_command("")  # other peers look at no directory without this file
        return state

    def _take(self) -> TemporaryState:
        """Lock the directory; StoreError if another peer has it, or its drive has no locks."""
        self._lock.enter_context(locked(self.path, IN_USE))
        return self

    def set_command(self, command: str) -> None:
        """Choose the command that takes the directory if it is left behind; empty for none."""
        if (self.path / COMMAND).exists():  # else the directory has no lock
            self._write_command(command)

    def _write_command(self, command: str) -> None:
        with suppress(OSError):  # such as a full disk, which the peer reports
            write_private_file(self.path / COMMAND, command.encode(), overwrite=True)

    def release(self) -> None:
        """Leave the directory on the disk."""
        self._lock.close()

    def delete(self) -> None:
        """Delete the directory."""
        with suppress(OSError):
            remove(self.path / COMMAND)
        self.release()
        remove_directory(self.path)

    def take_leftovers(self, command: str) -> list[TemporaryState]:
        """Lock the other directories of a command that no process has, and delete all old ones."""
        own = self.path.stat()  # just created, so it has the time of the drive's clock
        found = []
        for path in sorted(self.path.parent.glob(f"{_prefix()}*")):
            with suppress(OSError, StoreError):
                if path == self.path or path.lstat().st_uid != own.st_uid:
                    continue
                owner = read_file(path / COMMAND)
                if own.st_mtime - _last_change(path) > KEPT_SECONDS:
                    TemporaryState(path)._take().delete()
                elif command and owner == command.encode():
                    found.append(TemporaryState(path)._take())
        return found


def make_lasting(state_dir: Path) -> None:
    """Keep a leftover that the user has named as a state directory from being deleted."""
    if (state_dir / IN_USE).exists():
        remove(state_dir / COMMAND)


def _prefix() -> str:
    # On a network drive, the locks of other machines may be invisible.
    machine = hashlib.sha256(os.fsencode(socket.gethostname())).hexdigest()[:8]
    return f"p2pfl-torrent-{machine}-"


def _last_change(directory: Path) -> float:
    return max(each.lstat().st_mtime for each in directory.iterdir())
