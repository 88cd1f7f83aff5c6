"""The checkpoints and patches that this peer serves in pieces, and for how long it keeps them.

A file that is being downloaded stays open, so it can be read after its round has deleted it. Such a
file is *pinned*. It needs no cleaning up after a crash.
"""

import os
from collections.abc import AsyncIterator, Callable, Collection, Iterator, Sequence
from contextlib import ExitStack, asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass, field
from io import FileIO
from pathlib import Path
from random import Random

import numpy as np
import trio

from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.round.patches import Patch, find_chain
from p2pfl_torrent.core.transfer.checkpoint_pieces import (
    HASH_BYTES,
    Mask,
    PieceList,
    PieceOffers,
    piece_hash,
    piece_offsets,
)
from p2pfl_torrent.protocols.piece_protocol import MAX_TAKERS
from p2pfl_torrent.store.patch_files import PatchFiles
from p2pfl_torrent.system.files import open_file, read_at

MAX_PINNED = 2  # size of all pinned files, in checkpoints
MAX_PINNED_FILES = 16  # each takes a file descriptor, and a patch can be tiny
MAX_ABSENCE = 600.0  # seconds for which a file stays pinned for a peer that may be restarting
HASHED_AT_A_TIME = 2 << 20  # bytes between two pauses for other tasks: a few milliseconds


@dataclass(slots=True)
class SharedFile:
    """An open file; implements ``ServedFile``.

    Attributes:
        is_downloaded: whether the piece list is from a download, and not from the stored file.
        takers: peers that have opened it, and have not taken part in a round since.
        streams: how many have it open.
        closed_at: when the last stream ended.
    """

    file: FileIO
    pieces: PieceList
    held: Mask
    offers: PieceOffers
    is_complete: bool
    is_downloaded: bool
    takers: set[PeerId] = field(default_factory=set)
    streams: int = 0
    closed_at: float = 0.0

    def read(self, offset: int, size: int) -> bytes:
        """As ``ServedFile.read``."""
        if self.file.closed or len(data := read_at(self.file.fileno(), size, offset)) != size:
            raise OSError(f"{self.file.name} is no longer served")
        return data

    @property
    def is_needed(self) -> bool:
        """Whether a peer downloads this file, or may return to it."""
        is_recent = trio.current_time() < self.closed_at + MAX_ABSENCE
        return bool(self.streams or (self.takers and is_recent))


