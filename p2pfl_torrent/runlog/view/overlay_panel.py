"""Shows the peers' connections as a graph."""

from __future__ import annotations

from rich.cells import cell_len

from p2pfl_torrent.runlog.view.glyphs import GlyphSet
from p2pfl_torrent.runlog.view.graph import Canvas, Edge, node_positions
from p2pfl_torrent.runlog.view.header import PHASE_STYLES
from p2pfl_torrent.runlog.view.swarm_state import SwarmState
from p2pfl_torrent.runlog.view.text_lines import BUSY, Line

MAX_NODES = 40  # a graph with more peers is unreadable
MAX_NAME = 10  # columns of a name in the graph
GRAPH_WIDTH = 30  # columns
BUSY_RATE = 1000.0  # bytes per second from which an edge is busy; heartbeats take less


def overlay_width(swarm: SwarmState) -> int:
    """Return the columns that the panel needs; 0 with too many peers, or without all logs."""
    return GRAPH_WIDTH if 1 < len(swarm.peers) <= MAX_NODES and not swarm.lacks_logs else 0


def overlay_panel(swarm: SwarmState, width: int, height: int, glyphs: GlyphSet) -> list[Line]:
    """Draw the graph; nothing before there are connections."""
    if not overlay_width(swarm) or height < 5 or not (edges := _edges(swarm)):
        return []
    canvas = Canvas(width, height - 1)
    labels = [peer.label for peer in swarm.peers.values()]
    points = node_positions(labels, edges, canvas.width, canvas.height)
    for edge, is_busy in sorted(edges.items(), key=lambda each: each[1]):
        canvas.draw_edge(points[edge[0]], points[edge[1]], BUSY if is_busy else "dim")
    for place, peer in enumerate(swarm.peers.values(), 1):
        style = PHASE_STYLES.get(peer.shown_phase, "")
        name = _short_label(peer.label, place)
        canvas.write_name(points[peer.label], name, f"bold {style}".strip())
    drawn = canvas.render(dots=glyphs.has_braille)
    while drawn[-1].is_empty:  # a graph of three peers does not use the full height
        drawn.pop()
    return [Line(("connections: idle, ", "dim"), ("busy", BUSY)), *drawn]


def _short_label(label: str, place: int) -> str:
    """Shorten a label for the graph: ``7`` for peer-7, and a long name to its place in the list."""
    number = label.rpartition("-")[2]
    if number.isdigit():
        return number
    return label if cell_len(label) <= MAX_NAME else f"#{place}"


def _edges(swarm: SwarmState) -> dict[Edge, bool]:
    """Return the connections between known peers, and whether chunks are being sent over them."""
    edges: dict[Edge, bool] = {}
    for peer in swarm.peers.values():
        if peer.is_lost:
            continue
        for neighbour in peer.links:
            other = swarm.label_of(neighbour)
            if other is not None:
                edges.setdefault(_edge(peer.label, other), False)
        if peer.snapshot is not None:
            for each in peer.snapshot.neighbours:
                other = swarm.label_of(each.peer)
                if other is not None and each.rate_down >= BUSY_RATE and not peer.has_ended:
                    edges[_edge(peer.label, other)] = True
    return edges


def _edge(a: str, b: str) -> Edge:
    return (a, b) if a < b else (b, a)
