"""Overlays are connected, equal at all peers, and change little when one member joins or leaves."""

import statistics

import networkx as nx
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pfl_torrent.core.errors import ConfigError
from p2pfl_torrent.core.membership.overlay_topology import (
    _BUILDERS,
    MAX_ADDED_EDGES,
    Neighbours,
    min_neighbours,
    neighbours,
    seeded_hash,
    validate_topology,
)
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.terms.genesis import TopologyTerms
from tests.example_counts import scaled

SEED_GRAPH = ((1, (2, 3, 4)), (2, (1, 5)), (3, (1, 4, 5)), (4, (1, 3)), (5, (2, 3)))

TOPOLOGY_TYPES = tuple(_BUILDERS)


def to_networkx(overlay):
    return nx.Graph({peer: sorted(others) for peer, others in overlay.items()})


def terms(
    kind: str,
    connections: int = 3,
    arity: int = 2,
    graph: tuple[tuple[int, tuple[int, ...]], ...] = SEED_GRAPH,
    members: tuple[str, ...] = (),
) -> TopologyTerms:
    return TopologyTerms(kind, connections, arity, graph if kind == "custom" else (), members)


def roster_of(size: int, seed: int = 0) -> list[PeerId]:
    """A roster in which all joined in the same round."""
    return sorted(
        (PeerId(f"peer{i}") for i in range(size)), key=lambda peer: seeded_hash(seed, peer)
    )


def edges(overlay: Neighbours) -> set[frozenset[PeerId]]:
    return {frozenset((peer, other)) for peer, others in overlay.items() for other in others}


def text(overlay: Neighbours) -> str:
    """Edges as ``ab bc``, for members with names of one letter."""
    return " ".join(sorted("".join(sorted(edge)) for edge in edges(overlay)))


any_terms = st.builds(
    terms,
    kind=st.sampled_from(TOPOLOGY_TYPES),
    connections=st.integers(1, 12),
    arity=st.integers(1, 5),
)


@given(size=st.integers(1, 40), topology=any_terms, seed=st.integers(0, 1 << 53))
def test_min_neighbours_matches_the_overlay(size: int, topology: TopologyTerms, seed: int) -> None:
    found = min(len(near) for near in neighbours(roster_of(size), topology, seed).values())
    expected = min_neighbours(topology, size)
    if topology.type == "mesh":
        assert min(2, size - 1) <= found <= expected  # a few members of a mesh have less
    elif topology.type == "tree":
        assert found == expected or size == 2
    else:
        assert found == expected


@given(size=st.integers(0, 40), topology=any_terms, seed=st.integers(0, 1 << 53))
def test_every_overlay_is_symmetric_and_connected(
    size: int, topology: TopologyTerms, seed: int
) -> None:
    roster = roster_of(size, seed)
    overlay = neighbours(roster, topology, seed)
    assert list(overlay) == roster
    for peer, others in overlay.items():
        assert peer not in others
        assert all(peer in overlay[other] for other in others)
    if size:
        assert nx.is_connected(to_networkx(overlay))
    assert overlay == neighbours(tuple(roster), topology, seed)


@given(
    order=st.permutations(roster_of(20)),
    kind=st.sampled_from(["ring", "mesh", "full"]),
    connections=st.integers(1, 8),
)
def test_rings_and_meshes_do_not_depend_on_the_order(
    order: list[PeerId], kind: str, connections: int
) -> None:
    topology = terms(kind, connections)
    assert neighbours(order, topology, 5) == neighbours(sorted(order), topology, 5)


@pytest.mark.parametrize("kind", TOPOLOGY_TYPES)
@pytest.mark.parametrize("size", [0, 1, 2, 3])
def test_small_overlays_have_all_possible_edges(kind: str, size: int) -> None:
    overlay = neighbours(roster_of(size), terms(kind), 0)
    complete = size * (size - 1) // 2
    least = complete if kind in {"full", "mesh", "ring"} else max(0, size - 1)
    assert least <= len(edges(overlay)) <= complete


def test_the_hub_of_a_star_is_first_in_the_roster() -> None:
    assert text(neighbours([PeerId(p) for p in "bacd"], terms("star"), 0)) == "ab bc bd"


