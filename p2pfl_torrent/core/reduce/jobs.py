"""The arithmetic that the machine asks for. It takes time, so a real peer runs it in a thread."""

from __future__ import annotations

import functools
from collections.abc import Mapping
from dataclasses import dataclass, field, replace

import numpy as np

from p2pfl_torrent.core.errors import RemoteProtocolError
from p2pfl_torrent.core.genesis import Terms
from p2pfl_torrent.core.model.aggregation import AggregationPlan
from p2pfl_torrent.core.model.aggregators import make_aggregator
from p2pfl_torrent.core.model.chunk_values import ChunkReader, RefusedChunk
from p2pfl_torrent.core.model.chunking import Layout, decode_plain_chunk, encode_plain_slices
from p2pfl_torrent.core.model.tensors import NUMPY_DTYPES, Array, Arrays
from p2pfl_torrent.core.reduce.check_sums import RandomSums
from p2pfl_torrent.core.rounds import exchange_events as ev
from p2pfl_torrent.core.transfer.average_manifest import AveragedChunk
from p2pfl_torrent.core.transfer.manifest import Level, UpdateId
from p2pfl_torrent.core.transfer.messages import Sums


@dataclass(slots=True)
class JobResult:
    """The averages to sign.

    Attributes:
        averages: by chunk. One that did not pass its check is missing.
        refused: chunks of updates that were left out because their values are invalid.
    """

    averages: dict[int, AveragedChunk] = field(default_factory=dict)
    refused: list[RefusedChunk] = field(default_factory=list)


def is_linear(terms: Terms) -> bool:
    """Whether a swarm's averages are weighted means, so that sums can check them.

    Masked updates have no such check: sums of a single update would reveal it.
    """
    if terms.secure_sums is not None:
        return False
    aggregator = make_aggregator(terms.aggregator, terms.aggregation)
    return aggregator.is_weighted and aggregator.combine is None and not terms.clip_norm


def files_read_by(job: ev.AverageChunks) -> list[tuple[UpdateId, int]]:
    """The stored chunks that ``average_chunks`` reads for a job."""
    files = []
    for task in job.tasks:
        updates = updates_of(task)
        if task.check is not None:
            updates = [task.check.average, *(u for u in updates if u not in task.check.sums)]
        files += [(update, task.chunk) for update in updates]
    return files


def average_chunks(
    job: ev.AverageChunks, layout: Layout, terms: Terms, read: ChunkReader, start: Arrays
) -> JobResult:
    """Compute or check the averages of a job.

    Args:
        start: the weights at the start of the round.
    """
    if job.level is Level.COPY:
        return JobResult(copy_averages(job, read))
    result = JobResult()
    sums_for = functools.cache(functools.partial(RandomSums, layout))
    for task in job.tasks:
        if task.check is not None and _passes(task, task.check, sums_for(task.check.seed), read):
            file = read(task.check.average, task.chunk)
            result.averages[task.chunk] = AveragedChunk(file, tuple(updates_of(task)))
    sources = {task.chunk: task.sources for task in job.tasks if task.check is None}
    # A server optimizer takes its step later, at every peer.
    rule = replace(make_aggregator(terms.aggregator, terms.aggregation), optimizer=None)
    plan = AggregationPlan(layout, sources, rule, clip_norm=terms.clip_norm)
    for chunk, slices, refused in plan.merge_each(read, start):
        left_out = {each.owner for each in refused}
        counted = [u for owner, u, _ in sources[chunk] if u is not None and owner not in left_out]
        if slices is None:  # too few updates. All members must get the same bytes for that, too
            slices, counted = zero_slices(layout, chunk), []
        file = encode_plain_slices(layout, chunk, slices)
        result.averages[chunk] = AveragedChunk(file, tuple(counted))
        result.refused += refused
    return result


def copy_averages(job: ev.AverageChunks, read: ChunkReader) -> dict[int, AveragedChunk]:
    """Return the averages that the tasks of a job have to check, without checking them."""
    return {
        task.chunk: AveragedChunk(
            read(task.check.average, task.chunk),
            tuple(updates_of(task)),
            sum(weight for _, _, weight in task.sources),
        )
        for task in job.tasks
        if task.check is not None
    }


def updates_of(task: ev.ChunkTask) -> list[UpdateId]:
    """The updates that a task averages."""
    return [update for _, update, _ in task.sources if update is not None]


def _passes(task: ev.ChunkTask, check: ev.SumsCheck, sums: RandomSums, read: ChunkReader) -> bool:
    """Whether the average that a task checks is the weighted mean of its sources."""

    def slices_of(update: UpdateId) -> list[Array]:
        return decode_plain_chunk(sums.layout, task.chunk, read(update, task.chunk))

    def sums_of(update: UpdateId) -> bytes:
        answer = check.sums.get(update)
        return sums.of_chunk(task.chunk, slices_of(update)) if answer is None else answer

    try:
        owners = [(weight, sums_of(update)) for _, update, weight in task.sources if update]
        return sums.is_mean(task.chunk, slices_of(check.average), owners)
    except RemoteProtocolError:  # a file has another format than the layout's
        return False


def zero_slices(layout: Layout, chunk: int) -> list[Array]:
    """The values of an average of no updates."""
    return [
        np.zeros(layout.slice_shape(part), NUMPY_DTYPES[layout.spec.tensors[part.tensor].dtype])
        for part in layout.chunks[chunk].slices
    ]


def sum_chunks(job: ev.SumChunks, layout: Layout, files: Mapping[int, bytes | memoryview]) -> Sums:
    """Answer a request for sums of this peer's update, given the requested chunks that are here."""
    sums = RandomSums(layout, job.request.seed)
    values = {
        chunk: sums.of_chunk(chunk, decode_plain_chunk(layout, chunk, file))
        for chunk, file in files.items()
    }
    return Sums(job.request.update, job.request.seed, values)
