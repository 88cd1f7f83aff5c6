"""Updates are merged once, and equivocating owners are excluded."""

from math import ceil

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfl_torrent.core.model.update_id import UpdateId
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.transfer.update_registry import UpdateRegistry
from tests.core.small_registries import bits, make_registry, update

A = PeerId("a")


def mergeable(registry: UpdateRegistry, round: int, staleness: int = 2) -> list[tuple[str, int]]:
    return [(k.manifest.owner, k.manifest.round) for k in registry.mergeable(round, staleness)]


def test_mergeable_updates_are_sorted_and_recent() -> None:
    registry = make_registry(*((update(r, o), "#########") for r in (3, 1, 2, 4) for o in "ba"))
    assert mergeable(registry, 3) == [("a", 1), ("a", 2), ("a", 3), ("b", 1), ("b", 2), ("b", 3)]
    assert mergeable(registry, 4, 1) == [("a", 3), ("a", 4), ("b", 3), ("b", 4)]


def test_an_update_is_merged_once() -> None:
    first = update(1)
    registry = make_registry((first, "#########"))
    registry.mark_merged(first.update, range(9), 1)
    assert mergeable(registry, 1) == mergeable(registry, 2) == []
    assert registry[first.update].merged_in == 1


def test_merged_updates_are_restored_after_a_restart() -> None:
    first = update(1)
    registry = make_registry((first, "####....."))
    registry.restore_merged({first.update: 1, UpdateId(b"x" * 32): 1})
    assert mergeable(registry, 2) == []
    assert registry.rounds_since_merged(A, 3) == [2, 2, 2, 2, 3, 3, 3, 3, 3]


def test_equivocation_excludes_both_updates_and_is_reported_once() -> None:
    first, second, third = update(1), update(1, salt="x"), update(1, salt="y")
    registry = make_registry((first, "#########"), (update(2), "#########"))
    proof = registry.record_header(second.signed)
    assert proof is not None
    assert (proof.owner, proof.round, proof.first, proof.second) == (
        "a",
        1,
        first.update,
        second.update,
    )
    assert (
        registry.record_header(second.signed)
        is registry.record_header(third.signed)
        is registry.record_header(first.signed)
        is None
    )
    assert registry.has_equivocated(A, 1)
    assert registry.find(A, 1) is None
    assert mergeable(registry, 2) == [("a", 2)]


def test_the_latest_version_of_a_chunk_is_the_substitute() -> None:
    old, new = update(1), update(3)
    registry = make_registry((old, "#########"), (new, "##......."))
    assert registry.find_substitute(A, 0, 4, 5) == new.update
    assert registry.find_substitute(A, 8, 4, 5) == old.update
    assert registry.find_substitute(A, 8, 4, 2) is None  # three rounds old
    assert registry.find_substitute(A, 0, 2, 5) is None  # of a later round
    assert registry.find_substitute(PeerId("b"), 0, 4, 5) is None
    late = update(2)
    registry.record_header(late.signed)
    registry.add(late, bits("#########"))
    assert registry.find_substitute(A, 0, 4, 5) == new.update
    assert registry.find_substitute(A, 8, 4, 5) == late.update


def test_a_chunk_that_arrives_after_its_update_was_merged_is_no_substitute() -> None:
    old, new = update(1), update(2)
    registry = make_registry((old, "#########"), (new, "##......."))
    registry.mark_merged(new.update, [0, 1], 2)
    registry.add_chunk(new.update, 8)
    assert registry.find_substitute(A, 8, 3, 5) == old.update


def test_a_deleted_update_is_no_substitute() -> None:
    old = update(1)
    registry = make_registry((old, "#########"))
    registry.remove(old.update)
    registry.remove(old.update)
    assert registry.find_substitute(A, 0, 2, 5) is None
    assert old.update not in registry
    assert A in registry.publishers(1)
    registry.remove_headers_before(2)
    assert A not in registry.publishers(1)


def test_publishers_are_known_from_their_headers() -> None:
    registry = UpdateRegistry(9, 0.3)
    registry.record_header(update(1).signed)
    registry.record_header(update(1, "b").signed)
    registry.record_header(update(2, "b").signed)
    assert registry.publishers(1) == {"a", "b"}
    assert registry.publishers(2) == {"b"}


def test_updates_in_earlier_aggregates() -> None:
    first, second, third = update(1), update(1, "b"), update(2)
    registry = make_registry((first, "#########"), (second, "#########"), (third, "#########"))
    registry.mark_merged(first.update, [], 1)
    registry.mark_merged(third.update, [], 2)
    assert registry.merged_before(2) == {first.update: 1}
    assert registry.merged_before(3) == {first.update: 1, third.update: 2}


@pytest.mark.thorough
@pytest.mark.parametrize("share", [0.1, 0.3, 0.5, 1.0])
@given(wanted=st.sets(st.integers(0, 8), min_size=1), order=st.permutations(range(9)))
def test_critical_chunks_are_the_highest_ranks_of_the_wanted_ones(
    share: float, wanted: set[int], order: list[int]
) -> None:
    manifest = update(1)
    registry = UpdateRegistry(9, share)
    taken = bits("".join("#" if chunk in wanted else "." for chunk in range(9)))
    known = registry.add(manifest, wanted=taken)
    by_rank = sorted(wanted, key=lambda chunk: manifest.entries[chunk].rank)
    assert known.critical_chunks == set(by_rank[-ceil(share * len(wanted)) :])
    for count, chunk in enumerate(order):
        registry.add_chunk(manifest.update, chunk)
        registry.add_chunk(manifest.update, chunk)  # the second time has no effect
        here = known.critical_chunks.intersection(order[: count + 1])
        assert known.critical_completeness == len(here) / len(known.critical_chunks)
