"""The state directory and the worker threads, as the stages of a round use them."""

import os
import threading
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path

import trio

from p2pfl_torrent.core.exchange import exchange_events as ev
from p2pfl_torrent.core.exchange.waiting import transfer_seconds
from p2pfl_torrent.core.model.server_optimizers import SliceWriter
from p2pfl_torrent.core.model.tensors import Arrays, ModelSpec
from p2pfl_torrent.core.model.update_id import UpdateId
from p2pfl_torrent.core.round.context import CheckpointDraft, File, FileParts, Outcome
from p2pfl_torrent.core.round.round_merger import MergedRound
from p2pfl_torrent.core.round_report import RoundReport
from p2pfl_torrent.core.transfer.average_manifest import AveragedChunk
from p2pfl_torrent.core.transfer.manifest import Manifest
from p2pfl_torrent.core.user_events import PeerEvent, WarningIssued
from p2pfl_torrent.drivers.disk_writer import DiskWriter
from p2pfl_torrent.drivers.exchange_driver import ExchangeDriver
from p2pfl_torrent.learning.subnormals import call_with_subnormals
from p2pfl_torrent.peer.member.stored_swarm import StoredSwarm
from p2pfl_torrent.peer.weights.base_models import BaseModels
from p2pfl_torrent.store import Checkpoints, StoreError
from p2pfl_torrent.store.checkpoints import CheckpointWriter
from p2pfl_torrent.store.kept_arrays import StoredArrays, copy_arrays
from p2pfl_torrent.store.stored_seals import encode_finished, save_own_seal
from p2pfl_torrent.system.processes import worker_threads

# Bytes of an update between two pauses for other tasks: some milliseconds. On a peer that is busy
# receiving, each pause is long, and all members wait for this update.
WRITTEN_AT_A_TIME = 4 << 20
ENCODED_AT_A_TIME = 256 << 10  # bytes; for less, passing the work to a thread takes longer
MIN_PARALLEL_BYTES = 512 << 10  # of a chunk; with less, threads mostly wait for Python's lock
MAX_PARALLEL_BYTES = 128 << 20  # of the chunks in work; coding needs some ten times as much memory


