"""The neighbours of a slow owner request different chunks, the important ones first."""

import pytest

from p2pfl_torrent.core.membership.overlay_topology import connected_neighbours, neighbours
from p2pfl_torrent.core.terms.genesis import TopologyTerms
from p2pfl_torrent.core.transfer.stripes import Stripes
from tests.core.picker_pictures import picker


def order_at(local, fetchers, rates, **policy):
    """Return the first three requests to a slow owner, whose last chunk is the most important."""
    scene = picker("0" * 9, importance="123456789", deadline_seconds=0.01, **policy)
    scene.holder("owner0", "*" * 9, rate=1e4)
    for name, rate in rates.items():
        scene.holder(name, " " * 9, rate=rate)
    scene.picker.set_stripes(scene.manifests[0].update, Stripes(local, tuple(fetchers)))
    return scene.take("owner0", 3)[:3]


@pytest.mark.parametrize("selection", ["rarest_first", "importance"])
def test_each_neighbour_requests_its_own_stripe_by_rank(selection):
    policy = {"selection": selection, "random_first": 2}
    orders = [order_at(local, "abc", {"other": 1e6}, **policy) for local in "abc"]
    assert orders == ["630", "741", "852"]


def test_the_stripe_of_a_slow_neighbour_is_divided_among_the_others():
    orders = [order_at(local, "abc", {"c": 1e4, "other": 1e6}) for local in "ab"]
    assert orders == ["863", "754"]


def test_a_neighbour_that_has_sent_nothing_yet_keeps_its_stripe():
    orders = [order_at(local, "abc", {"c": None, "other": 1e6}) for local in "ab"]
    assert orders == ["630", "741"]


def test_a_peer_whose_links_are_all_slow_requests_the_best_chunks_itself():
    assert set(order_at("a", "abc", {"b": 1e4, "c": 1e4})) == set("876")


@pytest.mark.parametrize("slow", ["", "a", "bd", "abcd"])
def test_each_chunk_is_in_the_stripe_of_one_fast_neighbour(slow):
    fast = [Stripes(peer, tuple("abcde"), frozenset(slow)) for peer in "abcde" if peer not in slow]
    assert all(sum(each.is_own(rank) for each in fast) == 1 for rank in range(40))


@pytest.mark.parametrize(("kind", "count"), [("full", 5), ("ring", 2), ("star", 1), ("tree", 1)])
def test_only_neighbours_that_reach_each_other_without_the_owner_divide_its_update(kind, count):
    overlay = neighbours("abcdef", TopologyTerms(kind, 3, 2, (), ()), 0)
    for start in overlay["a"]:
        found = connected_neighbours(overlay, "a", start)
        assert start in found
        assert len(found) == count
