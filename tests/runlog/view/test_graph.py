"""Graphs drawn in a terminal."""

import itertools
import math

import pytest
from rich.console import Group

from p2pfl_torrent.runlog.graph_layout import Edge
from p2pfl_torrent.runlog.view.canvas import Canvas, node_positions
from tests.runlog.view.swarms import drawn

SHUFFLED = ["a", "d", "b", "e", "c", "f"]


def test_the_peers_of_a_ring_are_placed_in_its_order() -> None:
    edges = [*itertools.pairwise(SHUFFLED), ("f", "a")]
    points = node_positions(sorted(SHUFFLED), edges, 40, 20)
    lengths = [math.dist(points[a], points[b]) for a, b in edges]
    others = [math.dist(points["a"], points["b"]), math.dist(points["a"], points["e"])]
    assert max(lengths) < min(others)


def test_the_hub_of_a_star_is_in_the_middle() -> None:
    edges = [("hub", leaf) for leaf in "abcd"]
    points = node_positions(["a", "b", "hub", "c", "d"], edges, 21, 11)
    assert points["hub"] == (20, 21)


@pytest.mark.parametrize(("width", "height"), [(4, 4), (30, 5), (60, 30)])
def test_nothing_is_drawn_outside_the_canvas(width: int, height: int) -> None:
    nodes = [str(n) for n in range(12)]
    edges: list[Edge] = list(itertools.combinations(nodes, 2))
    canvas = Canvas(width, height)
    points = node_positions(nodes, edges, width, height)
    for a, b in edges:
        canvas.draw_edge(points[a], points[b], "")
    for node, point in points.items():
        canvas.write_name(point, node, "bold")
    lines = drawn(Group(*canvas.render(dots=True)), width)
    assert len(lines) == height
    assert max(map(len, lines)) <= width
