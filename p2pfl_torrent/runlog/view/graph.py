"""Draws a graph in a terminal with braille characters."""

from __future__ import annotations

import itertools
import math
from collections.abc import Collection, Mapping, Sequence

from p2pfl_torrent.runlog.view.text_lines import Line

BRAILLE = 0x2800
DOTS = ((0x01, 0x08), (0x02, 0x10), (0x04, 0x20), (0x40, 0x80))
"""Bits of a braille character's dots, by row and column."""

MAX_ASPECT = 2  # greatest ratio of a ring's width to its height

Edge = tuple[str, str]
Point = tuple[float, float]


class Canvas:
    """A drawing area whose characters have two by four dots each.

    Attributes:
        width, height: in characters.
    """

    def __init__(self, width: int, height: int) -> None:
        self.width, self.height = width, height
        self._bits = [[0] * width for _ in range(height)]
        self._styles = [[""] * width for _ in range(height)]
        self._names: dict[tuple[int, int], tuple[str, str]] = {}

    def draw_edge(self, start: Point, end: Point, style: str, dot_spacing: int = 1) -> None:
        """Draw a line between two points, given in dots.

        If ``dot_spacing`` is more than 1, the line is dotted. A later style replaces the one
        before.
        """
        steps = max(1, round(max(abs(end[0] - start[0]), abs(end[1] - start[1]))))
        for step in range(0, steps + 1, dot_spacing):
            x = round(start[0] + (end[0] - start[0]) * step / steps)
            y = round(start[1] + (end[1] - start[1]) * step / steps)
            self._bits[y // 4][x // 2] |= DOTS[y % 4][x % 2]
            self._styles[y // 4][x // 2] = style

    def write_name(self, point: Point, text: str, style: str) -> None:
        """Write a name centred on a point."""
        row, column = int(point[1]) // 4, int(point[0]) // 2 - len(text) // 2
        column = max(0, min(self.width - len(text), column))
        for place, character in enumerate(text):
            self._names[row, column + place] = (character, style)

    def render(self, *, dots: bool) -> list[Line]:
        """Return the drawing; without ``dots``, lines consist of full stops instead of braille."""
        lines = []
        for row in range(self.height):
            cells = [self._cell(row, column, dots) for column in range(self.width)]
            runs = itertools.groupby(cells, key=lambda cell: cell[1])
            lines.append(Line(*(("".join(text for text, _ in run), style) for style, run in runs)))
        return lines

    def _cell(self, row: int, column: int, dots: bool) -> tuple[str, str]:
        named = self._names.get((row, column))
        bits = self._bits[row][column]
        if named is not None or not bits:
            return named or (" ", "")
        return (chr(BRAILLE + bits) if dots else "."), self._styles[row][column]


def node_positions(
    nodes: Sequence[str], edges: Collection[Edge], width: int, height: int
) -> Mapping[str, Point]:
    """Return the positions of nodes, in dots: on a ring, or in the centre for a star's hub."""
    neighbours: dict[str, set[str]] = {node: set() for node in nodes}
    for a, b in edges:
        neighbours[a].add(b)
        neighbours[b].add(a)
    is_star = len(nodes) > 3 and len(edges) == len(nodes) - 1
    hub = next((node for node in nodes if is_star and len(neighbours[node]) == len(edges)), None)
    around = _order_by_neighbours([node for node in nodes if node != hub], neighbours)
    middle = (width - 1, 2 * height - 1)  # the canvas has 2 * width by 4 * height dots
    across, down = min(width - 3, MAX_ASPECT * 2 * height), 2 * height - 2
    positions = {
        node: (
            middle[0] + across * math.sin(2 * math.pi * place / len(around)),
            middle[1] - down * math.cos(2 * math.pi * place / len(around)),
        )
        for place, node in enumerate(around)
    }
    return positions if hub is None else {**positions, hub: middle}


def _order_by_neighbours(nodes: Sequence[str], neighbours: Mapping[str, set[str]]) -> list[str]:
    """Order nodes so that neighbours are beside each other, as far as possible.

    Goes from each node to its neighbour with the fewest remaining neighbours, so a ring is drawn
    without crossing lines.
    """
    left, order = list(nodes), list(nodes[:1])
    left = left[1:]
    while left:
        candidates = [node for node in left if node in neighbours[order[-1]]] or left
        order.append(min(candidates, key=lambda node: len(neighbours[node].intersection(left))))
        left.remove(order[-1])
    return order