class PeerStorage:
    """Implements ``core.round.context.Storage`` and ``Drafting``, which describe the methods."""

    def __init__(
        self,
        stored: StoredSwarm,
        exchange: ExchangeDriver,
        bases: BaseModels,
        emit: Callable[[PeerEvent], None],
    ) -> None:
        self._emit = emit
        self._plan = stored.plan
        self._state_dir = stored.directory
        self._store = stored.store
        self._checkpoints = stored.checkpoints
        self._exchange = exchange
        self._machine = exchange.machine
        self._disk_writer = exchange.disk_writer
        self._bases = bases

    async def compute[T](self, function: Callable[[], T], *, shield: bool = False) -> T:
        with trio.CancelScope(shield=shield):
            return await trio.to_thread.run_sync(call_with_subnormals, function)
        raise AssertionError("nothing cancels the scope")

    async def write[T](self, function: Callable[[], T]) -> T:
        return await self._disk_writer.run_in_thread(call_with_subnormals, function)

    def map_chunks[Item, T](
        self, function: Callable[[Item], T], chunks: Sequence[Item]
    ) -> Iterator[T]:
        largest = self._plan.layout.largest_chunk_bytes
        threads = min(worker_threads(), len(chunks), MAX_PARALLEL_BYTES // max(1, largest))
        if threads < 2 or largest < MIN_PARALLEL_BYTES:
            return map(function, chunks)
        return map_in_threads(function, chunks, threads)

    def random_bytes(self, count: int) -> bytes:
        return os.urandom(count)

    def kept(self, name: str, spec: ModelSpec) -> StoredArrays:
        return StoredArrays(
            self._state_dir, name, spec, self._warn_of_dropped, is_durable=self._store.is_durable
        )

    def copy(self, spec: ModelSpec, arrays: Arrays) -> Arrays:
        return copy_arrays(spec, arrays, str(self._state_dir))

    def _warn_of_dropped(self, path: Path) -> None:
        message = (
            f"{path} was damaged, and has been dropped. The run goes on without what this peer "
            "had kept in it for the next round. Check the disk."
        )
        self._emit(WarningIssued("damaged file", message))

    # --- weights -----------------------------------------------------------------------------

    def checkpoint(self, round: int) -> Arrays:
        return self._checkpoints.load(round)

    def has_checkpoint(self, round: int) -> bool:
        return self._checkpoints.path(round).exists()

    async def check_checkpoint(self, round: int, expected: bytes) -> None:
        try:
            await self.compute(partial(self._checkpoints.load, round, expected))
        except StoreError:
            others = self._machine.live.keys() - {self._machine.local}
            seconds = transfer_seconds(self._machine.round_terms, self._plan.state.nbytes)
            state = await self._bases.fetch_result(round, expected, others, seconds)
            if state is None:
                raise
            await self.write(partial(self._checkpoints.save, round, state))
            path = self._checkpoints.path(round)
            message = f"{path} was damaged, and has been downloaded again. Check the disk."
            self._emit(WarningIssued("damaged checkpoint", message))

    async def write_checkpoint[T](
        self, round: int, fill: Callable[[SliceWriter], T]
    ) -> tuple[T, bytes]:
        def write() -> tuple[T, bytes]:
            with self._checkpoints.open_writer(round) as draft:
                result = fill(draft.write_slice), draft.model_hash()
            self._checkpoints.prune(self._plan.kept_checkpoints)
            return result

        await self._disk_writer.wait_until_written()
        if self._plan.shares_averages:  # nothing more arrives that could reuse them
            self._store.delete_spares()
        return await self.write(write)

    def draft_checkpoint(self, round: int) -> CheckpointDraft:
        return _Draft(self._checkpoints, round, self._plan.kept_checkpoints, self._disk_writer)

    async def wait_in_exchange(self, condition: Callable[[], bool]) -> Outcome | None:
        exchange = self._exchange
        await exchange.wait_until(lambda: exchange.outcome is not None or condition())
        return exchange.outcome

    async def base(self, manifest: Manifest) -> Arrays | None:
        return await self._bases.load(manifest.header.base_hash)

    async def record_round(
        self, report: RoundReport, close: ev.CloseRound | None, merged: MergedRound | None
    ) -> None:
        """Record a round as finished; see ``round_runner.RecordRound``."""
        store, machine = self._store, self._machine
        counted = [each.manifest.update for each in close.contributions] if close else []

        def record() -> None:
            store.record_merged(machine.registry.merged_before(machine.round))

        await self._disk_writer.record(record)
        stored = encode_finished(close)
        new_hash = bytes.fromhex(report.model_hash)
        await self._disk_writer.record(
            partial(store.finish_round, report.round, report.closed_by, new_hash, stored, counted)
        )

    # --- updates and averages ----------------------------------------------------------------

    def read(self, update: UpdateId, chunk: int) -> File:
        return self._store.chunk(update, chunk)

    async def hold(
        self, chunks: Iterable[tuple[UpdateId, int]]
    ) -> Mapping[tuple[UpdateId, int], File] | None:
        await self._disk_writer.wait_until_written()
        wanted = defaultdict(list)
        for update, chunk in chunks:
            wanted[update].append(chunk)
        if not all(map(self._machine.registry.has_files, wanted)):
            return None
        return {
            (update, chunk): file
            for update in wanted
            for chunk, file in self._store.chunks(update, wanted[update]).items()
        }

    async def store_update(self, manifest: Manifest, encode: Callable[[int], FileParts]) -> None:
        await self._disk_writer.retry(partial(self._store_update, manifest, encode))

    async def _store_update(self, manifest: Manifest, encode: Callable[[int], FileParts]) -> None:
        store, update, since_pause = self._store, manifest.update, 0
        compression = self._plan.layout.compression
        are_views = compression.is_plain or compression.is_layered  # a thread would cost more
        store.put_manifest(manifest)
        try:
            encoded: dict[int, FileParts] = {}
            for index in range(len(manifest.entries)):
                if not encoded:
                    some = partial(_encode_some, manifest, encode, index)
                    encoded = some() if are_views else await self.compute(some)
                offset = 0
                for part in encoded.pop(index):
                    for begin in range(0, len(part), WRITTEN_AT_A_TIME):
                        piece = part[begin : begin + WRITTEN_AT_A_TIME]
                        store.write(update, index, offset + begin, piece)
                        since_pause += len(piece)
                        if since_pause >= WRITTEN_AT_A_TIME:
                            since_pause = 0
                            await trio.lowlevel.checkpoint()
                    offset += len(part)
                store.complete_chunk(update, index, manifest.owner)
            store.flush()
            await trio.to_thread.run_sync(store.publish, manifest)
        except BaseException:
            store.forget([update])  # nobody knows of it, and there may be another
            raise

    async def store_averages(
        self, manifest: Manifest, averages: Mapping[int, AveragedChunk]
    ) -> None:
        async def save() -> None:  # does not wait, so no new round can delete them meanwhile
            self._store.put_manifest(manifest)
            for chunk, average in averages.items():
                self._store.write(manifest.update, chunk, 0, average.file)
                self._store.complete_chunk(manifest.update, chunk, manifest.owner)
            self._store.flush()

        await self._disk_writer.retry(save)

    async def store_seal(self, wire: bytes) -> None:
        if self._store.is_durable:
            await self.write(partial(save_own_seal, self._state_dir, wire))

    def delete_files(self, updates: Collection[UpdateId]) -> None:
        self._disk_writer.discard(updates)
        self._store.delete_files(updates)


class _Draft:
    """Implements ``core.round.context.CheckpointDraft``."""

    def __init__(
        self, checkpoints: Checkpoints, round: int, num_kept: int, disk_writer: DiskWriter
    ) -> None:
        self._checkpoints = checkpoints
        self._round = round
        self._num_kept = num_kept
        self._disk_writer = disk_writer
        self._writer: CheckpointWriter | None = None
        self._block = ExitStack()  # of ``open_writer``, which stays open between the steps

    async def add[T](self, fill: Callable[[SliceWriter], T]) -> T:
        def add() -> T:
            with self._block as block:
                writer = self._open_in(block)
                result = fill(writer.write_slice)
                writer.catch_up()
                self._block = block.pop_all()
            return result

        return await self._run(add)

    async def finish[T](self, fill: Callable[[SliceWriter], T]) -> tuple[T, bytes]:
        def finish() -> tuple[T, bytes]:
            with self._block as block:
                writer = self._open_in(block)
                result = fill(writer.write_slice), writer.model_hash()
            self._checkpoints.prune(self._num_kept)
            return result

        return await self._run(finish)

    def discard(self) -> None:
        with suppress(_DiscardedError, StoreError), self._block:  # the next start deletes the rest
            raise _DiscardedError

    def _open_in(self, block: ExitStack) -> CheckpointWriter:
        if self._writer is None:
            self._writer = block.enter_context(self._checkpoints.open_writer(self._round))
        return self._writer

    async def _run[T](self, step: Callable[[], T]) -> T:
        await self._disk_writer.wait_until_written()
        return await trio.to_thread.run_sync(call_with_subnormals, step)


class _DiscardedError(Exception):
    """Ends the block of ``open_writer`` without a checkpoint."""


def map_in_threads[Item, T](
    function: Callable[[Item], T], items: Sequence[Item], threads: int
) -> Iterator[T]:
    """Yield a function's results in order. At most ``threads`` further ones are begun meanwhile."""
    if not threading.main_thread().is_alive():  # Python's executors refuse work from then on
        yield from map(function, items)
        return
    with ThreadPoolExecutor(threads, "p2pfl-torrent coding") as pool:
        yield from pool.map(function, items, buffersize=threads)


def _encode_some(
    manifest: Manifest, encode: Callable[[int], FileParts], first: int
) -> dict[int, FileParts]:
    """Encode the files from ``first`` on, as many as are worth passing to a thread."""
    files, size = {}, 0
    for index in range(first, len(manifest.entries)):
        files[index] = encode(index)
        size += manifest.entries[index].size
        if size >= ENCODED_AT_A_TIME:
            break
    return files
