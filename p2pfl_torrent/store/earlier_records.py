"""``<state>/earlier-runs/``: the records of the runs before this one, each under its digest."""

from __future__ import annotations

from pathlib import Path

from p2pfl_torrent.core.record.earlier_runs import digest_of
from p2pfl_torrent.store.atomic_files import replace_file
from p2pfl_torrent.store.store_errors import storage_error
from p2pfl_torrent.system.files import make_directory, open_file


class EarlierRecords:
    """The earlier records in one state directory."""

    def __init__(self, state_dir: Path) -> None:
        self._directory = state_dir / "earlier-runs"

    def read(self, digest: str, offset: int = 0, size: int = -1) -> bytes:
        """Return a record, or a part of it, unchecked; empty if it cannot be read."""
        try:
            with open_file(self._directory / digest) as file:
                file.seek(offset)
                return file.read(size)
        except OSError:
            return b""

    def save(self, data: bytes) -> None:
        """Store a record; StoreError if the disk is full or fails."""
        try:
            make_directory(self._directory)
        except OSError as error:
            raise storage_error(self._directory, error) from error
        replace_file(self._directory / digest_of(data), [data])
