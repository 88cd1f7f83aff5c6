"""What changes in the mode ``reduce`` if updates are masked for secure sums."""

from __future__ import annotations

from p2pfl_torrent.core.exchange import exchange_events as ev
from p2pfl_torrent.core.model.chunk_values import ChunkReader
from p2pfl_torrent.core.model.chunking import Layout
from p2pfl_torrent.core.model.tensors import Arrays
from p2pfl_torrent.core.routes.reduce.jobs import JobResult, averaged_chunk, copy_averages
from p2pfl_torrent.core.secure_sums.secure_rounds import OpenedAverage, SecureRounds
from p2pfl_torrent.core.transfer.average_manifest import AveragedChunk


async def average_masked_chunks(
    job: ev.AverageChunks, layout: Layout, sums: SecureRounds, read: ChunkReader, start: Arrays
) -> JobResult:
    """Do the same as ``average_chunks`` for masked updates. Averages are copied, not checked."""
    result = JobResult(copy_averages(job, read))
    led = [task for task in job.tasks if task.check is None]
    files = {
        task.chunk: {owner: read(update, task.chunk) for owner, update, _ in task.sources if update}
        for task in led
    }
    opened = await sums.average(job.round, files, start)
    result.averages |= await sums.runtime.compute(
        lambda: {
            task.chunk: _encode(layout.averages, job.round, task, opened.get(task.chunk), start)
            for task in led
        }
    )
    return result


def _encode(
    layout: Layout, round: int, task: ev.ChunkTask, opened: OpenedAverage | None, start: Arrays
) -> AveragedChunk:
    """Make the file of an average; that of no updates if the sum was not opened."""
    if opened is None:
        return averaged_chunk(layout, round, task.chunk, None, start, ())
    counted = tuple(
        update for owner, update, _ in task.sources if update and owner in opened.owners
    )
    return averaged_chunk(layout, round, task.chunk, opened.slices, start, counted, opened.weight)
