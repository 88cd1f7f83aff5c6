"""Carries out the jobs of the mode ``reduce``, also while the user trains."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from functools import partial

import trio

from p2pfl_torrent.core.genesis import Genesis
from p2pfl_torrent.core.lifecycle.lifecycle import Lifecycle
from p2pfl_torrent.core.model.tensors import Arrays
from p2pfl_torrent.core.peers import Sign
from p2pfl_torrent.core.reduce.jobs import JobResult, average_chunks, files_read_by, sum_chunks
from p2pfl_torrent.core.reduce.masked_jobs import average_masked_chunks
from p2pfl_torrent.core.rounds import exchange_events as ev
from p2pfl_torrent.core.transfer.average_manifest import AveragedChunk, make_average_manifest
from p2pfl_torrent.core.transfer.manifest import Manifest, UpdateId
from p2pfl_torrent.core.user_events import PeerEvent
from p2pfl_torrent.exchange.exchange_driver import ExchangeDriver
from p2pfl_torrent.peer.owner_reports import refused_updates
from p2pfl_torrent.store import Checkpoints, Store

_Files = Mapping[tuple[UpdateId, int], memoryview]

SMALL_SUM_BYTES = 1 << 20  # summing these takes no longer than passing the job to a thread


class AverageWorker:
    """Takes the exchange machine's jobs, computes them in threads, and returns the results."""

    def __init__(
        self,
        *,
        genesis: Genesis,
        sign: Sign,
        store: Store,
        checkpoints: Checkpoints,
        exchange: ExchangeDriver,
        life: Lifecycle,
        emit: Callable[[PeerEvent], None],
    ) -> None:
        self._genesis = genesis
        self._sign = sign
        self._store = store
        self._layout = store.layout
        self._checkpoints = checkpoints
        self._exchange = exchange
        self._life = life
        self._emit = emit

    async def run(self) -> None:
        """Work until cancelled. Sums do not wait for averages: other members wait for them."""
        async with trio.open_nursery() as nursery:
            async for job in self._exchange.jobs:
                if isinstance(job, ev.AverageChunks):
                    nursery.start_soon(self._average, job)
                else:
                    await self._sum(job)

    async def _sum(self, job: ev.SumChunks) -> None:
        update = UpdateId(job.request.update)
        chunks = job.request.chunks
        if sum(self._layout.chunks[chunk].payload_bytes for chunk in chunks) <= SMALL_SUM_BYTES:
            await self._exchange.disk_writer.wait_until_written()
            sums = sum_chunks(job, self._layout, self._read(update, chunks))
        else:
            files = await self._map((update, chunk) for chunk in chunks)
            by_chunk = {chunk: file for (_, chunk), file in (files or {}).items()}
            sums = await trio.to_thread.run_sync(sum_chunks, job, self._layout, by_chunk)
        self._exchange.feed(ev.ChunksSummed(job.peer, sums))

    def _read(self, update: UpdateId, chunks: Iterable[int]) -> dict[int, memoryview]:
        """Read stored chunks, which for small ones is faster than to map them."""
        known = self._exchange.machine.registry.get(update)
        if known is None:
            return {}
        files = {k: memoryview(bytearray(known.manifest.entries[k].size)) for k in chunks}
        for chunk, file in files.items():
            self._store.read(update, chunk, 0, file)
        return files

    async def _average(self, job: ev.AverageChunks) -> None:
        files = await self._map(files_read_by(job))
        if files is None or job.round != self._life.round:
            return  # the round is over, and nobody waits for the result
        base_hash, start = self._life.base_hash, self._checkpoints.load(job.round - 1)
        result = await self._compute(job, files, start)
        for refusal in refused_updates(result.refused, job.round):
            self._emit(refusal)
        manifest = None
        if result.averages:
            make_manifest = partial(
                make_average_manifest,
                result.averages,
                layout=self._layout,
                swarm=self._genesis.swarm_id,
                round=job.round,
                signer=self._exchange.machine.local,
                base_hash=base_hash,
                sign=self._sign,
                level=job.level,
            )
            manifest = await trio.to_thread.run_sync(make_manifest)
            await self._exchange.disk_writer.retry(partial(self._save, manifest, result.averages))
        self._exchange.feed(ev.ChunksAveraged(job.round, manifest, job.level))

    async def _compute(self, job: ev.AverageChunks, files: _Files, start: Arrays) -> JobResult:
        def read(update: UpdateId, chunk: int) -> memoryview:
            return files[update, chunk]

        if self._life.sums is not None:
            return await average_masked_chunks(job, self._layout, self._life.sums, read, start)
        terms = self._genesis.terms
        return await trio.to_thread.run_sync(average_chunks, job, self._layout, terms, read, start)

    async def _map(self, chunks: Iterable[tuple[UpdateId, int]]) -> _Files | None:
        """Map stored chunks, so that they stay readable; None if one was deleted already."""
        await self._exchange.disk_writer.wait_until_written()
        wanted = defaultdict(list)
        for update, chunk in chunks:
            wanted[update].append(chunk)
        if not all(update in self._exchange.machine.registry for update in wanted):
            return None
        return {
            (update, chunk): file
            for update in wanted
            for chunk, file in self._store.chunks(update, wanted[update]).items()
        }

    async def _save(self, manifest: Manifest, averages: Mapping[int, AveragedChunk]) -> None:
        """Store signed averages. It does not wait, so no new round can delete them meanwhile."""
        self._store.put_manifest(manifest)
        for chunk, average in averages.items():
            self._store.write(manifest.update, chunk, 0, average.file)
            self._store.complete_chunk(manifest.update, chunk, manifest.owner)
        self._store.flush()
