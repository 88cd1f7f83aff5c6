"""``<state>/checkpoints/download``: a checkpoint that is being downloaded.

``download.json`` lists the bytes that are missing, so that a restart continues there. Neither file
is synchronised: the hash of the complete checkpoint shows if a power cut has damaged them.
"""

from __future__ import annotations

import os
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO

import msgspec

from p2pfl_torrent.core.decoding import MALFORMED, prepared
from p2pfl_torrent.store.mapped import map_open_file, write_all
from p2pfl_torrent.store.store_errors import storage_error
from p2pfl_torrent.system.files import open_descriptor, remove, replace, resize

Ranges = Sequence[tuple[int, int]]
"""(start, stop) of each range of bytes."""


class _Record(msgspec.Struct):
    version: int
    model_hash: str
    missing: list[tuple[int, int]]


class PartialDownload:
    """A file whose bytes arrive in any order. Its methods raise OSError if the disk fails.

    Attributes:
        missing: the bytes that were missing when it was opened.
    """

    def __init__(self, file: IO[bytes], size: int, record: Path | None, model_hash: str) -> None:
        self.size = size
        self._file = file
        self._record = record
        self._model_hash = model_hash
        self.missing = self._recorded_missing()
        if self.missing == [(0, size)]:
            self.record(self.missing)  # before bytes of other weights are overwritten
        if os.fstat(file.fileno()).st_size != size:  # Windows does not truncate a mapped file
            resize(file.fileno(), size)

    def _recorded_missing(self) -> Ranges:
        if self._record is not None and os.fstat(self._file.fileno()).st_size == self.size:
            with suppress(OSError, *MALFORMED):
                found = msgspec.json.decode(self._record.read_bytes(), type=prepared(_Record))
                ends = [0, *(end for ends in found.missing for end in ends), self.size]
                if (found.version, found.model_hash, ends) == (1, self._model_hash, sorted(ends)):
                    return [(start, stop) for start, stop in found.missing if start < stop]
        return [(0, self.size)]

    def write(self, offset: int, data: bytes | bytearray) -> None:
        """Write bytes that have arrived."""
        write_all(self._file.fileno(), data, offset)

    def record(self, missing: Ranges) -> None:
        """Store which bytes are missing now."""
        if self._record is not None:
            draft = self._record.with_suffix(".tmp")
            draft.write_bytes(msgspec.json.encode(_Record(1, self._model_hash, sorted(missing))))
            replace(draft, self._record)

    def view(self) -> memoryview:
        """Map the file. The view stays valid when the file is closed or deleted."""
        return map_open_file(self._file)


@contextmanager
def open_download(
    directory: Path, size: int, model_hash: bytes | None = None
) -> Iterator[PartialDownload]:
    """Open the file for a download.

    Args:
        model_hash: continue the directory's download if it is of these weights, and otherwise
            replace it. None for a file without a name, which is not continued.

    Raises:
        StoreError: the disk is full or fails, also during the block.
    """
    path = directory / "download"
    try:
        if model_hash is None:
            with tempfile.TemporaryFile(dir=directory, buffering=0) as file:
                yield PartialDownload(file, size, None, "")
        else:
            with os.fdopen(open_descriptor(path, os.O_RDWR | os.O_CREAT, 0o644), "r+b", 0) as file:
                yield PartialDownload(file, size, path.with_suffix(".json"), model_hash.hex())
    except OSError as error:
        raise storage_error(path, error) from error


def delete_download(directory: Path) -> None:
    """Delete the directory's download, if it has one."""
    for name in ("download.json", "download"):
        remove(directory / name)
