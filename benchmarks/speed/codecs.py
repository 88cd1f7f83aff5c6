"""Encodes and decodes chunk files with each compression: bytes, GB per CPU-second, error.

    python -m benchmarks codecs --megabytes 23.5 --json -

The weights are random noise, and the update differs from them by noise a hundredth as large. So
zstd finds no structure; trained weights have hardly more. The compressions are measured in turns.
GB are those of the float32 weights, and seconds are CPU-seconds of the process. ``none`` is what a
swarm without compression does: encoding copies the values once, decoding only creates views.
"""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from statistics import median
from typing import Any

import numpy as np

from benchmarks.harness.results_output import REPEATS, create_parser, format_table, write
from benchmarks.swarm_member import MemberSpec, noise_model, noise_weights
from p2pfl_torrent.core.model.chunk_files import decode_chunk_file, encode_chunk_file
from p2pfl_torrent.core.model.chunking import Layout, cut_model, slice_of
from p2pfl_torrent.core.model.compression import Compression
from p2pfl_torrent.core.model.tensors import Array, Arrays, ModelSpec

BLOCK = 256 << 10
COMPRESSIONS = {
    "none": Compression(),
    "fp16": Compression("fp16"),
    "bf16": Compression("bf16"),
    "int8": Compression("int8"),
    "delta+int8": Compression("int8", delta=True),
    "topk:0.1": Compression("topk", topk_share=0.1),
    "zstd:3": Compression(zstd_level=3),
    "int8+zstd:3": Compression("int8", zstd_level=3),
}


@dataclass(frozen=True, slots=True)
class CodecTiming:
    """CPU-seconds to encode and decode a model, its size in bytes, and the largest error."""

    encode_s: float
    decode_s: float
    bytes: int
    error: float


def time_codec(layout: Layout, arrays: Arrays, base: Arrays) -> CodecTiming:
    """Encode and decode every chunk."""
    tensors = layout.spec.tensors
    began = time.process_time()
    files = [b"".join(encode_chunk_file(layout, c.index, arrays, base)) for c in layout.chunks]
    written = time.process_time()
    values = [decode_chunk_file(layout, c.index, files[c.index], base) for c in layout.chunks]
    read = time.process_time()
    error = max(
        float(np.abs(np.subtract(rows, slice_of(arrays[tensors[part.tensor].name], part))).max())
        for chunk, of_chunk in zip(layout.chunks, values, strict=True)
        for part, rows in zip(chunk.slices, of_chunk, strict=True)
    )
    return CodecTiming(written - began, read - written, sum(map(len, files)), error)


def measure(megabytes: float, repeats: int) -> dict[str, Any]:
    """Measure all compressions, in turns, ``repeats`` times."""
    shapes = noise_model(MemberSpec({}, 0, megabytes))
    rng = np.random.default_rng(0)
    base = noise_weights(shapes, rng)
    arrays = _moved(base, noise_weights(shapes, rng))
    plain = cut_model(shapes, num_chunks=20, block_size=BLOCK)
    timings: dict[str, list[CodecTiming]] = {name: [] for name in COMPRESSIONS}
    for repeat in range(repeats + 1):
        for name, compression in COMPRESSIONS.items():
            timing = time_codec(replace(plain, compression=compression), arrays, base)
            if repeat:  # the first one is not counted: it loads numpy's code and allocates memory
                timings[name].append(timing)
    rows = {name: _row(shapes, of_one) for name, of_one in timings.items()}
    return {"megabytes": shapes.nbytes / 1e6, "repeats": repeats, "codecs": rows}


def _moved(base: Mapping[str, Array], noise: Mapping[str, Array]) -> dict[str, Array]:
    return {
        name: np.add(rows, np.multiply(noise[name], 0.01), dtype=np.float32)
        for name, rows in base.items()
    }


def _row(shapes: ModelSpec, timings: Sequence[CodecTiming]) -> dict[str, float]:
    gigabytes = shapes.nbytes / 1e9
    return {
        "bytes_ratio": timings[0].bytes / shapes.nbytes,
        "encode_gb_per_s": gigabytes / median([one.encode_s for one in timings]),
        "decode_gb_per_s": gigabytes / max(1e-9, median([one.decode_s for one in timings])),
        "error_max": timings[0].error,
    }


def main(argv: Sequence[str]) -> int:
    """Run the benchmark and print its results."""
    size = ("--megabytes", 23.5, "M", "of the model")
    args = create_parser("codecs", "Each compression of chunk files.", size, REPEATS).parse_args(
        argv
    )
    result = measure(args.megabytes, args.repeats)
    rows = [{"codec": codec, **row} for codec, row in result["codecs"].items()]
    write(args.json, result, format_table(rows))
    return 0
