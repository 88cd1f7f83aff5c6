"""The files with the records of this run and of earlier ones.

``<state>/record.log`` has the signed entries of this run, in the order of their arrival.

Each line is the base64 of a checksum and an entry. A damaged line is skipped, and nothing waits for
the disk: other members have the same entries, and this peer signs its current model again.

``<state>/earlier-runs/`` has the records of the runs before this one, each under its digest.
"""

import base64
import hashlib
import os
import struct
import tempfile
import zlib
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from io import BufferedReader
from pathlib import Path
from typing import IO

import msgspec

from p2pfl_torrent.core.decoding import MALFORMED, prepared
from p2pfl_torrent.core.record.earlier_runs import digest_of
from p2pfl_torrent.core.record.entries import SignedEntry
from p2pfl_torrent.core.record.record import Record
from p2pfl_torrent.store.atomic_files import replace_file
from p2pfl_torrent.store.store_errors import storage_error
from p2pfl_torrent.system.files import make_directory, open_file, read_at, write_at

MAX_LINE = 16 << 20  # bytes; far more than an entry of the largest swarm
CHECKSUM_BYTES = 8
READ_AT_A_TIME = 64 << 10  # bytes

_decoder = msgspec.msgpack.Decoder(prepared(SignedEntry))

_HEADER = struct.Struct(">II")  # the length and the CRC-32 of the data that follow


class RecordLog:
    """The stored entries of one swarm. Another process may read them meanwhile."""

    def __init__(self, state_dir: Path, swarm: bytes) -> None:
        self._path, self._swarm = state_dir / "record.log", swarm
        self._unwritten: list[bytes] = []

    def read(self) -> Iterator[SignedEntry]:
        """Yield all entries that can be read."""
        with suppress(OSError), BufferedReader(open_file(self._path)) as file:
            while line := file.readline(MAX_LINE):
                if (signed := self._decode(line)) is not None:
                    yield signed

    def read_backwards(self) -> Iterator[SignedEntry]:
        """As ``read``, from the end. The last entries cost the same at any length of the run."""
        with suppress(OSError), open_file(self._path) as file:
            end = file.seek(0, os.SEEK_END)
            rest = b""  # of a line that begins before ``end``
            while end:
                start = max(0, end - READ_AT_A_TIME)
                lines = (read_at(file.fileno(), end - start, start) + rest).split(b"\n")
                rest = lines.pop(0)[:MAX_LINE] if start else b""
                end = start
                yield from filter(None, map(self._decode, reversed(lines)))

    def _decode(self, line: bytes) -> SignedEntry | None:
        with suppress(ValueError, *MALFORMED):
            data = base64.b64decode(line)
            if data[:CHECKSUM_BYTES] == self._checksum(data[CHECKSUM_BYTES:]):
                signed: SignedEntry = _decoder.decode(data[CHECKSUM_BYTES:])
                return signed
        return None

    def load(self) -> Record:
        """Return the record of all entries that can be read."""
        record = Record(self._swarm)
        for signed in self.read():
            record.add(signed)
        return record

    def append(self, signed: SignedEntry) -> None:
        """Add an entry. If the disk is full, it is written with a later one."""
        data = msgspec.msgpack.encode(signed)
        self._unwritten.append(b"\n" + base64.b64encode(self._checksum(data) + data))
        lines = b"".join(self._unwritten)
        with suppress(OSError), open_file(self._path, "a") as file:
            if file.write(lines) == len(lines):
                self._unwritten.clear()

    def _checksum(self, data: bytes) -> bytes:
        return hashlib.sha256(self._swarm + data).digest()[:CHECKSUM_BYTES]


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
