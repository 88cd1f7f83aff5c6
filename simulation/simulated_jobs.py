"""Carries out the jobs of the mode ``reduce`` for a simulated peer, which may cheat."""

from collections.abc import Mapping
from contextlib import suppress

import numpy as np
from msgspec.structs import replace

from p2pfl_torrent.core.errors import RemoteProtocolError
from p2pfl_torrent.core.exchange import exchange_events as ev
from p2pfl_torrent.core.model.chunk_files import decode_chunk_file, encode_average
from p2pfl_torrent.core.model.chunking import Layout
from p2pfl_torrent.core.model.tensors import Arrays
from p2pfl_torrent.core.round.round_merger import RoundMerger
from p2pfl_torrent.core.transfer.average_manifest import AveragedChunk, layout_at
from p2pfl_torrent.core.transfer.manifest import Level
from simulation.simulated_node import SimulatedNode

CHEATS = ("shift", "omit", "double")
"""Ways to cheat: change averages a little, leave out an update, or sign changed and true ones."""

SHIFT = 1e-4  # times the round's change


async def do_job(job: ev.Job, node: SimulatedNode, merger: RoundMerger) -> list[ev.ExchangeEvent]:
    """Do a job as a real peer does, apart from cheating, and return the events for the machine."""
    if isinstance(job, ev.SumChunks):
        return [await merger.sum(job)]
    if isinstance(job, ev.SignSeal):
        return [await merger.seal(job)]
    if isinstance(job, ev.DeleteFiles):
        if node.rounds is not None:
            await node.rounds.do_job(job)
        return []
    if job.round != node.machine.round or node.start is None:
        return []
    if node.rounds is not None:
        node.rounds.make_room()
    if node.cheat == "omit" and job.level is not Level.COPY:
        tasks = (task._replace(sources=task.sources[1:], check=None) for task in job.tasks)
        job = replace(job, tasks=tuple(tasks))
    start = node.start
    start_hash = node.start_hash
    averages = await merger.average(job)
    versions = [averages] if node.cheat != "shift" or not averages else []
    if node.cheat in ("shift", "double") and averages:
        versions.insert(0, shifted(averages, layout_at(node.machine.layout, job.level), start))
    return [await merger.sign(job, version, start_hash) for version in versions]


def shifted(
    averages: Mapping[int, AveragedChunk], files: Layout, start: Arrays
) -> dict[int, AveragedChunk]:
    """Return averages of float tensors that are further from the start by ``SHIFT``."""
    result = dict(averages)
    for chunk, average in averages.items():
        with suppress(RemoteProtocolError):  # it changes other weights than these
            means = decode_chunk_file(files, chunk, average.file, start)
            pairs = zip(means, files.slices(start, chunk), strict=True)
            slices = [np.add(mean, SHIFT * np.subtract(mean, before)) for mean, before in pairs]
            file = encode_average(files, chunk, slices, start, average.file_depth)
            result[chunk] = average._replace(file=file, blocks=b"")
    return result
