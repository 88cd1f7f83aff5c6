"""Brings the reports of a trainer's worker process back to the program that has started it."""

import os
import secrets
import tempfile
import weakref
from collections.abc import Sequence
from pathlib import Path

import msgspec

from p2pfl_torrent.core.decoding import prepared
from p2pfl_torrent.core.round_report import RoundReport
from p2pfl_torrent.system.files import write_private_file


class ForkedReports:
    """A temporary file that exists from the worker's end until the program reads it."""

    def __init__(self) -> None:
        self._owner = os.getpid()
        self._path = Path(tempfile.gettempdir(), f"p2pfl-reports-{secrets.token_hex(16)}")
        weakref.finalize(self, _remove, self._path, self._owner)

    def give(self, reports: Sequence[RoundReport]) -> None:
        """Leave all reports so far for the program, unless this is its own process."""
        if os.getpid() != self._owner:
            write_private_file(self._path, msgspec.msgpack.encode(reports), overwrite=True)

    def take(self, reports: list[RoundReport]) -> None:
        """Replace the reports by those that a worker has left, if there are any."""
        if os.getpid() == self._owner and self._path.exists():
            data = self._path.read_bytes()
            self._path.unlink()
            reports[:] = msgspec.msgpack.decode(data, type=prepared(list[RoundReport]))


def _remove(path: Path, owner: int) -> None:
    if os.getpid() == owner:
        path.unlink(missing_ok=True)
