"""Values that are decoded instead of mapped, and equal bits for any arrival order."""

import tracemalloc
from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import permutations

import msgspec
import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pfl_torrent.core.exchange.exchange_events import CloseRound
from p2pfl_torrent.core.exchange.round_closing import select_contributions
from p2pfl_torrent.core.model.aggregation import AggregateResult, AggregationPlan
from p2pfl_torrent.core.model.aggregators import (
    FEDAVG,
    AggregationTerms,
    Aggregator,
    make_aggregator,
)
from p2pfl_torrent.core.model.chunk_files import encode_chunk_file
from p2pfl_torrent.core.model.chunk_values import ChunkSource, has_diverged
from p2pfl_torrent.core.model.chunking import Layout, cut_model, encode_plain_chunk
from p2pfl_torrent.core.model.compression import Compression
from p2pfl_torrent.core.model.tensors import Array, Arrays, ModelSpec, TensorSpec
from p2pfl_torrent.core.model.update_id import UpdateId
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.round.chunk_sources import chunk_sources
from tests.core.small_models import finite_arrays, merge_plan, same_bits, specs
from tests.core.small_registries import WORLD, make_registry, update
from tests.example_counts import scaled

RULES = [
    *("fedavg", "fedprox", "fedmedian", "trimmed_mean", "krum", "multi_krum"),
    *("fedadam", "fedyogi", "fedadagrad", "nesterov"),
]
MANIFESTS = [update(round, owner) for owner in "abcd" for round in (1, 2)]
FILES = {
    (manifest.update, chunk): encode_plain_chunk(WORLD.layout, chunk, arrays)
    for place, manifest in enumerate(MANIFESTS)
    for arrays in [finite_arrays(WORLD.layout.spec, place)]
    for chunk in range(len(WORLD.layout.chunks))
}


def packed(spec: ModelSpec, chunks: int = 3) -> tuple[Layout, Layout]:
    """Returns a layout of uncompressed files, and one whose files must be decoded to the same."""
    plain = cut_model(spec, num_chunks=chunks, block_size=64)
    return plain, replace(plain, compression=Compression(zstd_level=1))


def merge(
    layout: Layout,
    updates: Sequence[Arrays],
    sources: Mapping[int, Sequence[ChunkSource]],
    start: Arrays,
    aggregator: Aggregator = FEDAVG,
) -> tuple[dict[str, Array], AggregateResult]:
    return merge_plan(
        AggregationPlan(layout, sources, aggregator),
        lambda update, chunk: b"".join(encode_chunk_file(layout, chunk, updates[update[0]])),
        start,
        lambda _: None,
    )


def sources_of(
    mask: Sequence[Sequence[bool]], weights: Sequence[float]
) -> dict[int, list[ChunkSource]]:
    return {
        chunk: [
            (PeerId(f"p{k}"), UpdateId(bytes([k])), weights[k])
            for k in range(len(weights))
            if mask[k][chunk % len(mask[k])]
        ]
        for chunk in range(64)
    }


@given(
    specs,
    st.lists(st.floats(0.001, 2.0**40), min_size=1, max_size=4),
    st.lists(st.lists(st.booleans(), min_size=5, max_size=5), min_size=4, max_size=4),
    st.sampled_from([None, 0.0, -0.0, np.nan, np.inf, -np.inf]),
    st.data(),
)
@settings(max_examples=scaled(40))
def test_streaming_gives_the_same_bits_as_tiles(
    spec: ModelSpec,
    weights: list[float],
    mask: list[list[bool]],
    bad_value: float | None,
    data: st.DataObject,
) -> None:
    updates = [finite_arrays(spec, seed) for seed in range(len(weights))]
    for arrays in updates:
        name = data.draw(st.sampled_from([tensor.name for tensor in spec.tensors]))
        if bad_value is not None and arrays[name].dtype.kind == "f" and arrays[name].size:
            arrays[name].reshape(-1)[0] = bad_value
    start, sources = finite_arrays(spec, 99), sources_of(mask, weights)
    plain, decoded = packed(spec)
    first, refused = merge(plain, updates, sources, start)
    second, also = merge(decoded, updates, sources, start)
    assert all(same_bits(first[name], second[name]) for name in first)
    assert {(r.owner, r.chunk) for r in refused.refused} == {
        (r.owner, r.chunk) for r in also.refused
    }
    assert refused.unmerged_chunks == also.unmerged_chunks


