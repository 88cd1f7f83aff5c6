"""Every codec, fill and aggregator compared with plain averaging, on all kinds of tensors.

Three owners train for three rounds. Training is simulated: weights move alike at all owners, with
some noise, and running statistics are drawn anew, over eight orders of magnitude.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from functools import cache
from typing import Any

import numpy as np
import numpy.typing as npt
import pytest
import torch
from torch import nn

from p2pfl_torrent.core.model.aggregation import AggregationPlan
from p2pfl_torrent.core.model.aggregators import AggregationTerms, make_aggregator
from p2pfl_torrent.core.model.chunk_files import encode_chunk_file
from p2pfl_torrent.core.model.chunk_values import ChunkSource
from p2pfl_torrent.core.model.chunking import Layout, TensorSlice, cut_model, slice_of
from p2pfl_torrent.core.model.codecs.codec import narrow, widen
from p2pfl_torrent.core.model.compression import PLAIN as PLAIN_FILES
from p2pfl_torrent.core.model.compression import Compression
from p2pfl_torrent.core.model.tensors import Array, Arrays, ModelSpec, TensorSpec
from p2pfl_torrent.core.model.update_id import UpdateId
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.learning.state import describe, snapshot
from tests.core.small_models import merge_plan, same_bits

OWNERS = ("a", "b", "c")
ROUNDS = 3


class Attention(nn.Module):
    """A small decoder: embeddings, tied to the head, and a causal mask of -inf."""

    def __init__(self, *, mask_is_buffer: bool = True) -> None:
        super().__init__()
        self.letters = nn.Embedding(40, 16)
        self.norm = nn.LayerNorm(16)
        self.head = nn.Linear(16, 40, bias=False)
        self.head.weight = self.letters.weight
        mask = torch.full((8, 8), float("-inf")).triu(1)
        if mask_is_buffer:
            self.register_buffer("mask", mask)
        else:
            self.mask = nn.Parameter(mask, requires_grad=False)


def batchnorm() -> nn.Module:
    return nn.Sequential(nn.Conv2d(3, 16, 3), nn.BatchNorm2d(16), nn.ReLU(), nn.Linear(16, 10))


MODELS: Mapping[str, Callable[[], nn.Module]] = {
    "batchnorm": batchnorm,
    "float16": lambda: batchnorm().half(),
    "bfloat16": lambda: batchnorm().bfloat16(),
    "tied and masked": Attention,
    "mask as a parameter": lambda: Attention(mask_is_buffer=False),
}


@dataclass(frozen=True)
class Way:
    """How updates are sent and merged; the defaults are plain averaging.

    Attributes:
        off: maximum distance of trained weights from plain averaging, relative to their movement.
        fill: what replaces the last owner's first chunk in the last round, if it is missing.
        is_mean: whether running statistics are the plain mean.
    """

    off: float
    compression: Compression = PLAIN_FILES
    aggregator: str = "fedavg"
    clip_norm: float = 0.0
    fill: str = ""
    is_mean: bool = True


PLAIN = Way(0.0)
WAYS = {
    "fp16": Way(0.001, Compression("fp16")),
    "bf16": Way(0.005, Compression("bf16")),
    "int8": Way(0.01, Compression("int8")),
    "delta": Way(0.001, Compression(delta=True)),
    "delta+int8": Way(0.005, Compression("int8", delta=True)),
    "topk": Way(0.5, Compression("topk", topk_share=0.25)),
    "fedprox": Way(0.0, aggregator="fedprox"),
    "scaffold": Way(0.0, aggregator="scaffold"),
    "fedmedian": Way(0.05, aggregator="fedmedian", is_mean=False),
    "trimmed_mean": Way(0.05, aggregator="trimmed_mean", is_mean=False),
    "krum": Way(0.1, aggregator="krum", is_mean=False),
    "multi_krum": Way(0.1, aggregator="multi_krum", is_mean=False),
    "fedadam": Way(1.0, aggregator="fedadam"),
    "fedyogi": Way(1.0, aggregator="fedyogi"),
    "fedadagrad": Way(1.0, aggregator="fedadagrad"),
    "clipped": Way(0.05, clip_norm=1.0, is_mean=False),
    "last": Way(0.1, fill="last", is_mean=False),
    "renormalise": Way(0.05, fill="renormalise", is_mean=False),
    "round_start": Way(0.1, fill="round_start", is_mean=False),
}


def is_measured(tensor: TensorSpec) -> bool:
    return tensor.is_float and "running_" in tensor.name


def trained(spec: ModelSpec, start: Arrays, owner: int, round: int) -> dict[str, Array]:
    """Returns an owner's weights after a round."""
    result = {}
    for place, tensor in enumerate(spec.tensors):
        same = np.random.default_rng([place])
        own = np.random.default_rng([place, owner, round])
        before = start[tensor.name]
        if is_measured(tensor):
            values = 10.0 ** own.uniform(-4, 4, tensor.shape)
            result[tensor.name] = narrow(tensor.dtype, values.astype(np.float32))
        elif spec.is_trained(tensor):
            way = same.standard_normal(tensor.shape) + own.standard_normal(tensor.shape) / 10
            moved = widen(tensor.dtype, before) + way.astype(np.float32)
            result[tensor.name] = narrow(tensor.dtype, moved)
        else:
            result[tensor.name] = before if tensor.is_float else before + 1
    return result


