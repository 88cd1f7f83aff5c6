"""Simulates a full disk, and damages files."""

import errno
import os
from contextlib import suppress
from pathlib import Path

import pytest

from p2pfl_torrent.system.files import PRIVATE, open_descriptor, remove, write_at


class Disk:
    """While ``full`` is True, writing to files below a directory fails as on a full disk."""

    def __init__(self, directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.full = False
        self._directory = directory
        monkeypatch.setattr("p2pfl_torrent.store.mapped.write_at", self.write_at)

    def write_at(self, descriptor: int, data: memoryview, offset: int) -> int:
        if self.full and self._holds(os.fstat(descriptor)):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return write_at(descriptor, data, offset)

    def _holds(self, file: os.stat_result) -> bool:
        for path in self._directory.rglob("*"):
            with suppress(OSError):  # another thread has removed it
                if os.path.samestat(path.stat(), file):
                    return True
        return False


def overwrite(path: Path, content: bytes) -> None:
    """Put a new file in the place of one that a peer in this process may still have mapped."""
    remove(path)
    path.write_bytes(content)


def write_private(path: Path, content: bytes) -> None:
    """Write a new file that only this user can read, as a key must be."""
    with open(open_descriptor(path, os.O_CREAT | os.O_WRONLY, PRIVATE), "wb") as file:
        file.write(content)
