"""A graph is laid out by its shape, whatever the order of its nodes."""

import itertools
import math
import random

import networkx as nx
import pytest

from p2pfl_torrent.runlog.graph_layout import lay_out


def shuffled(graph):
    nodes = list(graph)
    random.Random(0).shuffle(nodes)
    other = nx.Graph()
    other.add_nodes_from(nodes)
    other.add_edges_from(graph.edges)
    return other


def cross(a, b, c, d):
    def side(p, q, r):
        return (q[0] - p[0]) * (r[1] - p[1]) - (q[1] - p[1]) * (r[0] - p[0])

    return side(a, b, c) * side(a, b, d) < 0 and side(c, d, a) * side(c, d, b) < 0


@pytest.mark.parametrize(
    "graph",
    [
        *map(nx.cycle_graph, (4, 5, 10, 40)),
        nx.star_graph(9),
        nx.Graph([*nx.cycle_graph(5).edges, (0, 2)]),  # a ring that a late site has widened
        nx.Graph([*nx.cycle_graph(8).edges, (1, 3), (4, 7)]),
        nx.balanced_tree(2, 3),
    ],
    ids=str,
)
def test_no_edges_cross(graph):
    places = lay_out(list(shuffled(graph)), graph.edges)
    for one, other in itertools.combinations(graph.edges, 2):
        assert set(one) & set(other) or not cross(*(places[node] for node in (*one, *other)))


@pytest.mark.parametrize(
    "graph",
    [
        nx.path_graph(2),
        nx.path_graph(3),
        nx.complete_graph(8),
        nx.star_graph(12),
        nx.Graph({0: [1], 2: [], 3: []}),
    ],
    ids=str,
)
def test_nodes_are_apart_and_within_the_picture(graph):
    places = lay_out(list(graph), graph.edges).values()
    assert min(itertools.starmap(math.dist, itertools.combinations(places, 2))) > 0.2
    assert max(math.hypot(*place) for place in places) == pytest.approx(1)
