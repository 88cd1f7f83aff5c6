"""Draws graphs and curves in a terminal with braille characters."""

import itertools
from collections.abc import Collection, Mapping, Sequence

from p2pfl_torrent.runlog.graph_layout import Edge, Point, lay_out
from p2pfl_torrent.runlog.view.drawing import Line

BRAILLE = 0x2800
DOTS = ((0x01, 0x08), (0x02, 0x10), (0x04, 0x20), (0x40, 0x80))
"""Bits of a braille character's dots, by row and column."""
MAX_ASPECT = 2  # greatest ratio of a ring's width to its height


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
    across = min(width - 3, MAX_ASPECT * 2 * height)
    down = 2 * height - 2
    # The canvas has 2 * width by 4 * height dots.
    places = lay_out(nodes, edges).items()
    return {node: (width - 1 + across * x, 2 * height - 1 - down * y) for node, (x, y) in places}
