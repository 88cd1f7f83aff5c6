"""Stores updates: an index in ``chunks.sqlite``, and their chunks in ``UpdateFiles``.

The database says which chunks are complete. After a restart their hashes are checked again, so a
kill at any moment loses no verified data. A power cut may lose chunks, but neither a finished round
nor the manifest that this peer has published.
"""

import os
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from pathlib import Path

from p2pfl_torrent.core.errors import DiskFullError, RemoteProtocolError
from p2pfl_torrent.core.exchange.update_retention import expired
from p2pfl_torrent.core.model.chunking import Layout
from p2pfl_torrent.core.model.update_id import UpdateId
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.transfer.bitfield import Bitfield
from p2pfl_torrent.core.transfer.manifest import Manifest
from p2pfl_torrent.store.database import QUARANTINED_NAME, Database
from p2pfl_torrent.store.mapped import write_all
from p2pfl_torrent.store.store_errors import StoreError, storage_error
from p2pfl_torrent.store.update_files import UpdateFiles
from p2pfl_torrent.system.files import open_descriptor, read_file, remove, sync_directory, sync_file

CHUNKS_PER_TRANSACTION = 64  # complete chunks that are written to the database at once
PUBLISHED = "published.manifest"  # file with the manifest that this peer published last

Decode = Callable[[bytes], Manifest]
"""Decodes and verifies a stored manifest; RemoteProtocolError if it is invalid."""


