"""Measures the CPU time of a round's arithmetic with layers, to charge it on virtual time."""

import time
from collections.abc import Callable
from dataclasses import dataclass

import numpy as np

from p2pfl_torrent.config.chunk_plan import plan_layout
from p2pfl_torrent.config.swarm_terms import swarm_terms
from p2pfl_torrent.core.exchange import exchange_events as ev
from p2pfl_torrent.core.model.chunk_files import decode_chunk_file
from p2pfl_torrent.core.model.depths import USUAL_DEPTH
from p2pfl_torrent.core.model.layered_files import LayeredFiles
from p2pfl_torrent.core.model.slice_files import base_slices
from p2pfl_torrent.core.model.tensors import ModelSpec, TensorSpec, model_hash
from p2pfl_torrent.core.model.update_id import UpdateId
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.routes.reduce.jobs import average_chunks
from simulation.run_settings import configure

CHUNK = ModelSpec((TensorSpec("w", "F32", (512, 1024)),))
SOURCES = 9
REPEATS = 5


@dataclass(frozen=True, slots=True)
class CpuCosts:
    """CPU seconds for each byte of a model, on one core and without files.

    Attributes:
        update: to code an update, and to hash its start and its exact values.
        source: to decode one update, and add it to a sum.
        average: to finish and code an average.
        step: to add an average to the weights, and to hash them.
        message: seconds for each message, whatever its size; 0 to charge what it really takes.
    """

    update: float
    source: float
    average: float
    step: float
    message: float = 0.0


def measure_costs() -> CpuCosts:
    """Time the functions of a real peer, with one chunk of a usual size."""
    settings = {"federate.mode": "reduce", "chunk.compression": "progressive"}
    config = configure({**settings, "federate.client_num": 1})
    layout = plan_layout(config, CHUNK)
    terms, rng = swarm_terms(config, CHUNK, layout), np.random.default_rng(0)
    start, trained = ({"w": rng.standard_normal((512, 1024), np.float32)} for _ in range(2))

    def update() -> bytes:
        model_hash(CHUNK, start)
        model_hash(CHUNK, trained)
        slices, bases = layout.slices(trained, 0), base_slices(layout, 0, start)
        return b"".join(LayeredFiles(layout, 0).encode_layers(slices, bases, USUAL_DEPTH))

    layers = update()

    def average(count: int) -> bytes:
        sources = tuple((PeerId(str(k)), UpdateId(bytes([k])), 1.0) for k in range(count))
        depths = {source[1]: USUAL_DEPTH for source in sources}
        job = ev.AverageChunks(1, (ev.ChunkTask(0, sources, None, depths, USUAL_DEPTH),))
        result = average_chunks(
            job, layout, terms, lambda *_: layers, start, lambda f, items: map(f, items)
        )
        return bytes(result.averages[0].file)

    averaged = average(SOURCES)

    def step() -> None:
        (values,) = decode_chunk_file(layout.averages, 0, averaged, start)
        model_hash(CHUNK, {"w": values})

    of_one, of_many = _per_byte(lambda: average(1)), _per_byte(lambda: average(SOURCES))
    source = (of_many - of_one) / (SOURCES - 1)
    return CpuCosts(_per_byte(update), source, of_one - source, _per_byte(step))


def _per_byte(work: Callable[[], object]) -> float:
    def seconds() -> float:
        began = time.thread_time()
        work()
        return time.thread_time() - began

    return min(seconds() for _ in range(REPEATS)) / CHUNK.nbytes
