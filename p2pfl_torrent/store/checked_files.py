"""Small files that carry a checksum, because damage would silently change what they mean.

Files of earlier versions have none, and are read as they are.
"""

import hashlib
from pathlib import Path

import msgspec

from p2pfl_torrent.core.decoding import prepared
from p2pfl_torrent.store.atomic_files import replace_file
from p2pfl_torrent.system.files import (
    read_file,
)

_KEY = "checksum"  # in a JSON object
_MARK = b"\nsha256="  # begins the last line of any other file
_LINE_BYTES = len(_MARK) + 64
_DAMAGED = "it is damaged: its checksum is wrong"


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


def read_checked_json[Struct: msgspec.Struct](path: Path, kind: type[Struct]) -> Struct:
    """As ``read_checked``, for ``save_checked_json``. It may also raise one of ``MALFORMED``."""
    data = read_file(path)
    value: Struct = msgspec.json.decode(data, type=prepared(kind))
    fields = msgspec.json.decode(data)
    checksum = fields.pop(_KEY, None)
    if checksum not in (None, _checksum(msgspec.json.encode(fields, order="sorted"))):
        raise ValueError(_DAMAGED)
    return value


def _checksum(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()
