"""Averages many updates on disk into one checkpoint, as a peer does at the end of a round.

    python -m benchmarks aggregate --updates 10 --megabytes 23.5 --json -

The same is done with plain numpy, in turns: read whole updates, sum in float64, then hash and write
the result. GB are those of the updates, read from the page cache. Seconds are CPU-seconds of the
process, so other work on the machine does not count. With ``--aggregator`` another rule is timed,
still beside FedAvg in numpy; the results are always compared bit by bit for FedAvg. ``ratio_sums``
compares only FedAvg's sums, with all updates in memory. ``rss_peak_mb`` is the anonymous memory
that averaging needs in addition to what was used before.
"""

import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import median

import numpy as np

from benchmarks.harness.results_output import MEGABYTES, REPEATS, create_parser, format_table, write
from benchmarks.swarm_member import MemberSpec, noise_model, noise_weights, peak_memory
from benchmarks.systems.child import anonymous_bytes
from p2pfl_torrent.core.model.aggregation import AggregationPlan
from p2pfl_torrent.core.model.aggregators import FEDAVG, Aggregator, make_aggregator
from p2pfl_torrent.core.model.chunking import (
    Layout,
    cut_model,
    decode_plain_chunk,
    encode_plain_chunk,
)
from p2pfl_torrent.core.model.tensors import Array, Arrays, ModelSpec, model_hash
from p2pfl_torrent.core.model.update_id import UpdateId
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.store import Checkpoints
from p2pfl_torrent.store.mapped import map_file

WEIGHTS = (100.0, 217.0, 58.0)  # num_samples of the owners, repeated
BLOCK = 256 << 10


@dataclass(frozen=True, slots=True)
class ChunkFiles:
    """Updates stored as chunk files."""

    layout: Layout
    directory: Path
    updates: int

    def read(self, update: UpdateId, chunk: int) -> memoryview:
        """Map the file of a chunk into memory."""
        return map_file(self.directory / f"{update.hex()}-{chunk}")

    def sources(self) -> dict[int, list[tuple[PeerId, UpdateId, float]]]:
        """Return the updates of each chunk, with their weights."""
        listed = [
            (PeerId(f"peer{k:05}"), UpdateId(k.to_bytes(4, "big")), WEIGHTS[k % len(WEIGHTS)])
            for k in range(self.updates)
        ]
        return {chunk.index: listed for chunk in self.layout.chunks}

    def load(self, update: UpdateId) -> dict[str, Array]:
        """Read a whole update into memory."""
        tensors = self.layout.spec.tensors
        whole: dict[str, Array] = {
            tensor.name: np.empty(tensor.shape, np.float32) for tensor in tensors
        }
        for chunk in self.layout.chunks:
            values = decode_plain_chunk(self.layout, chunk.index, self.read(update, chunk.index))
            for part, rows in zip(chunk.slices, values, strict=True):
                whole[tensors[part.tensor].name][part.start : part.stop] = rows
        return whole

    def loaded(self) -> list[tuple[float, Arrays]]:
        """Read all updates into memory, with their weights."""
        return [(weight, self.load(update)) for _, update, weight in self.sources()[0]]


def write_chunk_files(shapes: ModelSpec, updates: int, directory: Path) -> ChunkFiles:
    """Write updates of random noise as chunk files."""
    layout = cut_model(shapes, num_chunks=20, block_size=BLOCK)
    rng = np.random.default_rng(0)
    for k in range(updates):
        arrays = noise_weights(shapes, rng)
        for chunk in layout.chunks:
            name = f"{UpdateId(k.to_bytes(4, 'big')).hex()}-{chunk.index}"
            (directory / name).write_bytes(encode_plain_chunk(layout, chunk.index, arrays))
    return ChunkFiles(layout, directory, updates)


def average_as_peer(
    files: ChunkFiles, checkpoints: Checkpoints, aggregator: Aggregator = FEDAVG
) -> bytes:
    """Average chunk files into a checkpoint, as a peer does, and return the hash of the result.

    A server optimizer's state is read from the checkpoint of round 0.
    """
    start = checkpoints.load(0) if aggregator.optimizer is not None else {}
    with checkpoints.open_writer(1) as draft:
        sources = files.sources()
        plan = AggregationPlan(files.layout, sources, aggregator=aggregator)
        plan.merge(files.read, start, draft.write_slice)
        return draft.model_hash()


