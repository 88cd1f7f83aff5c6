"""Keeps the older rounds of a running peer's record in a file without a name."""

from __future__ import annotations

import struct
import tempfile
import zlib
from collections import defaultdict
from contextlib import suppress
from pathlib import Path
from typing import IO

from p2pfl_torrent.system.files import read_at, write_at

_HEADER = struct.Struct(">II")  # the length and the CRC-32 of the data that follow


class RecordArchive:
    """A ``record.Archive`` on the disk of the state directory. ``record.log`` has the same entries.

    The file is created with the first data, and is gone when it is closed or the process ends.
    """

    def __init__(self, state_dir: Path) -> None:
        self._state_dir = state_dir
        self._file: IO[bytes] | None = None
        self._size = 0
        self._free: defaultdict[int, list[int]] = defaultdict(list)  # positions, by their capacity

    def put(self, data: bytes) -> int | None:
        """Store data and return their position; None if the disk is full or fails."""
        framed = memoryview(_HEADER.pack(len(data), zlib.crc32(data)) + data)
        capacity = _capacity(len(data))
        position = self._free[capacity].pop() if self._free[capacity] else self._size
        with suppress(OSError):
            if self._file is None:
                self._file = tempfile.TemporaryFile(buffering=0, dir=self._state_dir)
            if write_at(self._file.fileno(), framed, position) == len(framed):
                self._size = max(self._size, position + capacity)
                return position
        return None

    def get(self, position: int) -> bytes | None:
        """Return the data at a position; None if they are damaged or cannot be read."""
        if self._file is None:
            return None
        descriptor = self._file.fileno()
        with suppress(OSError, struct.error):
            length, checksum = _HEADER.unpack(read_at(descriptor, _HEADER.size, position))
            data = read_at(descriptor, min(length, self._size), position + _HEADER.size)
            if data and zlib.crc32(data) == checksum:
                return data
        return None

    def release(self, position: int) -> None:
        """Reuse the space at a position. Otherwise each late signature would cost a whole round."""
        if (data := self.get(position)) is not None:
            self._free[_capacity(len(data))].append(position)

    def close(self) -> None:
        """Delete the file."""
        if self._file is not None:
            self._file.close()
            self._file = None


def _capacity(length: int) -> int:
    """Return the space for data of a length: a power of two, so that others fit there later."""
    return 1 << (_HEADER.size + length - 1).bit_length()