class Swarm:
    """Three owners whose updates are sent and merged in the same way."""

    def __init__(self, model: nn.Module, way: Way) -> None:
        self.way = way
        self.aggregator = make_aggregator(way.aggregator, AggregationTerms(server_lr=0.1))
        exchanged = self.aggregator.update_spec(describe(model))
        layout = cut_model(exchanged, num_chunks=3, block_size=4096)
        self.layout: Layout = replace(layout, compression=way.compression)
        self.state = self.aggregator.first_state(exchanged, snapshot(model, describe(model)))
        self.files: dict[tuple[UpdateId, int], bytes] = {}
        self.bases: dict[UpdateId, Arrays] = {}
        self.unsent: dict[int, Arrays] = {}

    def publish(self, owner: int, round: int) -> UpdateId:
        update = UpdateId(f"{owner} {round}".encode())
        spec, unsent = self.layout.spec, self.unsent.get(owner)
        arrays = trained(spec, self.state, owner, round)
        left = {t.name: np.zeros(t.shape, np.float32) for t in spec.tensors}
        keeps_unsent = self.way.compression.keeps_unsent

        def keep(part: TensorSlice, rows: Array) -> None:
            slice_of(left[spec.tensors[part.tensor].name], part)[...] = rows

        for chunk in self.layout.chunks:
            taker = keep if keeps_unsent else None
            file = encode_chunk_file(self.layout, chunk.index, arrays, self.state, unsent, taker)
            self.files[update, chunk.index] = b"".join(file)
        self.bases[update] = self.state
        if keeps_unsent:
            self.unsent[owner] = left
        return update

    def sources(self, updates: list[UpdateId], chunk: int, round: int) -> list[ChunkSource]:
        found: list[ChunkSource] = [
            (PeerId(owner), update, 1.0) for owner, update in zip(OWNERS, updates, strict=True)
        ]
        if self.way.fill and round == ROUNDS and chunk == 0:
            owner, *_ = found.pop()
            if self.way.fill == "round_start":
                found.append((owner, None, 1.0))
            elif self.way.fill != "renormalise":
                found.append((owner, UpdateId(f"{len(OWNERS) - 1} {round - 1}".encode()), 1.0))
        return found

    def one_round(self, round: int) -> None:
        updates = [self.publish(owner, round) for owner in range(len(OWNERS))]
        plan = AggregationPlan(
            self.layout,
            {c.index: self.sources(updates, c.index, round) for c in self.layout.chunks},
            self.aggregator,
            clip_norm=self.way.clip_norm,
        )
        merged, result = merge_plan(
            plan, lambda update, chunk: self.files[update, chunk], self.state, self.bases.get
        )
        assert not result.refused
        assert not result.unmerged_chunks
        self.state = merged


@cache
def after_three_rounds(model: str, way: Way) -> tuple[ModelSpec, Arrays, Arrays]:
    """Returns the model's spec, its start and its final values."""
    torch.manual_seed(0)
    swarm = Swarm(MODELS[model](), way)
    start = swarm.state
    for round in range(1, ROUNDS + 1):
        swarm.one_round(round)
    return swarm.layout.spec, start, swarm.state


def wide(tensor: TensorSpec, arrays: Arrays) -> npt.NDArray[Any]:
    return widen(tensor.dtype, arrays[tensor.name]).astype(np.float64)


@pytest.mark.parametrize("name", WAYS)
@pytest.mark.parametrize("model", MODELS)
def test_result_is_close_to_plain_averaging(model: str, name: str) -> None:
    way = WAYS[name]
    _, _, plain = after_three_rounds(model, PLAIN)
    spec, start, found = after_three_rounds(model, way)
    for tensor in spec.tensors:
        if tensor.name not in plain or not tensor.is_float:
            continue
        if is_measured(tensor):
            assert (wide(tensor, found) > 0).all()
            assert not way.is_mean or same_bits(found[tensor.name], plain[tensor.name])
        elif not spec.is_trained(tensor):
            assert same_bits(found[tensor.name], start[tensor.name])  # the mask
        else:
            gone = wide(tensor, plain) - wide(tensor, start)
            off = np.linalg.norm(wide(tensor, found) - wide(tensor, plain))
            assert off <= way.off * np.linalg.norm(gone), tensor.name
