"""Places the nodes of a graph in the plane so that its shape can be seen."""

from __future__ import annotations

import networkx as nx
import numpy as np
from numpy.typing import NDArray

Points = NDArray[np.float64]

ITERATIONS = 200
MAX_DENSITY = 0.5  # share of all pairs; a graph with more edges has no shape to show
JITTER = 0.01  # in edges; separates nodes that have the same distances to all others


def lay_out(graph: nx.Graph[str]) -> dict[str, Points]:
    """Return each node's position, within the unit circle. The result is deterministic.

    Distances in the plane follow those in the graph, so a ring becomes a circle, and a star gets
    its hub in the middle. This is stress majorization (Gansner, Koren and North, 2004).
    """
    nodes = list(graph)
    if len(nodes) < 3 or (nx.density(graph) > MAX_DENSITY and len(graph.edges) > len(nodes)):
        angles = 2 * np.pi * np.arange(len(nodes)) / len(nodes)
        points = np.column_stack([np.cos(angles), np.sin(angles)])
    else:
        hops = _hops(graph, nodes)
        points = _reduce_stress(_scale_classically(hops), hops)
        points -= points.mean(axis=0)
        points /= np.linalg.norm(points, axis=1).max()
    return dict(zip(nodes, points, strict=True))


def _hops(graph: nx.Graph[str], nodes: list[str]) -> Points:
    """Return the distances of all pairs. Separate parts are one hop farther apart than any."""
    lengths = dict(nx.all_pairs_shortest_path_length(graph))
    apart = 1 + max(max(row.values()) for row in lengths.values())
    return np.array([[lengths[a].get(b, apart) for b in nodes] for a in nodes], dtype=np.float64)


def _scale_classically(hops: Points) -> Points:
    """Return a first layout from the two main axes of the distances, which unfolds rings."""
    squares = hops**2
    centred = squares - squares.mean(axis=0) - squares.mean(axis=1)[:, None] + squares.mean()
    values, vectors = np.linalg.eigh(-centred / 2)
    points: Points = vectors[:, [-1, -2]] * np.sqrt(np.abs(values[[-1, -2]]))
    return points + np.random.default_rng(0).normal(0, JITTER, points.shape)


def _reduce_stress(points: Points, hops: Points) -> Points:
    """Move the nodes towards their distances in the graph, where near nodes matter most."""
    weights = np.divide(1, hops**2, out=np.zeros_like(hops), where=hops > 0)
    inverse = np.linalg.pinv(np.diag(weights.sum(axis=1)) - weights)
    for _ in range(ITERATIONS):
        x, y = points.T
        distances = np.maximum(np.hypot(x[:, None] - x, y[:, None] - y), 1e-9)
        pulls = weights * hops / distances
        points = inverse @ (pulls.sum(axis=1)[:, None] * points - pulls @ points)
    return points
