"""The arithmetic that the machine asks for. It takes time, so a real peer runs it in a thread."""

import functools
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace

from p2pfl_torrent.core.errors import CompressionError, RemoteProtocolError
from p2pfl_torrent.core.exchange import exchange_events as ev
from p2pfl_torrent.core.model.aggregation import AggregationPlan, Combiner, suits_threads
from p2pfl_torrent.core.model.aggregators import make_aggregator
from p2pfl_torrent.core.model.chunk_files import decode_chunk_file, encode_average
from p2pfl_torrent.core.model.chunk_values import ChunkReader, RefusedChunk
from p2pfl_torrent.core.model.chunking import Layout, MapChunks
from p2pfl_torrent.core.model.depths import EXACT
from p2pfl_torrent.core.model.tensors import Array, Arrays
from p2pfl_torrent.core.model.update_id import UpdateId
from p2pfl_torrent.core.routes.reduce.check_sums import RandomSums
from p2pfl_torrent.core.secure_sums.secure_rounds import OpenedAverage, SecureRounds
from p2pfl_torrent.core.terms.genesis import Terms
from p2pfl_torrent.core.transfer.average_manifest import AveragedChunk, layout_at
from p2pfl_torrent.core.transfer.manifest import ALL_EXACT, Depths, Level, Manifest, block_hashes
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


def files_read_by(job: ev.AverageChunks) -> dict[tuple[UpdateId, int], int]:
    """The stored chunks that ``average_chunks`` reads for a job, each with its depth."""
    files: dict[tuple[UpdateId, int], int] = {}
    for task in job.tasks:
        updates = updates_of(task)
        if task.check is not None:
            updates = [task.check.average, *(u for u in updates if u not in task.check.sums)]
        files |= {(update, task.chunk): task.depths.get(update, EXACT) for update in updates}
    return files


def average_chunks(
    job: ev.AverageChunks,
    layout: Layout,
    terms: Terms,
    read: ChunkReader,
    start: Arrays,
    map_chunks: MapChunks,
) -> JobResult:
    """Compute or check the averages of a job.

    Args:
        start: the weights at the start of the round. Changes in updates are added to them,
            whatever weights their owners began with.
    """
    if job.level is Level.COPY:
        return JobResult(copy_averages(job, read))
    result = JobResult()
    has_averages = job.level is Level.TOTAL
    outputs = layout_at(layout, job.level)
    if has_averages and layout.has_thresholds:  # the averages of groups are not rounded
        layout = layout.with_wide_means
    inputs = layout.averages if has_averages else layout
    sums_for = functools.cache(functools.partial(RandomSums, layout))

    def passes(task: ev.ChunkTask, check: ev.SumsCheck) -> bool:
        """Whether the average that a task checks is the weighted mean of its sources."""

        def values(files: Layout, update: UpdateId) -> list[Array]:
            return decode_chunk_file(files, task.chunk, read(update, task.chunk), start)

        sums = sums_for(check.seed)
        try:
            owners = [
                (weight, check.sums[u] if u in check.sums else sums.of_chunk(values(inputs, u)))
                for _, u, weight in task.sources
                if u is not None
            ]
            parts = enumerate(layout.chunks[task.chunk].slices)
            by_thresholds = {k for k, part in parts if outputs.thresholds(part, job.round)}
            return sums.is_mean(values(outputs, check.average), owners, by_thresholds)
        except RemoteProtocolError:  # a file has another format than the layout's
            return False

    rule = make_aggregator(terms.aggregator, terms.aggregation)

    def carry_out(task: ev.ChunkTask) -> JobResult:
        if task.check is None:
            sources = {task.chunk: task.sources}
            plan = AggregationPlan(
                layout, sources, rule, clip_norm=terms.clip_norm, has_averages=has_averages
            )
            combiner = Combiner(plan, read, start, lambda _: start, job.round)
            average = _average(task, combiner, outputs, job.round, start)
            return JobResult({task.chunk: average}, combiner.refused())
        if not passes(task, task.check):
            return JobResult()
        file = read(task.check.average, task.chunk)
        average = AveragedChunk(file, tuple(updates_of(task)), blocks=task.check.blocks)
        return JobResult({task.chunk: average})

    most = max((len(task.sources) for task in job.tasks), default=0)
    has_layers = any(task.depths for task in job.tasks)
    in_threads = has_layers or suits_threads(rule, terms.clip_norm, most)
    for part in (map_chunks if in_threads else map)(carry_out, job.tasks):
        result.averages |= part.averages
        result.refused += part.refused
    return result


def _average(
    task: ev.ChunkTask, combiner: Combiner, layout: Layout, round: int, start: Arrays
) -> AveragedChunk:
    """Compute and encode the average of a task's valid sources."""
    slices = combiner.merge(task.chunk)
    left_out = {each.owner for each in combiner.refused() if each.chunk == task.chunk}
    counted = tuple(u for owner, u, _ in task.sources if u is not None and owner not in left_out)
    depths = {update: task.depths[update] for update in counted if update in task.depths}
    file_depth = task.file_depth if depths else EXACT
    average = averaged_chunk(
        layout, round, task.chunk, slices, start, counted, 0.0, depths, file_depth
    )
    if slices is None or average.file_depth == EXACT or not task.reviewed:
        return average
    average = average._replace(blocks=block_hashes(average.file, layout.block_size))
    if average.blocks == task.reviewed:
        return average
    # An average is valid with and without line scales, and the lead's choice counts.
    other = replace(layout, has_line_scales=not layout.has_line_scales)
    file = encode_average(other, task.chunk, slices, start, file_depth, round)
    is_same = block_hashes(file, layout.block_size) == task.reviewed
    return average._replace(file=file, blocks=task.reviewed) if is_same else average


def averaged_chunk(
    layout: Layout,
    round: int,
    chunk: int,
    slices: Sequence[Array] | None,
    start: Arrays,
    counted: tuple[UpdateId, ...],
    weight: float = 0.0,
    depths: Depths = ALL_EXACT,
    file_depth: int = EXACT,
) -> AveragedChunk:
    """Encode the average of some updates; that of none if it has no values that can be encoded.

    Args:
        layout: the layout of the average's file.
    """
    if slices is not None:
        with suppress(CompressionError):
            file = encode_average(layout, chunk, slices, start, file_depth, round)
            return AveragedChunk(file, counted, weight, depths, file_depth)
    return AveragedChunk(encode_average(layout, chunk, None, start), ())


def copy_averages(job: ev.AverageChunks, read: ChunkReader) -> dict[int, AveragedChunk]:
    """Return the averages that the tasks of a job have to check, without checking them."""
    return {
        task.chunk: AveragedChunk(
            read(task.check.average, task.chunk),
            tuple(updates_of(task)),
            sum(weight for _, _, weight in task.sources),
            task.depths,
            task.file_depth,
            task.check.blocks,
        )
        for task in job.tasks
        if task.check is not None
    }


def updates_of(task: ev.ChunkTask) -> list[UpdateId]:
    """The updates that a task averages."""
    return [update for _, update, _ in task.sources if update is not None]


def sum_chunks(
    job: ev.SumChunks,
    layout: Layout,
    manifest: Manifest,
    files: Mapping[int, bytes | memoryview],
    start: Arrays,
) -> Sums:
    """Answer a request for sums of this peer's update or copies, given the chunks that are here."""
    sums = RandomSums(layout, job.request.seed)
    stored = layout_at(layout, manifest.level)
    values = {
        chunk: sums.of_chunk(decode_chunk_file(stored, chunk, file, start))
        for chunk, file in files.items()
    }
    return Sums(job.request.update, job.request.seed, values)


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
