"""The stage encode for progressive updates."""

from __future__ import annotations

import math
from collections.abc import Callable
from statistics import median_low

import numpy as np

from p2pfl_torrent.core.exchange.depths import Offer
from p2pfl_torrent.core.model.chunk_files import encode_layer_files
from p2pfl_torrent.core.model.chunk_values import replace_non_finite
from p2pfl_torrent.core.model.chunking import (
    Layout,
    MapChunks,
    encode_plain_chunk_parts,
    write_tensors,
)
from p2pfl_torrent.core.model.robust_rules import squared_distance
from p2pfl_torrent.core.model.tensors import Arrays, ModelSpec, TensorSpec
from p2pfl_torrent.core.round.context import Context, FileParts

JUMP = 5.0  # times the usual change; from there on, layers would lose more than a usual change has
RECENT_ROUNDS = 5
_RECENT = ModelSpec((TensorSpec("norms", "F64", (RECENT_ROUNDS,)),))


def encode_update(
    layout: Layout, arrays: Arrays, start: Arrays, offer: Offer, map_chunks: MapChunks
) -> Callable[[int], FileParts]:
    """Code an update, and return a function that makes each of its files. It takes long.

    Raises:
        CompressionError: a change is too large.
    """

    def encode(chunk: int) -> list[bytes]:
        return encode_layer_files(layout, chunk, layout.slices(arrays, chunk), start, offer.layers)

    count = len(layout.chunks)
    layers = map_chunks(encode, range(count)) if offer.layers else [[]] * count

    def make_file(index: int) -> FileParts:
        layer, chunk = divmod(index, count)
        if layer == layout.num_layers and offer.has_exact:
            return list(encode_plain_chunk_parts(layout, chunk, arrays))
        return list(layers[chunk][layer : layer + 1] if layout.num_layers else layers[chunk])

    return make_file


def is_jump(context: Context, round: int, arrays: Arrays, start: Arrays) -> bool:
    """Whether a change is far larger than this peer's recent ones, and store its norm.

    That happens if training has a spike, or if the user has loaded other weights. It takes long.
    """
    spec, squares = context.plan.layout.spec, 0.0
    for tensor in filter(spec.is_trained, spec.tensors):
        pair = arrays[tensor.name], start[tensor.name]
        with np.errstate(invalid="ignore"):
            distance = squared_distance(tensor.dtype, *pair)
        if math.isnan(distance):  # a mask has infinities
            distance = squared_distance(
                tensor.dtype, *(replace_non_finite(tensor.dtype, each) for each in pair)
            )
        squares += distance
    if not squares:
        return False
    kept, norm = context.storage.kept("changes", _RECENT), math.sqrt(squares)
    stored = kept.load_before(round)
    norms = np.zeros(RECENT_ROUNDS) if stored is None else np.array(stored["norms"])
    with kept.draft(round) as write:
        write_tensors(_RECENT, {"norms": np.append(norms[1:], norm)}, write)
    recent = [float(each) for each in norms if each > 0]
    return bool(recent) and norm > JUMP * median_low(recent)
