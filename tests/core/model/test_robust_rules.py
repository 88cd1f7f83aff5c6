"""Robust rules compared with plain numpy, with missing chunks and dishonest owners."""

import math
from collections.abc import Sequence

import numpy as np
import numpy.typing as npt
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from p2pfl_torrent.core.errors import ConfigError, LocalProtocolError
from p2pfl_torrent.core.exchange.exchange_events import CloseRound, Contribution, Substitute
from p2pfl_torrent.core.model.aggregation import AggregateResult, AggregationPlan
from p2pfl_torrent.core.model.aggregators import (
    AggregationTerms,
    Aggregator,
    make_aggregator,
    register_aggregator,
)
from p2pfl_torrent.core.model.chunk_values import ChunkSource
from p2pfl_torrent.core.model.chunking import cut_model, encode_plain_chunk
from p2pfl_torrent.core.model.importance import importance_factor
from p2pfl_torrent.core.model.robust_rules import UpdateDistances, squared_distance, trimmed_mean
from p2pfl_torrent.core.model.tensors import Array, ModelSpec, TensorSpec
from p2pfl_torrent.core.model.update_id import UpdateId
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.round.chunk_sources import chunk_sources
from tests.core.small_models import merge_plan, same_bits
from tests.core.small_registries import WORLD, update
from tests.example_counts import scaled

Floats = npt.NDArray[np.float32]

ROWS, CHUNKS = 12, 4
SPEC = ModelSpec((TensorSpec("w", "F32", (ROWS, 3)),))
LAYOUT = cut_model(SPEC, num_chunks=CHUNKS, block_size=64)
UNWEIGHTED = ["fedmedian", "trimmed_mean", "krum", "multi_krum"]
ALL = ["fedavg", "fedprox", *UNWEIGHTED]

masks = st.lists(
    st.lists(st.booleans(), min_size=len(LAYOUT.chunks), max_size=len(LAYOUT.chunks)),
    min_size=1,
    max_size=7,
)


def values(count: int, seed: int) -> list[Floats]:
    rng = np.random.default_rng(seed)
    return [rng.standard_normal((ROWS, 3)).astype(np.float32) for _ in range(count)]


START = values(1, 999)[0]


def merge(
    updates: Sequence[Floats],
    mask: Sequence[Sequence[bool]],
    aggregator: Aggregator,
    *,
    start_fills: bool = False,
    own: int | None = None,
) -> tuple[Floats, AggregateResult]:
    sources: dict[int, list[ChunkSource]] = {}
    for k in range(len(LAYOUT.chunks)):
        sources[k] = [
            (PeerId(f"p{i}"), UpdateId(bytes([i])) if mask[i][k] else None, 1.0 + i)
            for i in range(len(updates))
            if mask[i][k] or start_fills
        ]
    mine = None if own is None else (PeerId(f"p{own}"), UpdateId(bytes([own])), 1.0)
    merged, result = merge_plan(
        AggregationPlan(LAYOUT, sources, aggregator, own=mine),
        lambda update, chunk: encode_plain_chunk(LAYOUT, chunk, {"w": updates[update[0]]}),
        {"w": START},
    )
    return np.asarray(merged["w"], np.float32), result


def rows_of(chunk: int) -> slice:
    (part,) = LAYOUT.chunks[chunk].slices
    return slice(part.start, part.stop)


def everything(count: int) -> list[list[bool]]:
    return [[True] * len(LAYOUT.chunks)] * count