class SharedFiles:
    """Implements ``PieceSource``. Start ``run``, ``trim`` after each round, and ``close`` it.

    Args:
        find_checkpoint: returns where the weights with a hash were stored; None if they never were.
    """

    def __init__(
        self,
        checkpoint_size: int,
        find_checkpoint: Callable[[bytes], Path | None],
        patches: PatchFiles,
        rng: Random,
    ) -> None:
        self.checkpoint_size = checkpoint_size
        self._patches = patches
        self.bytes_sent = 0
        self._find_checkpoint = find_checkpoint
        self._rng = rng
        self._files: dict[bytes, SharedFile] = {}
        self._hashing = trio.Lock()
        self._downloaders: list[PeerId] = []  # an entry for each open stream

    @property
    def has_takers(self) -> bool:
        """Whether any peer is catching up from this peer's files."""
        return self._hashing.locked() or any(each.is_needed for each in self._files.values())

    def downloaders(self) -> set[PeerId]:
        """Return the peers that have a file open."""
        return set(self._downloaders)

    def chain(self, start: bytes, result: bytes) -> Sequence[Patch]:
        """As ``PieceSource.chain``."""
        return find_chain(self._patches.stored.values(), start, result)

    @asynccontextmanager
    async def open(self, file_id: bytes, peer: PeerId) -> AsyncIterator[SharedFile | None]:
        """As ``PieceSource.open``."""
        self._follow_replacement(file_id)
        if file_id not in self._files and self._path(file_id) is not None:
            async with self._hashing:
                with suppress(OSError):
                    await self._add_stored(file_id)
        if (shared := self._files.get(file_id)) is None:
            yield None
            return
        if len(shared.takers) < MAX_TAKERS:
            shared.takers.add(peer)
        shared.streams += 1
        self._downloaders.append(peer)
        try:
            yield shared
        finally:
            self._downloaders.remove(peer)
            shared.streams -= 1
            shared.closed_at = trio.current_time()

    async def _add_stored(self, file_id: bytes) -> None:
        """Open and hash a stored file, unless another stream has done so."""
        if file_id in self._files or (path := self._path(file_id)) is None:
            return
        with ExitStack() as on_failure:
            file = on_failure.enter_context(open_file(path))
            offsets, hashes = piece_offsets(file.seek(0, 2)), bytearray()
            for offset in offsets:
                hashes += piece_hash(read_at(file.fileno(), offsets.step, offset))
                self.bytes_sent += HASH_BYTES  # already now, so that this peer does not leave
                if offset % HASHED_AT_A_TIME < offsets.step:
                    await trio.lowlevel.checkpoint()
            on_failure.pop_all()
        self._add(file_id, file, PieceList(offsets.stop, bytes(hashes)), None)

    @contextmanager
    def share_download(
        self, file_id: bytes, path: Path, pieces: PieceList, held: Mask
    ) -> Iterator[SharedFile]:
        """Serve the ``held`` pieces of a download. Set ``is_complete`` to go on after the block."""
        shared = self._add(file_id, open_file(path), pieces, held)
        try:
            yield shared
        finally:
            if not shared.is_complete:
                self._remove(file_id)
            self.trim()

    def _add(
        self, file_id: bytes, file: FileIO, pieces: PieceList, held: Mask | None
    ) -> SharedFile:
        self._remove(file_id)
        shared = self._files[file_id] = SharedFile(
            file,
            pieces,
            np.ones(pieces.count, np.bool_) if held is None else held,
            PieceOffers(pieces.count, self._rng),
            is_complete=held is None,
            is_downloaded=held is not None,
        )
        return shared

    async def run(self) -> None:
        """Close abandoned files also while no round ends, as happens when the disk is full."""
        while True:
            await trio.sleep(MAX_ABSENCE / 10)
            self._close_unneeded()

    def _close_unneeded(self) -> None:
        """Close the files that nobody needs, since deleting an open file frees no space."""
        for file_id, shared in list(self._files.items()):
            if shared.is_complete and not shared.is_needed:
                self._remove(file_id)

    def trim(self, caught_up: Collection[PeerId] = ()) -> None:
        """Close the files that nobody needs, and the pinned files beyond the limits.

        Files with open streams stay first, and of these the oldest, whose downloads are furthest.

        Args:
            caught_up: peers that have taken part in the last round.
        """
        for shared in self._files.values():
            shared.takers.difference_update(caught_up)
        self._close_unneeded()
        room, slots = MAX_PINNED * self.checkpoint_size, MAX_PINNED_FILES
        for file_id, shared in sorted(self._files.items(), key=lambda item: _rank(item[1])):
            if not shared.is_complete or self._path(file_id) is not None:
                self._follow_replacement(file_id)
            elif slots and shared.pieces.size <= room:
                room, slots = room - shared.pieces.size, slots - 1
            else:
                self._remove(file_id)

    def _follow_replacement(self, file_id: bytes) -> None:
        """Switch to the stored copy of a download, and forget a file that was written again."""
        shared = self._files.get(file_id)
        if shared is None or not shared.is_complete or (path := self._path(file_id)) is None:
            return
        with suppress(OSError):
            if os.path.samestat(path.stat(), os.fstat(shared.file.fileno())):
                return
            if shared.is_downloaded:
                download, shared.file = shared.file, open_file(path)
                download.close()
            else:  # the old file was damaged, and so its piece list may be wrong
                self._remove(file_id)

    def _path(self, file_id: bytes) -> Path | None:
        """Return the stored file with an id; None if there is none."""
        patches = (path for path, patch in self._patches.stored.items() if patch.file_id == file_id)
        path = next(patches, None) or self._find_checkpoint(file_id)
        return path if path is not None and os.path.exists(path) else None

    def _remove(self, file_id: bytes) -> None:
        if (shared := self._files.pop(file_id, None)) is not None:
            shared.file.close()

    def close(self) -> None:
        """Close all files."""
        for file_id in list(self._files):
            self._remove(file_id)


def _rank(shared: SharedFile) -> tuple[bool, float]:
    return (False, 0.0) if shared.streams else (True, -shared.closed_at)
