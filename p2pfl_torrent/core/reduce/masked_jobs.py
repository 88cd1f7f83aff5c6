"""What changes in the mode ``reduce`` if updates are masked for secure sums."""

from __future__ import annotations

from p2pfl_torrent.core.model.chunk_values import ChunkReader
from p2pfl_torrent.core.model.chunking import Layout, encode_plain_slices
from p2pfl_torrent.core.model.tensors import Arrays
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.reduce.jobs import JobResult, copy_averages, zero_slices
from p2pfl_torrent.core.rounds import exchange_events as ev
from p2pfl_torrent.core.rounds.round_closing import common_start
from p2pfl_torrent.core.secure_sums.secure_rounds import OpenedAverage, SecureRounds
from p2pfl_torrent.core.transfer.average_manifest import AveragedChunk
from p2pfl_torrent.core.transfer.update_registry import UpdateRegistry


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
        lambda: {task.chunk: _encode(layout, task, opened.get(task.chunk)) for task in led}
    )
    return result


def _encode(layout: Layout, task: ev.ChunkTask, opened: OpenedAverage | None) -> AveragedChunk:
    """Make the file of an average; that of no updates if the sum was not opened."""
    opened = opened or OpenedAverage(zero_slices(layout, task.chunk), frozenset())
    counted = (update for owner, update, _ in task.sources if update and owner in opened.owners)
    return AveragedChunk(encode_plain_slices(layout, task.chunk, opened.slices), tuple(counted))


def start_of_most(
    close: ev.CloseRound, registry: UpdateRegistry, layout: Layout, base_hash: bytes
) -> tuple[bytes, list[PeerId]] | None:
    """Return the start weights from which to take the chunks without an average, and their owners.

    Only updates of equal weights can be summed. If members kept their different weights, too few
    might ever agree again.

    Returns:
        None if no chunk lacks an average, or if most members started from ``base_hash``.
    """
    if not layout.is_masked or len(close.averages or ()) == len(layout.chunks):
        return None
    found = (registry.find(owner, close.round) for owner in registry.publishers(close.round))
    headers = [known.manifest.header for known in found if known is not None]
    start = common_start(headers)
    if start is None or start == base_hash:
        return None
    return start, sorted(PeerId(header.owner) for header in headers if header.base_hash == start)
