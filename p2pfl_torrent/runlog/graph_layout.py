"""Places the nodes of a graph on a circle, for the terminal and for the page."""

import math
from collections.abc import Collection, Mapping, Sequence

MAX_STARTS = 12  # nodes from which an order is tried

Edge = tuple[str, str]
Point = tuple[float, float]


def lay_out(nodes: Sequence[str], edges: Collection[Edge]) -> dict[str, Point]:
    """Return each node's position on the unit circle; the hub of a star is in the centre.

    Neighbours are beside each other as far as possible, so the edges of a ring do not cross.
    """
    neighbours: dict[str, set[str]] = {node: set() for node in nodes}
    for a, b in edges:
        neighbours[a].add(b)
        neighbours[b].add(a)
    is_star = len(nodes) > 3 and len(edges) == len(nodes) - 1
    hubs = [node for node in nodes if is_star and len(neighbours[node]) == len(edges)]
    around = [node for node in nodes if node not in hubs]

    def badness(order: list[str]) -> tuple[int, int]:
        places = {node: place for place, node in enumerate(order)}
        steps = [abs(places[a] - places[b]) for a, b in edges if not hubs]
        lengths = [min(step, len(order) - step) for step in steps]
        return -lengths.count(1), sum(lengths)

    order = min((_walk(start, around, neighbours) for start in around[:MAX_STARTS]), key=badness)
    angles = {node: math.tau * place / len(order) for place, node in enumerate(order)}
    positions = {node: (math.sin(angle), math.cos(angle)) for node, angle in angles.items()}
    return positions | dict.fromkeys(hubs, (0.0, 0.0))


def _walk(start: str, nodes: Sequence[str], neighbours: Mapping[str, set[str]]) -> list[str]:
    """Order nodes depth first, always by the neighbour with the fewest remaining neighbours."""
    order = [start]
    left = dict.fromkeys(node for node in nodes if node != start)
    while left:
        near = next(filter(None, (neighbours[node] & left.keys() for node in order[::-1])), left)
        candidates = (node for node in left if node in near)
        order.append(min(candidates, key=lambda node: len(neighbours[node] & left.keys())))
        del left[order[-1]]
    return order
