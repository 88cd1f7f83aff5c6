"""``<state>/record.log``: the signed entries of the run's record, in the order of their arrival.

Each line is the base64 of a checksum and an entry. A damaged line is skipped, and nothing waits for
the disk: other members have the same entries, and this peer signs its current model again.
"""

from __future__ import annotations

import base64
import hashlib
from collections.abc import Iterator
from contextlib import suppress
from io import BufferedReader
from pathlib import Path

import msgspec

from p2pfl_torrent.core.decoding import MALFORMED, prepared
from p2pfl_torrent.core.record.entries import SignedEntry
from p2pfl_torrent.core.record.record import Record
from p2pfl_torrent.system.files import open_file

MAX_LINE = 16 << 20  # bytes; far more than an entry of the largest swarm
CHECKSUM_BYTES = 8

_decoder = msgspec.msgpack.Decoder(prepared(SignedEntry))


class RecordLog:
    """The stored entries of one swarm. Another process may read them meanwhile."""

    def __init__(self, state_dir: Path, swarm: bytes) -> None:
        self._path, self._swarm = state_dir / "record.log", swarm
        self._unwritten: list[bytes] = []

    def read(self) -> Iterator[SignedEntry]:
        """Yield all entries that can be read."""
        with suppress(OSError), BufferedReader(open_file(self._path)) as file:
            while line := file.readline(MAX_LINE):
                with suppress(ValueError, *MALFORMED):
                    data = base64.b64decode(line)
                    if data[:CHECKSUM_BYTES] == self._checksum(data[CHECKSUM_BYTES:]):
                        yield _decoder.decode(data[CHECKSUM_BYTES:])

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