@given(masks, st.integers(0, 99))
@settings(max_examples=scaled(60))
def test_median_and_trimmed_mean_equal_numpys(mask: list[list[bool]], seed: int) -> None:
    updates = values(len(mask), seed)
    median, _ = merge(updates, mask, make_aggregator("fedmedian"))
    trimmed, _ = merge(
        updates, mask, make_aggregator("trimmed_mean", AggregationTerms(trim_share=0.3))
    )
    for k in range(len(LAYOUT.chunks)):
        here = rows_of(k)
        there = [np.float64(u[here]) for u, m in zip(updates, mask, strict=True) if m[k]]
        if len(there) < 3:
            assert same_bits(median[here], START[here])
            assert same_bits(trimmed[here], START[here])
            continue
        np.testing.assert_allclose(median[here], np.median(there, axis=0), rtol=1e-6)
        cut = min(math.ceil(0.3 * len(there) - 1e-9), (len(there) - 1) // 2)
        kept = np.sort(there, axis=0)[cut : len(there) - cut]
        np.testing.assert_allclose(trimmed[here], kept.mean(axis=0), rtol=1e-6, atol=1e-7)


@given(masks, st.integers(0, 99), st.integers(0, 3))
@settings(max_examples=scaled(60))
def test_krum_chooses_the_closest_updates(
    mask: list[list[bool]], seed: int, byzantine: int
) -> None:
    updates = values(len(mask), seed)
    terms = AggregationTerms(byzantine=byzantine)
    one, _ = merge(updates, mask, make_aggregator("krum", terms))
    many, _ = merge(updates, mask, make_aggregator("multi_krum", terms))
    ranking = _krum(updates, mask, byzantine)
    for k in range(len(LAYOUT.chunks)):
        here = rows_of(k)
        trusted = [i for i in ranking if mask[i][k]]
        if not trusted:
            assert same_bits(one[here], START[here])
            assert same_bits(many[here], START[here])
            continue
        assert same_bits(one[here], updates[trusted[0]][here])
        mean = np.mean([np.float64(updates[i][here]) for i in trusted], axis=0)
        np.testing.assert_allclose(many[here], mean, rtol=1e-6, atol=1e-7)


def _krum(updates: list[Floats], mask: list[list[bool]], byzantine: int) -> list[int]:
    """Krum as in the paper, over the part of the model that two owners share."""
    owners = [i for i, held in enumerate(mask) if any(held)]
    if len(owners) < 3:
        return []
    delivered = sum(
        START[rows_of(k)].size for k in range(len(LAYOUT.chunks)) if any(m[k] for m in mask)
    )

    def distance(i: int, j: int) -> float:
        shared = [k for k in range(len(LAYOUT.chunks)) if mask[i][k] and mask[j][k]]
        size = sum(START[rows_of(k)].size for k in shared)
        parts = [np.float64(updates[i][rows_of(k)]) - updates[j][rows_of(k)] for k in shared]
        return sum(float((d * d).sum()) for d in parts) * delivered / size if size else math.inf

    def near(i: int, others: list[int]) -> list[float]:
        return sorted(d for j in others if j != i and (d := distance(i, j)) < math.inf)

    enough = max(1, len(owners) - byzantine - 2)
    ranked = [i for i in owners if len(near(i, owners)) >= enough]
    if len(ranked) < max(3, len(owners) - byzantine, 2 * byzantine + 1):
        return []
    nearest = max(1, len(ranked) - byzantine - 2)
    best = sorted(ranked, key=lambda i: (sum(near(i, ranked)[:nearest]), i))
    return best[: len(ranked) - byzantine]


@pytest.mark.parametrize("name", ["krum", "multi_krum"])
@pytest.mark.parametrize("missing", [0, 1])
def test_owner_that_cannot_be_compared_does_not_protect_a_dishonest_one(
    name: str, missing: int
) -> None:
    """One of seven is dishonest, and still excluded when only six can be compared."""
    honest: list[Floats] = [(1 + 0.01 * v).astype(np.float32) for v in values(6, 5)]
    dishonest = np.full((ROWS, 3), 50, np.float32)
    mask = [[False, True, True, True] for _ in range(7)]
    if missing:
        mask[0] = [True, False, False, False]  # a chunk that nobody else has
    aggregator = make_aggregator(name, AggregationTerms(byzantine=1))
    merged, result = merge([*honest, dishonest], mask, aggregator)
    for k in (1, 2, 3):
        np.testing.assert_allclose(merged[rows_of(k)], 1, atol=0.1)
    assert not result.below_guarantee


@pytest.mark.parametrize(
    ("count", "byzantine", "chosen", "doubtful"),
    [(5, 1, 4, False), (4, 1, 3, True), (3, 1, 2, True), (2, 0, 0, True), (4, 2, 0, True)],
)
def test_too_few_updates_for_the_guarantee_are_reported(
    count: int, byzantine: int, chosen: int, doubtful: bool
) -> None:
    updates = values(count, 6)
    aggregator = make_aggregator("multi_krum", AggregationTerms(byzantine=byzantine))
    merged, result = merge(updates, everything(count), aggregator)
    assert result.below_guarantee == doubtful
    if not chosen:
        assert same_bits(merged, START)
        return
    best = _krum(updates, everything(count), byzantine)
    assert len(best) == chosen
    mean = np.mean([np.float64(updates[i]) for i in best], axis=0)
    np.testing.assert_allclose(merged, mean, rtol=1e-6, atol=1e-7)


@pytest.mark.parametrize("name", ["fedavg", "fedmedian", "trimmed_mean"])
def test_rules_without_a_guarantee_report_none(name: str) -> None:
    assert not merge(values(2, 6), everything(2), make_aggregator(name))[1].below_guarantee


@pytest.mark.parametrize("name", ["krum", "multi_krum"])
def test_owner_that_delivers_everything_is_not_trusted_for_that(name: str) -> None:
    spec = ModelSpec((TensorSpec("w", "F32", (8, 3)),))
    layout = cut_model(spec, num_chunks=8, block_size=64)
    dishonest = np.full((8, 3), 1000.0, np.float32)
    honest = np.ones((8, 3), np.float32)
    by_name: dict[bytes, Array] = dict.fromkeys((b"0", b"1", b"2", b"3"), honest)
    sources: dict[int, list[ChunkSource]] = {
        k: [
            (PeerId("abcd"[k // 2]), UpdateId(str(k // 2).encode()), 1.0),
            (PeerId("z"), UpdateId(b"z"), 1.0),
        ]
        for k in range(8)
    }
    start = np.zeros((8, 3), np.float32)
    merged, _ = merge_plan(
        AggregationPlan(layout, sources, make_aggregator(name)),
        lambda update, chunk: encode_plain_chunk(
            layout, chunk, {"w": by_name.get(update, dishonest)}
        ),
        {"w": start},
    )
    assert same_bits(merged["w"], start)


@pytest.mark.parametrize(
    ("count", "share", "cut"), [(4, 0.2, 1), (5, 0.2, 1), (6, 0.2, 2), (30, 0.1, 3), (9, 0.0, 0)]
)
def test_trim_is_rounded_up(count: int, share: float, cut: int) -> None:
    column = np.arange(count, dtype=np.float64)[:, None] ** 2
    merged = trimmed_mean(column, share)
    assert merged[0] == pytest.approx(column[cut : count - cut].mean())


@pytest.mark.parametrize("name", UNWEIGHTED)
def test_two_updates_are_too_few_for_a_robust_rule(name: str) -> None:
    dishonest = np.full((ROWS, 3), -1000.0, np.float32)
    merged, result = merge([values(1, 4)[0], dishonest], everything(2), make_aggregator(name))
    assert same_bits(merged, START)
    assert result.unmerged_chunks == len(LAYOUT.chunks)


@pytest.mark.parametrize("name", ["fedmedian", "trimmed_mean"])
def test_unmerged_chunk_keeps_this_peers_own_values(name: str) -> None:
    updates = values(3, 4)
    mask = [[True] * 4, [True, True, False, False], [True, False, True, False]]
    merged, result = merge(updates, mask, make_aggregator(name), own=0)
    assert result.unmerged_chunks == 3
    assert same_bits(merged[rows_of(0)], merge(updates, mask, make_aggregator(name))[0][rows_of(0)])
    for k in (1, 2, 3):
        assert same_bits(merged[rows_of(k)], updates[0][rows_of(k)])
    updates[0][rows_of(3)] = np.nan  # refused like anybody else's
    merged, _ = merge(updates, mask, make_aggregator(name), own=0)
    assert same_bits(merged[rows_of(3)], START[rows_of(3)])


@pytest.mark.parametrize("name", ALL)
def test_fifth_of_flipped_and_scaled_updates_has_little_effect(name: str) -> None:
    rng = np.random.default_rng(1)
    truth = rng.standard_normal((ROWS, 3))
    updates: list[Floats] = [
        (truth + 0.1 * rng.standard_normal(truth.shape)).astype(np.float32) for _ in range(10)
    ]
    for dishonest in (2, 7):
        updates[dishonest] = -5 * updates[dishonest]
    terms = AggregationTerms(byzantine=2)
    merged, _ = merge(updates, everything(10), make_aggregator(name, terms))
    error = float(np.linalg.norm(merged - truth) / np.linalg.norm(truth))
    assert (error < 0.15) == (name in UNWEIGHTED)


@pytest.mark.parametrize("name", ALL)
@pytest.mark.parametrize("bad", [np.nan, np.inf, -np.inf])
def test_updates_that_are_not_finite_are_refused_and_the_others_merged(
    name: str, bad: float
) -> None:
    updates = values(6, 3)
    rest = [updates[i] for i in range(6)]
    updates[2] = updates[2].copy()
    updates[2][rows_of(1)][0, 0] = bad
    mask = everything(6)
    merged, result = merge(updates, mask, make_aggregator(name))
    assert [(r.owner, r.chunk) for r in result.refused] == [("p2", 1)]
    without = [list(row) for row in mask]
    without[2][1] = False
    assert same_bits(merged, merge(rest, without, make_aggregator(name))[0])


def test_substitutes_and_weights_follow_the_swarms_settings() -> None:
    part, old = update(2, "b"), update(1, "b")
    count = Contribution(
        part, 10.0, (0, 1), {2: Substitute(old.update, 2.5)}, "partial", 1.0, (0, 1, 2, 3)
    )
    close = CloseRound(2, "deadline", 2, (count,), (), (), 1.0, False, False, True)
    terms = WORLD.genesis.terms
    plain = chunk_sources(WORLD.layout, close, terms)
    assert plain[0] == [("b", part.update, 10.0)]
    assert plain[2] == [("b", old.update, 2.5)]
    assert plain[3] == []
    started = replace(terms, rounds=replace(terms.rounds, fill="round_start"))
    assert chunk_sources(WORLD.layout, close, started)[3] == [("b", None, 10.0)]
    assert chunk_sources(WORLD.layout, close, started)[4] == []  # not requested, so not missing
    weighted = replace(terms, aggregation=AggregationTerms(importance_weighting=True))
    (source,) = chunk_sources(WORLD.layout, close, weighted)[0]
    factor = importance_factor(part.entries[0].rank, len(part.entries))
    assert source == ("b", part.update, 10.0 * factor)
    (filled,) = chunk_sources(WORLD.layout, close, weighted)[2]
    factor = importance_factor(part.entries[2].rank, len(part.entries))
    assert filled == ("b", old.update, 2.5 * factor)


def test_missing_chunk_can_count_as_the_rounds_start() -> None:
    updates = values(2, 5)
    mask = [[True] * len(LAYOUT.chunks), [False] * len(LAYOUT.chunks)]
    mask[0][0] = False
    merged, result = merge(updates, mask, make_aggregator("fedavg"), start_fills=True)
    assert result.unmerged_chunks == 1
    assert same_bits(merged[rows_of(0)], START[rows_of(0)])
    here = rows_of(1)
    mean = (np.float64(updates[0][here]) + 2.0 * START[here]) / 3.0
    np.testing.assert_allclose(merged[here], mean, rtol=1e-6)


def test_owner_with_a_late_and_a_new_update_has_one_vote() -> None:
    old, new, other, third = values(4, 8)
    sources: dict[int, list[ChunkSource]] = {
        k: [
            (PeerId("a"), UpdateId(b"0"), 1.0),
            (PeerId("a"), UpdateId(b"1"), 1.0),
            (PeerId("b"), UpdateId(b"2"), 1.0),
            (PeerId("c"), UpdateId(b"3"), 1.0),
        ]
        for k in range(len(LAYOUT.chunks))
    }
    by_name = {b"0": old, b"1": new, b"2": other, b"3": third}
    merged, _ = merge_plan(
        AggregationPlan(LAYOUT, sources, make_aggregator("fedmedian")),
        lambda update, chunk: encode_plain_chunk(LAYOUT, chunk, {"w": by_name[update]}),
        {"w": START},
    )
    np.testing.assert_allclose(merged["w"], np.median([new, other, third], axis=0), rtol=1e-6)


def test_integers_of_unweighted_rules_take_the_lower_median() -> None:
    spec = ModelSpec((TensorSpec("n", "I64", (2,)),))
    layout = cut_model(spec, num_chunks=1, block_size=64)
    held = [np.array([v, 10 - v], np.int64) for v in (1, 2, 9, 9000)]
    sources: dict[int, list[ChunkSource]] = {
        0: [(PeerId(f"p{i}"), UpdateId(bytes([i])), 1.0) for i in range(4)]
    }
    merged, _ = merge_plan(
        AggregationPlan(layout, sources, make_aggregator("fedmedian")),
        lambda update, chunk: encode_plain_chunk(layout, chunk, {"n": held[update[0]]}),
        {"n": np.zeros(2, np.int64)},
    )
    assert merged["n"].tolist() == [2, 1]


@given(st.integers(0, 3000), st.integers(0, 9))
@settings(max_examples=scaled(30))
def test_distances_are_sums_of_squares(size: int, seed: int) -> None:
    rng = np.random.default_rng(seed)
    a, b = rng.standard_normal((2, size)).astype(np.float32)
    exact = math.fsum((float(x) - float(y)) ** 2 for x, y in zip(a, b, strict=True))
    assert squared_distance("F32", a, b) == pytest.approx(exact, rel=1e-13)


def test_distance_that_overflows_float64_is_infinite() -> None:
    top = np.array([np.finfo(np.float64).max])
    assert squared_distance("F64", top, -top) == math.inf


@pytest.mark.parametrize("total", [1, 2, 7, 20])
def test_importance_shifts_weight_between_chunks_only(total: int) -> None:
    factors = [importance_factor(rank, total) for rank in range(total)]
    assert sum(factors) == pytest.approx(total)
    assert factors == sorted(factors)
    assert min(factors) > 0


def test_aggregator_can_be_registered_once() -> None:
    def largest(terms: AggregationTerms) -> Aggregator:
        return Aggregator("largest", combine=lambda found, weights: found.max(axis=0))

    register_aggregator("test_largest", largest)
    updates = values(3, 1)
    merged, _ = merge(updates, everything(3), make_aggregator("test_largest"))
    assert same_bits(merged, np.max(updates, axis=0))
    with pytest.raises(ConfigError, match="registered already"):
        register_aggregator("test_largest", largest)
    with pytest.raises(ConfigError, match=r"federate\.aggregator is 'test_smallest'"):
        make_aggregator("test_smallest")


def test_registered_aggregator_with_a_wrong_result_is_reported() -> None:
    wrong = Aggregator("wrong", combine=lambda found, weights: found.sum(axis=0) * np.nan)
    with pytest.raises(LocalProtocolError, match="'wrong'"):
        merge(values(3, 1), everything(3), wrong)


def test_result_of_the_wrong_shape_is_reported_with_both_shapes() -> None:
    wrong = Aggregator("wrong", combine=lambda found, weights: found.max(axis=1))
    with pytest.raises(LocalProtocolError, match=r"shape \(3,\) instead of \(9,\)"):
        merge(values(3, 1), everything(3), wrong)


def test_rule_may_return_a_list() -> None:
    first = Aggregator("first", combine=lambda found, weights: list(found[0]))
    updates = values(3, 1)
    assert same_bits(merge(updates, everything(3), first)[0], updates[0])


def test_mean_with_too_few_updates_merges_nothing() -> None:
    mean, updates = Aggregator("mean of three", least=3), values(3, 1)
    assert same_bits(merge(updates[:2], everything(2), mean)[0], START)
    expected = np.average(updates, axis=0, weights=(1, 2, 3))
    assert merge(updates, everything(3), mean)[0] == pytest.approx(expected, abs=1e-6)


def test_factory_must_be_a_function_that_returns_an_aggregator() -> None:
    with pytest.raises(ConfigError, match="pass a function that returns"):
        register_aggregator("test_instance", Aggregator("instance"))
    register_aggregator("test_nothing", lambda terms: None)
    with pytest.raises(ConfigError, match="returned NoneType: make it return an Aggregator"):
        make_aggregator("test_nothing")


def test_settings_without_effect_are_refused() -> None:
    def ranking(_: UpdateDistances) -> list[PeerId]:
        return []

    with pytest.raises(ConfigError, match="set is_weighted=False"):
        Aggregator("mine", choose=ranking)
    with pytest.raises(ConfigError, match="set choose"):
        Aggregator("mine", is_weighted=False, believed=1)
    assert Aggregator("mine", is_weighted=False, choose=ranking, believed=1).believed == 1