@given(size=st.integers(3, 60), seed=st.integers(0, 1000))
def test_every_member_of_a_ring_has_two_neighbours(size: int, seed: int) -> None:
    overlay = neighbours(roster_of(size), terms("ring"), seed)
    assert {len(others) for others in overlay.values()} == {2}


@pytest.mark.parametrize("connections", [1, 2, 3, 4, 5, 8])
@pytest.mark.parametrize("size", [10, 50, 120])
def test_a_mesh_has_about_the_configured_degree(size: int, connections: int) -> None:
    for seed in range(5):
        overlay = neighbours(roster_of(size), terms("mesh", connections), seed)
        degrees = [len(others) for others in overlay.values()]
        assert max(degrees) <= max(2, connections)
        assert statistics.mean(degrees) >= max(2, connections) - 0.5
        assert min(degrees) >= 2


def test_a_mesh_has_a_smaller_diameter_than_a_ring() -> None:
    mesh = to_networkx(neighbours(roster_of(50), terms("mesh", 3), 1))
    assert nx.diameter(mesh) <= 9  # a ring of 50 has 25


@given(size=st.integers(1, 80), arity=st.integers(1, 6), seed=st.integers(0, 1000))
@settings(max_examples=scaled(50))
def test_a_tree_has_its_arity_and_parents_joined_first(size: int, arity: int, seed: int) -> None:
    roster = roster_of(size, seed)
    tree = to_networkx(neighbours(roster, terms("tree", arity=arity), seed))
    assert nx.is_tree(tree)
    assert tree.degree[roster[0]] <= arity
    place = {peer: i for i, peer in enumerate(roster)}
    for parent, child in nx.bfs_edges(tree, roster[0]):
        assert place[parent] < place[child]
        assert tree.degree[child] <= arity + 1


def test_a_tree_of_fifty_is_shallow() -> None:
    for seed in range(10):
        roster = roster_of(50, seed)
        tree = to_networkx(neighbours(roster, terms("tree"), seed))
        assert max(nx.single_source_shortest_path_length(tree, roster[0]).values()) <= 10


@pytest.mark.parametrize(
    ("topology", "degree", "bound", "mean"),
    [
        (terms("ring"), 2, 3, 3),
        (terms("mesh", 2), 2, 3, 3),
        (terms("mesh", 3), 3, 30, 9),
        (terms("mesh", 4), 4, 14, 8),
        (terms("mesh", 8), 8, 40, 18),
        (terms("tree", arity=2), 3, 18, 5),
        (terms("tree", arity=4), 5, 30, 5),
    ],
    ids=lambda value: f"{value.type}-{value.connections}" if hasattr(value, "type") else "",
)
def test_one_member_joining_or_leaving_changes_few_edges(
    topology: TopologyTerms, degree: int, bound: int, mean: float
) -> None:
    """A new random regular graph would replace nearly all 75 edges of a mesh."""
    changes: list[int] = []
    for seed in range(4):
        roster = roster_of(50, seed)
        before = edges(neighbours(roster, topology, seed))
        for gone in roster:
            after = edges(neighbours([p for p in roster if p != gone], topology, seed))
            changes.append(len(before ^ after))
    assert max(changes) <= bound
    assert statistics.mean(changes) <= mean <= 3 * degree


def test_joining_a_tree_or_star_only_adds_one_edge() -> None:
    for topology in (terms("tree"), terms("star")):
        roster = roster_of(50)
        before = edges(neighbours(roster, topology, 0))
        after = edges(neighbours([*roster, PeerId("late")], topology, 0))
        assert before < after
        assert len(after) == len(before) + 1


# --- custom graphs ---------------------------------------------------------------------------


def test_a_custom_graph_by_position_and_by_peer_id() -> None:
    roster = [PeerId(p) for p in "abcde"]
    expected = "ab ac ad be cd ce"
    assert text(neighbours(roster, terms("custom"), 0)) == expected
    named = terms("custom", members=tuple("abcde"))
    assert text(neighbours(roster[::-1], named, 0)) == expected


