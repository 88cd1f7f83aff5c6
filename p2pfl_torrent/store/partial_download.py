"""``<state>/checkpoints/download``: a checkpoint that is being downloaded.

``download.json`` names it, and lists the missing bytes. A patch uses ``download-patch`` and
``download-patch.json`` instead. ``downloaded-HASH`` has verified weights with which no round has
begun yet. No file is synchronised: hashes show if a power cut damaged them.
"""

import os
import re
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO

import msgspec

from p2pfl_torrent.core.decoding import MALFORMED, prepared
from p2pfl_torrent.store.mapped import map_open_file, write_all
from p2pfl_torrent.store.store_errors import storage_error
from p2pfl_torrent.system.files import open_descriptor, read_at, read_file, remove, replace, resize

Ranges = Sequence[tuple[int, int]]
"""(start, stop) of each range of bytes."""

ReadAt = Callable[[int, int], bytes]
"""Returns a file's bytes, given their offset and size; fewer if they cannot be read."""

_DOWNLOADED = re.compile(r"downloaded-([0-9a-f]{64})")


class _Record(msgspec.Struct):
    version: int
    model_hash: str
    missing: list[tuple[int, int]]


class PartialDownload:
    """A file whose bytes arrive in any order. Its methods raise OSError if the disk fails.

    Attributes:
        missing: the bytes that were missing when it was opened. Some of them may be there.
        is_new: whether it was empty then.
    """

    def __init__(self, file: IO[bytes], size: int, record: Path | None, model_hash: str) -> None:
        self.size = size
        self.is_new = not os.fstat(file.fileno()).st_size
        self.read = reader_of(file)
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
                found = msgspec.json.decode(read_file(self._record), type=prepared(_Record))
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
    directory: Path, size: int, model_hash: bytes | None = None, *, is_patch: bool = False
) -> Iterator[PartialDownload]:
    """Open the file for a download.

    Args:
        model_hash: continue the directory's download if it is of these weights, and otherwise
            replace it. None for a file without a name, which is not continued.

    Raises:
        StoreError: the disk is full or fails, also during the block.
    """
    path = download_path(directory, is_patch=is_patch)
    try:
        if model_hash is None:
            with tempfile.TemporaryFile(dir=directory, buffering=0) as file:
                yield PartialDownload(file, size, None, "")
        else:
            with os.fdopen(open_descriptor(path, os.O_RDWR | os.O_CREAT), "r+b", 0) as file:
                yield PartialDownload(file, size, path.with_suffix(".json"), model_hash.hex())
    except OSError as error:
        raise storage_error(path, error) from error


def delete_downloads(directory: Path) -> None:
    """Delete the directory's unfinished downloads and downloaded weights."""
    _delete_weights(directory, keep=b"")
    for is_patch in (False, True):
        _delete_download(download_path(directory, is_patch=is_patch))


def _delete_weights(directory: Path, keep: bytes) -> None:
    for model_hash, path in downloaded_weights(directory).items():
        if model_hash != keep:
            remove(path)


def _delete_download(path: Path) -> None:
    remove(path.with_suffix(".json"))
    remove(path)


def download_path(directory: Path, *, is_patch: bool = False) -> Path:
    """Return the path of the directory's download of a checkpoint, or of a patch."""
    return directory / ("download-patch" if is_patch else "download")


def unfinished_download(directory: Path, size: int) -> tuple[bytes, int] | None:
    """Return the hash and the number of missing bytes of the download, if it has this size."""
    path = download_path(directory)
    with suppress(OSError, ValueError, *MALFORMED):
        found = msgspec.json.decode(read_file(path.with_suffix(".json")), type=prepared(_Record))
        model_hash = bytes.fromhex(found.model_hash)
        if path.stat().st_size == size and len(model_hash) == 32:
            return model_hash, sum(stop - start for start, stop in found.missing)
    return None


def downloaded_weights(directory: Path) -> dict[bytes, Path]:
    """Return the files with downloaded weights, by their hash."""
    matches = (_DOWNLOADED.fullmatch(path.name) for path in directory.glob("downloaded-*"))
    return {bytes.fromhex(match[1]): directory / match[0] for match in matches if match}


def finish_download(
    directory: Path, weights: Path, model_hash: bytes, *, is_patch: bool = False
) -> None:
    """Keep a file with verified weights, in place of the download and of older such weights.

    Args:
        is_patch: whether they result from a patch. An unfinished checkpoint then stays, since the
            rest of the chain may be wrong.

    Raises:
        StoreError: the disk fails.
    """
    try:
        replace(weights, directory / f"downloaded-{model_hash.hex()}")
        _delete_weights(directory, keep=model_hash)
        _delete_download(download_path(directory, is_patch=is_patch))
    except OSError as error:
        raise storage_error(weights, error) from error


def reader_of(file: IO[bytes]) -> ReadAt:
    """Return a function that reads from an open file, and raises no error."""

    def read(offset: int, size: int) -> bytes:
        try:
            return read_at(file.fileno(), size, offset)
        except OSError:
            return b""

    return read