class Store:
    """A peer's updates and finished rounds, in a directory that is ``locked``; for one thread.

    If the disk is full, methods raise DiskFullError. Changes to the index take effect nevertheless,
    and are written by a later call or by ``flush``. Chunk bytes must be written again.

    Attributes:
        published: the update that this peer published last.

    Args:
        keep_rounds: finished rounds whose updates are kept for other peers; at least max_staleness,
            so that a late update can still be merged.
        fill_max_age: rounds for which an owner's last received chunk may replace a missing one.
        saves_space: whether to keep no files for reuse.
        is_durable: False in a temporary state directory, which need not survive a power cut.
        is_packed: whether this peer fetches only a share of an update; see ``UpdateFiles``.

    Raises:
        DamagedError: the database is damaged; call ``quarantine`` to start with a new one.
        StoreError: the directory cannot be written, or belongs to another swarm.
    """

    def __init__(
        self,
        state_dir: Path,
        layout: Layout,
        *,
        swarm: bytes,
        keep_rounds: int,
        fill_max_age: int,
        decode: Decode,
        saves_space: bool = False,
        is_durable: bool = True,
        is_packed: Callable[[Manifest], bool] = lambda manifest: False,
    ) -> None:
        self.layout = layout
        self.saves_space = saves_space
        self.is_durable = is_durable
        self.state_dir = state_dir
        self._is_packed = is_packed
        self._keep_rounds = max(1, keep_rounds)
        self._fill_max_age = fill_max_age
        try:
            (state_dir / "updates").mkdir(parents=True, exist_ok=True)
        except OSError as error:
            raise StoreError(
                f"{state_dir} cannot be written ({error}): choose another state_dir."
            ) from error
        self._manifests: dict[UpdateId, Manifest] = {}
        self._complete: dict[UpdateId, Bitfield] = {}
        self._files = UpdateFiles(state_dir / "updates", layout.block_size)
        self._num_unwritten = 0  # complete chunks that are not in the database yet
        self._unwritten_manifests: set[UpdateId] = set()
        self.published: UpdateId | None = None
        self._is_published_durable = False  # whether the directory entry of PUBLISHED is on disk
        self._db = Database(state_dir, swarm)
        try:
            self._load(decode)
            self.flush()
        except BaseException:
            self._db.close()
            raise

    def __enter__(self) -> Store:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close all files, so that another process can use the directory."""
        try:
            self._files.close()
            with suppress(DiskFullError):  # chunks missing in the database are found by their hash
                self.flush()
        finally:
            self._db.close()

    def _load(self, decode: Decode) -> None:
        """Load the index, and delete its damaged rows and files without a manifest."""
        for identity, encoded in self._db.query(
            "SELECT id, encoded FROM manifests ORDER BY round, owner"
        ):
            try:
                manifest = decode(encoded)
                if manifest.update != identity:
                    raise RemoteProtocolError("manifest is stored under another id")
            except RemoteProtocolError:  # a damaged row: the update is downloaded again
                self._db.enqueue("DELETE FROM manifests WHERE id = ?", identity)
                continue
            self._load_update(manifest)
            self._files.locate_chunks(manifest.update)
            for (chunk,) in self._db.query("SELECT chunk FROM chunks WHERE manifest = ?", identity):
                self._complete[manifest.update].add(chunk)
        self._load_published(decode)
        self._files.delete_strays()

    def _load_published(self, decode: Decode) -> None:
        """Load the update that was published last, even if the database has lost it."""
        try:
            manifest = decode(read_file(self.state_dir / PUBLISHED))
        except OSError, RemoteProtocolError:  # none, or a partial write before publishing
            return
        self.published = manifest.update
        self._add_manifest(manifest)

    def _add_manifest(self, manifest: Manifest) -> None:
        """Add an update to the index in memory and, with the next transaction, on disk."""
        if manifest.update not in self._manifests:
            self._load_update(manifest)
            row = (manifest.update, manifest.round, manifest.owner, manifest.encode())
            self._db.enqueue("INSERT OR IGNORE INTO manifests VALUES (?, ?, ?, ?)", *row)
            self._unwritten_manifests.add(manifest.update)

    def _load_update(self, manifest: Manifest) -> None:
        """Add an update to the index in memory, without any complete chunk."""
        self._manifests[manifest.update] = manifest
        self._files.add(manifest, is_packed=self._is_packed(manifest))
        self._complete[manifest.update] = Bitfield(len(manifest.entries))

    def flush(self) -> None:
        """Write the changes to the index that are not on disk yet.

        Raises:
            DiskFullError: the disk is still full.
            StoreError: the disk fails, or the database is damaged.
        """
        self._db.flush()
        self._num_unwritten = 0
        self._unwritten_manifests.clear()

    # --- manifests ---------------------------------------------------------------------------

    def put_manifest(self, manifest: Manifest) -> None:
        """Store a manifest. This must precede all other calls for the update.

        That of an update is on disk when this returns. A round has hundreds of manifests of
        averages, with a few chunks each: they are written together, before the first bytes of any
        of them.
        """
        self._add_manifest(manifest)
        if not manifest.has_averages:
            self.flush()

    def publish(self, manifest: Manifest) -> None:
        """Store this peer's own manifest before it is published, separately from the database.

        After a restart the peer must publish the same manifest again: a second one for the same
        round would look like cheating. May be called in another thread.

        Raises:
            DiskFullError: the disk is full.
            StoreError: the disk fails.
        """
        if self.is_durable:
            self._write_published(manifest)
        self.published = manifest.update

    def _write_published(self, manifest: Manifest) -> None:
        path, data = self.state_dir / PUBLISHED, manifest.encode()
        try:
            descriptor = open_descriptor(path, os.O_WRONLY | os.O_CREAT)
            try:
                write_all(descriptor, data, 0)  # in place: a partial write was never published
                os.ftruncate(descriptor, len(data))
                sync_file(descriptor, with_times=False)
            finally:
                os.close(descriptor)
            if not self._is_published_durable:  # the last process may have been killed before this
                sync_directory(self.state_dir)
                self._is_published_durable = True
        except OSError as error:
            raise storage_error(path, error) from error

    def manifests(self) -> list[Manifest]:
        """All stored manifests, oldest round first."""
        return sorted(self._manifests.values(), key=lambda m: (m.round, m.owner))

    # --- chunk bytes -------------------------------------------------------------------------

    def write(
        self, update: UpdateId, chunk: int, offset: int, data: bytes | bytearray | memoryview
    ) -> None:
        """Write verified bytes at an offset in a chunk.

        Raises:
            DiskFullError: the disk is full; write them again later.
            StoreError: the disk fails.
        """
        if update in self._unwritten_manifests:  # after a kill, a file without one is deleted
            with suppress(DiskFullError):  # it stays queued, and the bytes may still fit
                self.flush()
        self._files.write(update, chunk, offset, data)

    def read(self, update: UpdateId, chunk: int, offset: int, into: memoryview) -> None:
        """Fill ``into`` with the bytes of a chunk from ``offset``.

        Raises:
            StoreError: the file is shorter than it should be.
        """
        self._files.read(update, chunk, offset, into)

    def chunk(self, update: UpdateId, chunk: int) -> memoryview:
        """Return a complete chunk as a read-only view of the memory-mapped file."""
        return self.chunks(update, (chunk,))[chunk]

    def chunks(self, update: UpdateId, chunks: Collection[int]) -> dict[int, memoryview]:
        """Return one or more complete chunks as ``chunk`` does, but with one mapping for all."""
        return self._files.map(update, chunks)

    def verified_blocks(self, update: UpdateId, chunk: int) -> Bitfield:
        """Hash the blocks of a chunk again, correct the index, and return the undamaged blocks.

        A damaged or missing chunk is no longer complete, and one whose blocks are all correct is.
        """
        blocks = self._files.correct_blocks(update, chunk)
        if blocks.complete and chunk not in self._complete[update]:
            # A kill came before the database was written, so the chunk's source is unknown.
            self.complete_chunk(update, chunk, source=PeerId(""))
        elif not blocks.complete and chunk in self._complete[update]:
            self._db.enqueue("DELETE FROM chunks WHERE manifest = ? AND chunk = ?", update, chunk)
            self._complete[update].discard(chunk)
        return blocks

    def complete_chunk(self, update: UpdateId, chunk: int, source: PeerId) -> None:
        """Record that all blocks of a chunk are stored and verified.

        The record is written to the database with the next transaction, or after
        ``CHUNKS_PER_TRANSACTION`` chunks, since a transaction takes half a millisecond. If a kill
        comes first, ``verified_blocks`` finds the chunk by its hashes.

        Args:
            source: the peer from which the chunk was received.
        """
        row = (update, chunk, self._manifests[update].entries[chunk].size, source)
        self._db.enqueue("INSERT OR REPLACE INTO chunks VALUES (?, ?, ?, ?)", *row)
        self._complete[update].add(chunk)
        self._num_unwritten += 1
        if self._num_unwritten >= CHUNKS_PER_TRANSACTION:
            self.flush()

    def recorded_chunks(self, update: UpdateId) -> frozenset[int]:
        """Chunks that are complete by the index. ``verified_blocks`` checks that they still are."""
        return frozenset(self._complete[update])

    # --- rounds ------------------------------------------------------------------------------

    def merged_updates(self) -> dict[UpdateId, int]:
        """Updates that were merged into an aggregate, with the round of that aggregate."""
        return dict(self._db.query("SELECT manifest, round FROM counted"))

    def finish_round(
        self,
        round: int,
        closed_by: str,
        model_hash: bytes,
        report: bytes,
        merged_updates: Iterable[UpdateId],
    ) -> None:
        """Record a finished round, whose checkpoint must have been written. Its row stays.

        This waits for the disk, because the next round deletes the checkpoints of earlier rows.
        """
        row = (round, closed_by, model_hash, report)
        self._db.enqueue("INSERT OR REPLACE INTO rounds VALUES (?, ?, ?, ?)", *row)
        self._db.end_round()
        self.record_merged(dict.fromkeys(merged_updates, round))
        remove(self.state_dir / QUARANTINED_NAME)

    def record_merged(self, merged_updates: Mapping[UpdateId, int]) -> None:
        """Record which updates were merged, here or into a state downloaded from another peer.

        Args:
            merged_updates: for each update, the round of the aggregate that contains it.
        """
        for update, round in merged_updates.items():
            self._db.enqueue("INSERT OR REPLACE INTO counted VALUES (?, ?)", update, round)
        self.flush()

    @property
    def lost_rounds(self) -> bool:
        """Whether a damaged database was quarantined, and no round was finished since."""
        return (self.state_dir / QUARANTINED_NAME).exists()

    def closed_by(self, round: int) -> str | None:
        """How a finished round was closed; None if it is not finished."""
        rows = self._db.query("SELECT closed_by FROM rounds WHERE round = ?", round)
        return rows[0][0] if rows else None

    def last_round(self) -> tuple[int, bytes] | None:
        """The last finished round and its model hash."""
        rows = self._db.query("SELECT round, model_hash FROM rounds ORDER BY round DESC LIMIT 1")
        return (rows[0][0], rows[0][1]) if rows else None

    def last_rounds(self, count: int) -> list[tuple[int, bytes]]:
        """The last finished rounds with their model hashes, the latest first."""
        query = "SELECT round, model_hash FROM rounds ORDER BY round DESC LIMIT ?"
        return [(round, model_hash) for round, model_hash in self._db.query(query, count)]

    def last_reports(self, count: int) -> list[bytes]:
        """The reports of the last finished rounds, as passed to ``finish_round``."""
        query = "SELECT report FROM rounds ORDER BY round DESC LIMIT ?"
        return [report for (report,) in self._db.query(query, count)]

    def find_round(self, model_hash: bytes) -> int | None:
        """The last finished round that ended with these weights; None if there is none."""
        query = "SELECT round FROM rounds WHERE model_hash = ? ORDER BY round DESC LIMIT 1"
        rows = self._db.query(query, model_hash)
        return rows[0][0] if rows else None

    def prune(self, round: int) -> list[UpdateId]:
        """Delete updates that ``round`` needs neither to serve them nor to replace missing chunks.

        To be called when the round begins. Returns the deleted updates.
        """
        updates = [(manifest, self._complete[u]) for u, manifest in self._manifests.items()]
        pruned = expired(updates, round, self._keep_rounds, self._fill_max_age)
        self._files.delete_spares()  # they were not needed for a whole round
        self._db.enqueue(  # updates in downloaded weights, which were never stored here
            "DELETE FROM counted WHERE round < ? AND manifest NOT IN (SELECT id FROM manifests)",
            round - self._keep_rounds,
        )
        self._forget(pruned, reuses_files=not self.saves_space)
        return pruned

    def delete_files(self, updates: Iterable[UpdateId]) -> None:
        """Delete the chunks of updates, and keep their manifests."""
        known = [update for update in updates if update in self._manifests]
        for update in known:
            self._db.enqueue("DELETE FROM chunks WHERE manifest = ?", update)
        self._release_files(known, reuses_files=not self.saves_space)
        for update in known:
            self._load_update(self._manifests[update])

    def delete_spares(self) -> None:
        """Delete the files that were kept for reuse."""
        self._files.delete_spares()

    def forget(self, updates: Iterable[UpdateId]) -> None:
        """Delete updates, for instance one of this peer that was never published."""
        self._forget(updates, reuses_files=False)

    def _forget(self, updates: Iterable[UpdateId], *, reuses_files: bool) -> None:
        known = [update for update in updates if update in self._manifests]
        for update in known:
            self._db.enqueue("DELETE FROM manifests WHERE id = ?", update)
            self._db.enqueue("DELETE FROM counted WHERE manifest = ?", update)
        self._release_files(known, reuses_files=reuses_files)
        for update in known:
            del self._manifests[update], self._complete[update]

    def _release_files(self, known: Iterable[UpdateId], *, reuses_files: bool) -> None:
        """Write the index first, so that it never lists chunks of a file that is gone."""
        try:
            self.flush()
        except DiskFullError:  # deleting the files makes room; the rows are deleted later
            self._files.delete_spares()
            reuses_files = False
        for update in known:
            if reuses_files:
                self._files.keep_for_reuse(update, self._complete[update])
            else:
                self._files.delete(update)
