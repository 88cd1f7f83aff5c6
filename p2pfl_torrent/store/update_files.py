"""The files in ``<state>/updates``: one for each update, with its chunks one after the other.

Each chunk lies there as it was sent. Exact chunks of updates, and those of fp16, bf16, int8 and
topk, are safetensors files. Layers, masked files, those packed by zstd, and coded averages are
not.

In the file ``<update id>``, a chunk's offset follows from the manifest. A *packed* file,
``<update id>.packed``, is for an update of which only a share is fetched. It has no gaps: chunks
follow in the order in which their first bytes arrived.

The file of a pruned update is reused for the next round, because new pages cost the kernel more
time than the bytes in them, on virtual machines several times as much.

Files are not synchronised, so a disk can lose bytes after they were written; a reused file would
then show an older update. So a chunk is hashed again before it is mapped, unless it is so fresh
that it is still in the kernel's cache, and no write to its file has failed.
"""

import math
import os
import time
import weakref
from collections import OrderedDict
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from io import FileIO
from itertools import count
from pathlib import Path

from blake3 import blake3

from p2pfl_torrent.core.errors import LocalProtocolError
from p2pfl_torrent.core.model.update_id import UpdateId
from p2pfl_torrent.core.transfer.bitfield import Bitfield
from p2pfl_torrent.core.transfer.manifest import ChunkEntry, Manifest, block_hashes
from p2pfl_torrent.store.mapped import map_open_file, write_all
from p2pfl_torrent.store.store_errors import StoreError, storage_error
from p2pfl_torrent.system.files import (
    SLOW_TO_FREE,
    open_descriptor,
    read_at,
    read_into,
    remove,
    remove_without_waiting,
    replace,
)

MAX_OPEN_FILES = 64  # updates that are written or served at a time; reopening a file takes 20 us
MAX_COPIED = 64 << 10  # bytes; to read so few is quicker than to map them
FRESH_SECONDS = 10.0  # Linux begins to write to the disk after 30 s, unless memory is scarce
REMEDY = "start the peer again, and it downloads what is missing."


@dataclass(slots=True)
class _UpdateFile:
    """The file of one update, which need not exist yet.

    Attributes:
        path: a string, since ``pathlib`` takes longer than writing a small chunk.
        offsets: of the chunks that have a place in the file.
        size: where the last of them ends.
        mappings: of the file. It must not be reused while one of them is alive.
        checked_at: when the oldest bytes of each chunk were last known to match their hashes.
    """

    path: str
    entries: Sequence[ChunkEntry]
    is_packed: bool
    offsets: dict[int, int] = field(default_factory=dict)
    size: int = 0
    mappings: list[weakref.ref[object]] = field(default_factory=list)
    checked_at: dict[int, float] = field(default_factory=dict)

    def distrust(self) -> None:
        """Hash all chunks before their next use: a network drive reports lost writes late."""
        self.checked_at = dict.fromkeys(self.checked_at, -math.inf)

    def offset_of(self, chunk: int, offset: int, size: int) -> int:
        """Return the offset in the file of bytes in a chunk, which gets a place if it has none."""
        chunk_size = self.entries[chunk].size
        if offset < 0 or size < 0 or offset + size > chunk_size:
            raise LocalProtocolError(f"{size} bytes at {offset} are outside chunk {chunk}")
        if chunk not in self.offsets:
            self.offsets[chunk], self.size = self.size, self.size + chunk_size
        return self.offsets[chunk] + offset


def _begins_with(data: bytes, entry: ChunkEntry) -> bool:
    """Whether the bytes of one block begin with the first block of a chunk."""
    return blake3(data[: entry.size]).digest() == entry.block_hash(0)


def _discard(path: str) -> None:
    with suppress(PermissionError):  # open in another program: deleted at the next start
        remove_without_waiting(path)


