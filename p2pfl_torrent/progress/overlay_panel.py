"""Shows the peers' connections: as a graph or, for a single peer, as a list of neighbours."""

from __future__ import annotations

from rich.cells import cell_len

from p2pfl_torrent.progress.glyphs import GlyphSet
from p2pfl_torrent.progress.graph import Canvas, Edge, node_positions
from p2pfl_torrent.progress.header import PHASE_STYLES
from p2pfl_torrent.progress.peer_state import PeerState
from p2pfl_torrent.progress.swarm_state import SwarmState
from p2pfl_torrent.progress.text_lines import Line, fitted
from p2pfl_torrent.wording import milliseconds, rate

MAX_NODES = 40  # a graph with more peers is unreadable
MAX_NAME = 10  # columns of a name in the graph
GRAPH_WIDTH, LIST_WIDTH = 30, 43  # columns for the graph and for the list
BUSY_RATE = 1000.0  # bytes per second from which an edge is busy; heartbeats take less


def overlay_width(swarm: SwarmState) -> int:
    """Return the columns that the panel needs, or 0 if there are too many peers."""
    if len(swarm.peers) == 1:
        return LIST_WIDTH
    return GRAPH_WIDTH if len(swarm.peers) <= MAX_NODES else 0


def overlay_panel(swarm: SwarmState, width: int, height: int, glyphs: GlyphSet) -> list[Line]:
    """Draw the graph, or list a single peer's neighbours; nothing before there are connections."""
    if len(swarm.peers) == 1:
        [peer] = swarm.peers.values()
        return neighbours_panel(swarm, peer, width, height)
    if not overlay_width(swarm) or height < 5 or not (edges := _edges(swarm)):
        return []
    canvas = Canvas(width, height - 1)
    labels = [peer.label for peer in swarm.peers.values()]
    points = node_positions(labels, edges, canvas.width, canvas.height)
    for edge, is_busy in sorted(edges.items(), key=lambda each: each[1]):
        canvas.draw_edge(points[edge[0]], points[edge[1]], "magenta" if is_busy else "dim")
    for place, peer in enumerate(swarm.peers.values(), 1):
        style = PHASE_STYLES.get(peer.shown_phase, "")
        name = _short_label(peer.label, place)
        canvas.write_name(points[peer.label], name, f"bold {style}".strip())
    drawn = canvas.render(dots=glyphs.has_braille)
    while drawn[-1].is_empty:  # a graph of three peers does not use the full height
        drawn.pop()
    return [Line(("connections: idle, ", "dim"), ("busy", "magenta")), *drawn]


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


def neighbours_panel(swarm: SwarmState, peer: PeerState, width: int, height: int) -> list[Line]:
    """List a peer's neighbours with their round, speed and round-trip time."""
    neighbours = peer.snapshot.neighbours if peer.snapshot is not None else ()
    if not neighbours or height < 2:
        return []
    names = [swarm.name_of(neighbour.peer) for neighbour in neighbours]
    label = max(9, *(cell_len(name) for name in names))
    lines = [Line((fitted("neighbour", label) + " round      down        up answers", "dim"))]
    for name, each in list(zip(names, neighbours, strict=True))[: height - 1]:
        answer_time = "" if each.round_trip is None else milliseconds(each.round_trip)
        text = (
            f" {each.round:>5} {rate(each.rate_down):>9} {rate(each.rate_up):>9} {answer_time:>7}"
        )
        lines.append(Line((fitted(name, label) + text, "" if each.alive else "red")))
    return lines