def average_by_numpy(files: ChunkFiles, checkpoints: Checkpoints) -> bytes:
    """Do the same with numpy: whole models at a time, without checks."""
    merged = sum_by_numpy(files.loaded())
    checkpoints.save(2, merged)
    return model_hash(files.layout.spec, merged)


def summed(files: ChunkFiles, chunks: Mapping[tuple[UpdateId, int], bytes]) -> None:
    """Compute only the sums as a peer does, from chunk files in memory."""

    def read(update: UpdateId, chunk: int) -> bytes:
        return chunks[update, chunk]

    plan = AggregationPlan(files.layout, files.sources())
    plan.merge(read, {}, lambda part, rows: None)


def sum_by_numpy(loaded: Sequence[tuple[float, Arrays]]) -> dict[str, Array]:
    """Compute the weighted mean in float64."""
    total = sum(weight for weight, _ in loaded)
    merged: dict[str, Array] = {}
    for name in loaded[0][1]:
        sums = loaded[0][0] * loaded[0][1][name].astype(np.float64)
        for weight, arrays in loaded[1:]:
            sums += weight * arrays[name].astype(np.float64)
        merged[name] = (sums / total).astype(np.float32)
    return merged


Pair = tuple[Callable[[], object], Callable[[], object]]
"""The same work, done as a peer does it and by numpy."""


def measure_pair(pair: Pair, repeats: int) -> list[dict[str, float]]:
    """Return the CPU-seconds of both, measured in turns."""
    runs = []
    for _ in range(repeats):
        times = [time.process_time()]
        for function in pair:
            function()
            times.append(time.process_time())
        runs.append({"cpu_s": times[1] - times[0], "numpy_cpu_s": times[2] - times[1]})
    return runs


def median_ratio(runs: Sequence[Mapping[str, float]]) -> float:
    """Return how many times faster than numpy a peer is."""
    return median([run["numpy_cpu_s"] / run["cpu_s"] for run in runs])


def measure(
    updates: int, megabytes: float, repeats: int, aggregator: Aggregator = FEDAVG
) -> dict[str, object]:
    """Measure averaging from disk to disk, and FedAvg's sums alone, in memory."""
    shapes = noise_model(MemberSpec({}, 0, megabytes))
    before = anonymous_bytes()  # before creating the files: malloc keeps that memory for later use
    with tempfile.TemporaryDirectory(prefix="p2pfl-benchmark-") as folder:
        directory = Path(folder)
        files = write_chunk_files(shapes, updates, directory)
        store = Checkpoints(directory, shapes)
        own = Checkpoints(directory / "own", aggregator.state_spec(shapes))
        own.save(0, aggregator.first_state(shapes, files.load(files.sources()[0][0][1])))

        def average() -> bytes:
            return average_as_peer(files, own, aggregator)

        with peak_memory() as peak:
            average()  # not timed: fills the page cache and loads numpy's code
        runs = measure_pair((average, lambda: average_by_numpy(files, store)), repeats)
        loaded = files.loaded()
        chunks = {
            (update, chunk): bytes(files.read(update, chunk))
            for chunk, listed in files.sources().items()
            for _, update, _ in listed
        }
        sums = measure_pair((lambda: summed(files, chunks), lambda: sum_by_numpy(loaded)), repeats)
        equal = average_as_peer(files, store) == average_by_numpy(files, store)
    gigabytes = updates * shapes.nbytes / 1e9
    return {
        "updates": updates,
        "aggregator": aggregator.name,
        "megabytes": shapes.nbytes / 1e6,
        "gb_per_s": gigabytes / median([run["cpu_s"] for run in runs]),
        "numpy_gb_per_s": gigabytes / median([run["numpy_cpu_s"] for run in runs]),
        "ratio": median_ratio(runs),
        "ratio_sums": median_ratio(sums),
        "rss_peak_mb": (peak.bytes - before) / 1e6,
        "hashes_equal": equal,
        "runs": runs,
    }


def main(argv: Sequence[str]) -> int:
    """Run the benchmark and print its results."""
    options = ("--updates", 10, "N"), MEGABYTES, ("--aggregator", "fedavg", "NAME"), REPEATS
    parser = create_parser("aggregate", "Averaging updates that are on disk.", *options)
    args = parser.parse_args(argv)
    aggregator = make_aggregator(args.aggregator)
    result = measure(args.updates, args.megabytes, args.repeats, aggregator)
    table = format_table([{name: value for name, value in result.items() if name != "runs"}])
    write(args.json, result, table)
    return 0 if result["hashes_equal"] else 1