def test_float64_sums_that_overflow_are_still_averaged() -> None:
    spec = ModelSpec((TensorSpec("w", "F64", (4,)),))
    huge: list[Arrays] = [{"w": np.full(4, s * np.finfo(np.float64).max)} for s in (1, 1, -0.5)]
    sources = sources_of([[True]] * 3, [3.0, 2.0, 1.0])
    plain, decoded = packed(spec, 1)
    first, _ = merge(plain, huge, sources, huge[0])
    second, result = merge(decoded, huge, sources, huge[0])
    assert same_bits(first["w"], second["w"])
    assert np.isfinite(first["w"].astype(np.float64)).all()
    assert not result.refused


def test_one_decoded_update_is_held_at_a_time() -> None:
    spec = ModelSpec((TensorSpec("w", "F32", (512, 512)),))
    owners = 24
    _, layout = packed(spec, 1)
    arrays: Arrays = {"w": np.zeros((512, 512), np.float32)}
    file = b"".join(encode_chunk_file(layout, 0, arrays))
    sources: dict[int, list[ChunkSource]] = {
        0: [(PeerId(f"p{k:02}"), UpdateId(bytes([k])), 1.0) for k in range(owners)]
    }
    tracemalloc.start()
    try:
        plan = AggregationPlan(layout, sources)
        plan.merge(lambda update, chunk: file, arrays, lambda part, rows: None)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 10 * spec.nbytes  # sums and tiles take six of these


@pytest.mark.parametrize("name", RULES)
@given(fill=st.sampled_from(["last", "renormalise", "round_start"]), data=st.data())
@settings(max_examples=scaled(12))
def test_every_rule_gives_the_same_bits_for_any_order_of_arrival(
    name: str, fill: str, data: st.DataObject
) -> None:
    chunks = st.lists(st.sampled_from("#."), min_size=9, max_size=9).map("".join)
    held = [(manifest, data.draw(chunks)) for manifest in MANIFESTS]
    terms = msgspec.structs.replace(
        WORLD.genesis.terms,
        rounds=msgspec.structs.replace(WORLD.genesis.terms.rounds, fill=fill, fill_decay=0.5),
        aggregation=AggregationTerms(trim_share=0.3),
    )
    aggregator = make_aggregator(name, terms.aggregation)
    start = aggregator.first_state(WORLD.layout.spec, finite_arrays(WORLD.layout.spec, 99))
    base = finite_arrays(WORLD.layout.spec, 98)

    def merged(arrived: Sequence[int]) -> dict[str, Array]:
        made = make_registry(*(held[k] for k in arrived))
        for manifest, text in held:
            if manifest.round == 1:
                made.mark_merged(manifest.update, [k for k in range(9) if text[k] == "#"], 1)
        found = select_contributions(
            local=PeerId("a"), round=2, round_terms=terms.rounds, registry=made, dead=set()
        )
        close = CloseRound(2, "deadline", 4, found, (), (), 1.0, False, False, True)
        sources = chunk_sources(WORLD.layout, close, terms)
        result, _ = merge_plan(
            AggregationPlan(WORLD.layout, sources, aggregator),
            lambda update, chunk: FILES[update, chunk],
            start,
            lambda _: base,
        )
        return result

    first = merged(range(len(held)))
    second = merged(data.draw(st.permutations(range(len(held)))))
    assert all(same_bits(first[key], second[key]) for key in first)


@pytest.mark.parametrize("name", ["fedmedian", "trimmed_mean"])
def test_result_does_not_depend_on_which_owner_has_the_negative_zero(name: str) -> None:
    """Zeros of both signs compare equal, so sorting may put either first."""
    spec = ModelSpec((TensorSpec("w", "F32", (1,)),))
    layout, _ = packed(spec, 1)
    sources = sources_of([[True]] * 3, [1.0] * 3)
    rule = make_aggregator(name, AggregationTerms(trim_share=0.4))
    found = set()
    for order in permutations([-0.0, -0.0, 0.0]):
        updates: list[Arrays] = [{"w": np.full(1, value, np.float32)} for value in order]
        merged, _ = merge(layout, updates, sources, updates[0], rule)
        found.add(merged["w"].tobytes())
    assert len(found) == 1


def test_a_constant_mask_of_infinities_has_not_diverged() -> None:
    mask = np.triu(np.full((3, 3), -np.inf, np.float32), 1)
    assert not has_diverged("F32", mask.copy(), mask)
    assert has_diverged("F32", np.where(np.isinf(mask), np.nan, mask), mask)
    assert has_diverged("F32", mask, np.zeros_like(mask))