class UpdateFiles:
    """Reads and writes the chunks of updates; for one thread.

    Methods raise StoreError if the disk fails, and DiskFullError if it is full.
    """

    def __init__(self, directory: Path, block_size: int) -> None:
        self._directory = directory
        self._block_size = block_size
        self._files: dict[UpdateId, _UpdateFile] = {}
        self._open: OrderedDict[UpdateId, FileIO] = OrderedDict()
        self._spares: dict[str, int] = {}  # files of pruned updates, with their sizes
        self._packed_spares: list[str] = []
        self._growth = 0  # bytes of new files that spares have not made room for
        self._spare_names = (f"{directory}/spare-{number}" for number in count())

    def close(self) -> None:
        """Close all files, and delete those that were kept for reuse."""
        for update in list(self._open):
            self._close(update)
        self.delete_spares()

    def add(self, manifest: Manifest, *, is_packed: bool) -> None:
        """Add an update. If it has a file that is not packed, it keeps that."""
        path = f"{self._directory}/{manifest.update.hex()}"
        if is_packed and not os.path.exists(path):
            file = _UpdateFile(f"{path}.packed", manifest.entries, is_packed=True)
        else:
            file = _UpdateFile(path, manifest.entries, is_packed=False)
            for chunk in manifest.listed_files:
                file.offset_of(chunk, 0, 0)
        self._files[manifest.update] = file

    def delete_strays(self) -> None:
        """Delete the files of no known update, which a process has left when it was killed."""
        known = {os.path.basename(file.path) for file in self._files.values()}
        try:
            for path in self._directory.iterdir():
                if path.name not in known:
                    remove(path)
        except OSError as error:
            raise storage_error(self._directory, error) from error

    def locate_chunks(self, update: UpdateId) -> None:
        """Find the chunks in a packed file from before a restart, by the hashes of first blocks."""
        file = self._files[update]
        if not file.is_packed or not os.path.exists(file.path):
            return
        unplaced = [chunk for chunk, entry in enumerate(file.entries) if entry.size]
        try:
            while data := read_at(self._opened(update).fileno(), self._block_size, file.size):
                chunk = next((k for k in unplaced if _begins_with(data, file.entries[k])), None)
                if chunk is None:
                    return
                unplaced.remove(chunk)
                file.offset_of(chunk, 0, 0)
        except OSError as error:
            raise storage_error(Path(file.path), error) from error

    # --- chunks ------------------------------------------------------------------------------

    def write(
        self, update: UpdateId, chunk: int, offset: int, data: bytes | bytearray | memoryview
    ) -> None:
        """Write bytes at an offset in a chunk."""
        file = self._files[update]
        position = file.offset_of(chunk, offset, len(data))
        file.checked_at.setdefault(chunk, time.monotonic())
        try:
            write_all(self._opened(update).fileno(), data, position)
        except OSError as error:
            file.distrust()
            raise storage_error(Path(file.path), error) from error

    def read(self, update: UpdateId, chunk: int, offset: int, into: memoryview) -> None:
        """Fill ``into`` with the bytes of a chunk from ``offset``."""
        file = self._files[update]
        position = file.offset_of(chunk, offset, len(into))
        try:
            num_read = read_into(self._opened(update).fileno(), into, position)
        except OSError as error:
            raise storage_error(Path(file.path), error) from error
        if num_read != len(into):
            raise StoreError(f"{file.path} has lost bytes: {REMEDY}")

    def map(self, update: UpdateId, chunks: Collection[int]) -> dict[int, memoryview]:
        """Return chunks as read-only views of one mapping or copy. May be called in a thread.

        Raises:
            StoreError: a chunk is lost or damaged.
        """
        file = self._files[update]
        starts = {chunk: file.offsets[chunk] for chunk in chunks}
        ends = {chunk: start + file.entries[chunk].size for chunk, start in starts.items()}
        first = min(starts.values())
        size = max(ends.values()) - first
        try:
            # Closing a file that is open for writing makes a network drive report lost writes.
            with FileIO(open_descriptor(file.path, os.O_RDWR), "r+") as opened:
                copy = read_at(opened.fileno(), size, first) if size <= MAX_COPIED else b""
                view = memoryview(copy)
                if len(copy) < size:
                    view = map_open_file(opened, first, size)
                    file.mappings.append(weakref.ref(view.obj))
        except (OSError, ValueError) as error:
            raise StoreError(f"{file.path} cannot be read ({error}): {REMEDY}") from error
        views = {chunk: view[starts[chunk] - first : ends[chunk] - first] for chunk in chunks}
        for chunk, data in views.items():
            if time.monotonic() - file.checked_at.get(chunk, -math.inf) > FRESH_SECONDS:
                if block_hashes(data, self._block_size) != file.entries[chunk].blocks:
                    raise StoreError(f"{file.path} is damaged: check the disk, {REMEDY}")
                file.checked_at[chunk] = time.monotonic()
        return views

    def correct_blocks(self, update: UpdateId, chunk: int) -> Bitfield:
        """Return the blocks of a chunk that are on disk and match their hashes."""
        file = self._files[update]
        entry = file.entries[chunk]
        found = Bitfield(entry.num_blocks)
        if chunk not in file.offsets or not os.path.exists(file.path):
            return found
        try:
            descriptor = self._opened(update).fileno()
        except OSError as error:
            raise storage_error(Path(file.path), error) from error
        for block, offset in enumerate(range(0, entry.size, self._block_size)):
            size = min(self._block_size, entry.size - offset)
            data = read_at(descriptor, size, file.offsets[chunk] + offset)
            if blake3(data).digest() == entry.block_hash(block):
                found.add(block)
        return found

    def _opened(self, update: UpdateId) -> FileIO:
        """Return an update's open file, which is created if it does not exist."""
        opened = self._open.get(update)
        if opened is None:
            file = self._files[update]
            if not os.path.exists(file.path):
                self._reuse_spare(file)
            descriptor = open_descriptor(file.path, os.O_RDWR | os.O_CREAT)
            opened = self._open[update] = FileIO(descriptor, "r+")
            if len(self._open) > MAX_OPEN_FILES:
                self._close(next(iter(self._open)))  # the least recently used
        self._open.move_to_end(update)
        return opened

    def _close(self, update: UpdateId) -> None:
        if (opened := self._open.pop(update, None)) is not None:
            try:
                opened.close()
            except OSError:
                self._files[update].distrust()

    # --- deleting and reusing ----------------------------------------------------------------

    def delete(self, update: UpdateId) -> None:
        """Delete an update's file. Chunks that are still mapped stay readable."""
        _discard(self._remove(update).path)

    def keep_for_reuse(self, update: UpdateId, complete: Bitfield) -> None:
        """Remove an update, and keep its file for another one unless it is still mapped.

        A file with gaps is not kept either: reused for other chunks, it would grow to full size.
        """
        file = self._files[update]
        missing = (chunk for chunk in file.offsets if chunk not in complete)
        has_gaps = not file.is_packed and any(file.entries[chunk].size for chunk in missing)
        if has_gaps or any(mapping() is not None for mapping in file.mappings):
            self.delete(update)
            return
        spare = next(self._spare_names)
        with suppress(FileNotFoundError, PermissionError):  # nothing was fetched, or it is in use
            replace(self._remove(update).path, spare)
            if file.is_packed:
                if os.stat(spare).st_size > 2 * file.size:  # it had a far larger share before
                    os.truncate(spare, file.size)
                self._packed_spares.append(spare)
            else:
                self._spares[spare] = file.size

    def delete_spares(self) -> None:
        """Delete the files that were kept for reuse."""
        for spare in (*self._spares, *self._packed_spares):
            _discard(spare)
        self._spares, self._packed_spares, self._growth = {}, [], 0

    def _remove(self, update: UpdateId) -> _UpdateFile:
        self._close(update)
        return self._files.pop(update)

    def _reuse_spare(self, file: _UpdateFile) -> None:
        """Give the file of a pruned update to a new one, if there is one of about its size.

        The old bytes in it do no harm: they do not match the new update's hashes. Spares that fit
        nothing are deleted as other files grow, so they do not raise the directory's peak size.
        """
        with suppress(FileNotFoundError, PermissionError):  # deleted or in use: create a new one
            if file.is_packed:
                if self._packed_spares:
                    replace(self._packed_spares.pop(), file.path)
                return
            size = file.size
            sizes = self._spares
            self._growth += size
            if fitting := [spare for spare in sizes if size / 2 <= sizes[spare] <= 2 * size]:
                spare = min(fitting, key=lambda spare: abs(sizes[spare] - size))
                self._growth -= sizes.pop(spare)
                excess = os.stat(spare).st_size - size
                if excess >= SLOW_TO_FREE:  # shortening it would hold up the round
                    _discard(spare)
                else:
                    if excess > 0:
                        os.truncate(spare, size)
                    replace(spare, file.path)
            for spare in sorted(sizes, key=sizes.__getitem__):
                if sizes[spare] <= self._growth:
                    self._growth -= sizes.pop(spare)
                    _discard(spare)
