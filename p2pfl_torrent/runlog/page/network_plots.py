"""Plots the overlay with its traffic, and how long it took to connect."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from itertools import pairwise
from typing import TYPE_CHECKING

import networkx as nx

from p2pfl_torrent.runlog.page.graph_layout import Points, lay_out
from p2pfl_torrent.runlog.page.plotting import (
    INK,
    MERGED,
    PAPER,
    QUIET,
    RANKS,
    Plot,
    format_bytes,
    set_log_axis,
)
from p2pfl_torrent.runlog.page.run_summary import RunSummary
from p2pfl_torrent.wording import counted, duration, named, sorted_names

if TYPE_CHECKING:
    from matplotlib.figure import Figure

MAX_LABELS = 30  # most peers with a label
MAX_FULL_LABELS = 12  # of more peers, "peer-7" is labelled "7"
MAX_EDGES = 600  # most edges to draw, the busiest first
LABEL_GAP = 6  # points between a node and its label
WIDTH_STEPS = 4  # different widths of edges


def plot_topology(run: RunSummary) -> Plot | None:
    """Plot the connections between peers, with the traffic of each."""
    load: Counter[tuple[str, str]] = Counter()
    for peer in run.peers.values():
        for source, size in peer.bytes_by_sender.items():
            a, b = sorted_names((peer.label, run.name_of(source)))
            load[a, b] += size
    if not load or run.lacks_logs:  # the edges of one site would look like a star
        return None
    edges = load.most_common(MAX_EDGES)
    (busiest, most), total = edges[0], sum(load.values())

    def draw(figure: Figure) -> None:
        axes = figure.add_subplot()
        graph = nx.Graph()
        graph.add_nodes_from(peer.label for peer in run.peers.values())
        graph.add_edges_from(edge for edge, _ in edges)
        places = lay_out(graph)
        few = len(places) <= MAX_LABELS
        for (a, b), size in reversed(edges):
            step = min(WIDTH_STEPS - 1, int(WIDTH_STEPS * size / most))
            (x0, y0), (x1, y1) = places[a], places[b]
            axes.plot([x0, x1], [y0, y1], color=RANKS[3 - step], lw=0.7 + step, zorder=step)
        for label, (x, y) in places.items():
            axes.plot(x, y, "o", color=MERGED, mec=PAPER, ms=8 if few else 4, zorder=WIDTH_STEPS)
            if few:
                angle = _freest_direction(places[label], [places[near] for near in graph[label]])
                name = label if len(places) <= MAX_FULL_LABELS else label.removeprefix("peer-")
                across, up = math.cos(angle), math.sin(angle)
                axes.annotate(
                    name, (x, y), (LABEL_GAP * across, LABEL_GAP * up), textcoords="offset points",
                    ha="left" if across > 0.3 else "right" if across < -0.3 else "center",
                    va="bottom" if up > 0.3 else "top" if up < -0.3 else "center",
                    color=INK, zorder=WIDTH_STEPS, bbox={"fc": PAPER, "lw": 0, "pad": 0.5},
                )  # fmt: skip
        axes.set_axis_off()
        axes.set_aspect("equal")
        axes.set_xlim(-1.6, 1.6)
        axes.set_ylim(-1.2, 1.2)

    return Plot(
        "topology",
        f"Topology{f': {run.topology}' if run.topology else ''}, with the traffic of its edges",
        f"Wider and darker edges carried more bytes. The busiest edge, between {busiest[0]} and "
        f"{busiest[1]}, carried {format_bytes(most)} of {format_bytes(total)}.",
        draw,
        3.3,
    )


def _freest_direction(place: Points, neighbours: Sequence[Points]) -> float:
    """Return the angle in the middle of the widest gap between a node's edges."""
    angles = sorted(math.atan2(y - place[1], x - place[0]) for x, y in neighbours) or [0.0]
    first, second = max(pairwise([*angles, angles[0] + math.tau]), key=lambda gap: gap[1] - gap[0])
    return (first + second) / 2


def plot_connect_times(run: RunSummary) -> Plot | None:
    """Plot how long it took to open edges, from the first attempt to a working stream."""
    seconds = sorted(each for peer in run.peers.values() for each in peer.connect_seconds)
    if len(seconds) < 2:
        return None
    median = seconds[len(seconds) // 2]
    who = named(list(run.peers)) if run.lacks_logs else "The peers"
    edges = {frozenset((p.peer, other)) for p in run.peers.values() for other in p.neighbours}

    def draw(figure: Figure) -> None:
        axes = figure.add_subplot()
        shares = [(place + 1) / len(seconds) for place in range(len(seconds))]
        every = max(1, len(seconds) // 400)
        axes.step(
            [*seconds[::every], seconds[-1]],
            [*shares[::every], 1.0],
            where="post",
            color=MERGED,
            lw=2,
        )
        axes.axvline(median, color=QUIET, lw=1, ls=(0, (3, 2)))
        axes.text(median, 0.03, f" median {duration(median)}", color=QUIET, ha="left")
        set_log_axis(axes, lambda value, _: duration(value))
        axes.yaxis.set_major_formatter(lambda value, _: f"{value:.0%}")
        axes.set_ylim(0, 1.03)
        axes.set_ylabel("edges open by then")

    return Plot(
        "connections",
        "Time to connect",
        f"{who} opened {counted(len(edges), 'edge')} in all, also while joining. Opening "
        f"one took {duration(median)} in the median; the slowest took {duration(seconds[-1])}.",
        draw,
    )
