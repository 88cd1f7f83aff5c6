"""Atomic file writes, with or without a checksum: after a crash, a file is complete or absent."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from io import FileIO
from pathlib import Path
from typing import TypeVar

import msgspec

from p2pfl_torrent.core.decoding import prepared
from p2pfl_torrent.store.mapped import write_all
from p2pfl_torrent.store.store_errors import storage_error
from p2pfl_torrent.system.files import (
    open_file,
    read_file,
    remove,
    replace,
    sync_directory,
    sync_file,
)

Part = bytes | bytearray | memoryview

_KEY = "checksum"  # in a JSON object
_MARK = b"\nsha256="  # begins the last line of any other file
_LINE_BYTES = len(_MARK) + 64
_DAMAGED = "it is damaged: its checksum is wrong"

_Struct = TypeVar("_Struct", bound=msgspec.Struct)


def replace_file(path: Path, parts: Iterable[Part]) -> None:
    """Write a file atomically and durably.

    Raises:
        StoreError: the disk is full or fails. An older file of that name is unchanged.
    """
    with atomic_file(path) as file:
        offset = 0
        for part in parts:
            write_all(file.fileno(), part, offset)
            offset += len(part)


@contextmanager
def atomic_file(path: Path, *, is_durable: bool = True) -> Iterator[FileIO]:
    """Open a temporary file that replaces ``path`` at the end of the block.

    Args:
        is_durable: whether to wait for the disk, so that the file survives a power cut.

    Raises:
        StoreError: the disk is full or fails. After this or any other error in the block, an older
            file is unchanged.
    """
    temporary = path.with_suffix(".tmp")
    try:
        try:
            with open_file(temporary, "w+") as file:
                yield file
                if is_durable:
                    sync_file(file.fileno())
            replace(temporary, path)
            if is_durable:
                sync_directory(path.parent)
        except BaseException:
            remove(temporary)
            raise
    except OSError as error:
        raise storage_error(path, error) from error


# Small files that carry a checksum, because damage would silently change what they mean.
#
# Files of earlier versions have none, and are read as they are.


def save_checked(path: Path, data: bytes) -> None:
    """Write a file atomically and durably; StoreError if the disk is full or fails."""
    replace_file(path, [data, _MARK, _checksum(data).encode()])


def read_checked(path: Path) -> bytes:
    """Return what ``save_checked`` has written.

    Raises:
        OSError: the file cannot be read.
        ValueError: it is damaged.
    """
    content = read_file(path)
    data = content[:-_LINE_BYTES]
    if content.endswith(_checksum(data).encode()):
        return data
    if content.startswith(_MARK, len(data)):
        raise ValueError(_DAMAGED)
    return content


def save_checked_json(path: Path, value: msgspec.Struct) -> None:
    """As ``save_checked``, but the file is a JSON object, with one more key."""
    fields = msgspec.to_builtins(value)
    checksum = _checksum(msgspec.json.encode(fields, order="sorted"))
    replace_file(path, [msgspec.json.encode({**fields, _KEY: checksum})])


def read_checked_json(path: Path, kind: type[_Struct]) -> _Struct:
    """As ``read_checked``, for ``save_checked_json``. It may also raise one of ``MALFORMED``."""
    data = read_file(path)
    value: _Struct = msgspec.json.decode(data, type=prepared(kind))
    fields = msgspec.json.decode(data)
    checksum = fields.pop(_KEY, None)
    if checksum not in (None, _checksum(msgspec.json.encode(fields, order="sorted"))):
        raise ValueError(_DAMAGED)
    return value


def _checksum(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()
