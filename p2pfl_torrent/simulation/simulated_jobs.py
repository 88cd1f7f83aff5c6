"""Carries out the jobs of the mode ``reduce`` for a simulated peer, which may cheat."""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np
from msgspec.structs import replace

from p2pfl_torrent.core.genesis import Genesis
from p2pfl_torrent.core.model.chunking import (
    Layout,
    decode_plain_chunk,
    encode_plain_slices,
    slice_of,
)
from p2pfl_torrent.core.model.tensors import Arrays
from p2pfl_torrent.core.peers import Sign
from p2pfl_torrent.core.reduce.jobs import average_chunks, sum_chunks
from p2pfl_torrent.core.rounds import exchange_events as ev
from p2pfl_torrent.core.transfer.average_manifest import AveragedChunk, make_average_manifest
from p2pfl_torrent.core.transfer.manifest import HASH_BYTES, Level, UpdateId
from p2pfl_torrent.simulation.simulated_node import SimulatedNode

CHEATS = ("shift", "omit", "double")
"""Ways to cheat: change averages a little, leave out an update, or sign changed and true ones."""

SHIFT = 1e-4  # times the round's change


def do_job(
    job: ev.Job, node: SimulatedNode, genesis: Genesis, sign: Sign
) -> list[ev.ExchangeEvent]:
    """Do a job with a peer's disk, and return the events for its machine."""
    layout = node.machine.layout
    if isinstance(job, ev.SumChunks):
        update = UpdateId(job.request.update)
        chunks = job.request.chunks if update in node.manifests else ()
        files = {chunk: node.read(update, chunk) for chunk in chunks}
        return [ev.ChunksSummed(job.peer, sum_chunks(job, layout, files))]
    if job.round != node.machine.round or node.start is None:
        return []
    if node.cheat == "omit" and job.level is not Level.COPY:
        job = replace(job, tasks=tuple(ev.ChunkTask(t.chunk, t.sources[1:]) for t in job.tasks))
    averages = average_chunks(job, layout, genesis.terms, node.read, node.start).averages
    if not averages:
        return [ev.ChunksAveraged(job.round, None, job.level)]
    versions = [averages] if node.cheat != "shift" else []
    if node.cheat in ("shift", "double"):
        versions.insert(0, shifted(averages, layout, node.start))
    return [sign_averages(job, version, node, genesis, sign) for version in versions]


def sign_averages(
    job: ev.AverageChunks,
    averages: Mapping[int, AveragedChunk],
    node: SimulatedNode,
    genesis: Genesis,
    sign: Sign,
) -> ev.ChunksAveraged:
    """Sign the result of a job, store it on a peer's disk, and return the event for its machine."""
    manifest = make_average_manifest(
        averages,
        layout=node.machine.layout,
        swarm=genesis.swarm_id,
        round=job.round,
        signer=node.name,
        base_hash=bytes(HASH_BYTES),
        sign=sign,
        level=job.level,
    )
    node.keep(manifest, [bytes(averages[chunk].file) for chunk in manifest.sources])
    return ev.ChunksAveraged(job.round, manifest, job.level)


def shifted(
    averages: Mapping[int, AveragedChunk], layout: Layout, start: Arrays
) -> dict[int, AveragedChunk]:
    """Return averages of float tensors that are further from the start by ``SHIFT``."""
    result = {}
    for chunk, (file, sources, weight) in averages.items():
        parts, slices = layout.chunks[chunk].slices, decode_plain_chunk(layout, chunk, file)
        for place, part in enumerate(parts):
            before = slice_of(start[layout.spec.tensors[part.tensor].name], part)
            slices[place] = np.add(slices[place], SHIFT * np.subtract(slices[place], before))
        result[chunk] = AveragedChunk(encode_plain_slices(layout, chunk, slices), sources, weight)
    return result