def test_an_edge_listed_once_goes_both_ways() -> None:
    graph = ((1, (2,)), (3, (2,)))
    assert text(neighbours([PeerId(p) for p in "abc"], terms("custom", graph=graph), 0)) == "ab bc"


@pytest.mark.parametrize("gone", list("abcde"))
def test_a_custom_graph_stays_connected_without_a_member(gone: str) -> None:
    named = terms("custom", graph=((1, (2, 3, 4, 5)),), members=tuple("abcde"))  # a star around a
    roster = [PeerId(p) for p in "abcde" if p != gone]
    overlay = neighbours(roster, named, 0)
    assert nx.is_connected(to_networkx(overlay))
    assert len(edges(overlay)) == 3
    if gone != "a":
        assert len(overlay[PeerId("a")]) == 3


def test_members_outside_the_graph_are_spread_over_it() -> None:
    named = terms("custom", members=tuple("abcde"))
    roster = [PeerId(p) for p in "abcdefghij"]
    overlay = neighbours(roster, named, 0)
    assert nx.is_connected(to_networkx(overlay))
    assert edges(neighbours(roster[:5], named, 0)) < edges(overlay)
    assert all(len(overlay[PeerId(p)]) <= 2 for p in "fghij")


# --- configuration errors --------------------------------------------------------------------


@pytest.mark.parametrize("kind", TOPOLOGY_TYPES)
def test_valid_topologies_are_accepted(kind: str) -> None:
    validate_topology(terms(kind), client_num=5)


@pytest.mark.parametrize(
    ("wrong", "client_num", "says"),
    [
        (terms("mehs"), 5, "did you mean mesh?"),
        (terms("blockchain"), 5, "use star, ring, mesh, tree, full, groups or custom"),
        (terms("custom", graph=()), 5, "custom_graph is empty"),
        (terms("custom"), 4, "names member 5, but federate.client_num is 4"),
        (terms("custom", members=("a", "b")), 9, "names member 3, but topology.members has 2"),
        (terms("custom", members=("a", "b", "a", "c", "d")), 5, "lists a peer id twice"),
        (terms("custom", graph=((1, (1,)),)), 5, "member 1 its own neighbour"),
        (terms("custom", graph=((0, (1,)),)), 5, "names member 0"),
    ],
)
def test_the_error_names_what_is_wrong(wrong: TopologyTerms, client_num: int, says: str) -> None:
    with pytest.raises(ConfigError, match=r"^topology\.") as caught:
        validate_topology(wrong, client_num)
    assert says in str(caught.value)


def test_an_unknown_type_has_no_overlay() -> None:
    with pytest.raises(ConfigError, match=r"topology\.type"):
        neighbours(roster_of(3), terms("mehs"), 0)


@pytest.mark.parametrize("kind", ["star", "tree"])
def test_hidden_members_are_not_the_centre(kind: str) -> None:
    *hidden, open_member = roster = roster_of(3)
    assert neighbours(roster, terms(kind, arity=2), 0, hidden) == neighbours(
        [open_member, *hidden], terms(kind, arity=2), 0
    )


@pytest.mark.parametrize(("size", "num_open"), [(8, 2), (8, 1), (40, 3), (8, 0), (8, 8)])
def test_each_hidden_member_of_a_mesh_gets_an_open_neighbour(size: int, num_open: int) -> None:
    roster = roster_of(size)
    hidden = set(roster[num_open:])
    plain, overlay = (neighbours(roster, terms("mesh"), 0, marked) for marked in ((), hidden))
    lacking = [peer for peer in hidden if plain[peer] <= hidden and num_open]
    assert all(overlay[peer] - hidden for peer in lacking)
    assert edges(plain) <= edges(overlay)
    assert len(edges(overlay)) == len(edges(plain)) + len(lacking)


def test_one_open_member_does_not_become_everybodys_neighbour() -> None:
    only_open, *hidden = roster = roster_of(100)
    plain, overlay = (neighbours(roster, terms("mesh"), 0, marked) for marked in ((), hidden))
    assert len(overlay[only_open]) == len(plain[only_open]) + MAX_ADDED_EDGES
