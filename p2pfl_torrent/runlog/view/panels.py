"""The smaller panels of the live view: the sites, the chunks, the learning curve and the graph."""

import math
from itertools import accumulate, pairwise
from statistics import fmean

from rich.cells import cell_len

from p2pfl_torrent.core.membership.site_table import FAULT_STATES
from p2pfl_torrent.runlog.graph_layout import Edge
from p2pfl_torrent.runlog.history.live_run import LiveRun
from p2pfl_torrent.runlog.history.tables import site_cells
from p2pfl_torrent.runlog.view.canvas import Canvas, node_positions
from p2pfl_torrent.runlog.view.drawing import BUSY, PHASE_STYLES, GlyphSet, Line, fitted

GAP = 2  # columns between two columns in the table of sites
LEAST_WIDTHS = {"state": 11, "for": 7}  # so that this table stands still
MAX_CHUNK_WIDTH = 4  # most characters per chunk
SHARE_WIDTH = 5  # columns for " 100%"
MIN_CURVE_WIDTH = 24  # columns
MIN_CURVE_HEIGHT = 4  # lines
MAX_NODES = 40  # a graph with more peers is unreadable
MAX_NAME = 10  # columns of a name in the graph
BUSY_RATE = 1000.0  # bytes per second from which an edge is busy; heartbeats take less


def sites_panel(run: LiveRun, width: int, height: int) -> list[Line]:
    """Show all sites as one of them sees them, if the logs of some are missing."""
    if height < 2 or not run.lacks_logs or (sites := run.site_table()) is None:
        return []
    rows, table = site_cells(sites, height - 1, run.name_of)
    widths = [
        min(width // 3, max(LEAST_WIDTHS.get(column[0], 0), *map(cell_len, column)))
        for column in zip(table.heads, *table.rows, strict=True)
    ]
    count = max(2, sum(end <= width for end in accumulate(each + GAP for each in widths)))
    heads, *lines = (
        [fitted(cells[n], widths[n]) + " " * GAP for n in range(count)]
        for cells in (table.heads, *table.rows)
    )
    panel = [Line(("".join(heads), "dim"))]
    for row, (name, state, *others) in zip(rows, lines, strict=True):
        name_style = "bold" if row.is_awaited else ""
        state_style = "bold red" if row.state in FAULT_STATES else PHASE_STYLES.get(row.state, "")
        panel.append(Line((name, name_style), (state, state_style), ("".join(others), "")))
    return [*panel, Line((table.caption, "dim"))] if table.caption else panel


def chunks_panel(run: LiveRun, width: int, height: int, glyphs: GlyphSet) -> list[Line]:
    """Draw a row for each update of the latest round, darker for chunks that more peers have.

    Only the mode ``swarm`` has this panel. There, every chunk should reach every peer.
    """
    if run.mode not in ("swarm", "independent", "") or height < 2:
        return []
    round, holders = run.chunk_holders()
    if not holders:
        return []
    # A peer without an update keeps an empty row, so that the panel stands still.
    running = (label for label, peer in run.peers.items() if not peer.is_unfinished)
    by_name: dict[str, list[float]] = {label: [] for label in running if len(run.peers) > 1}
    by_name |= sorted((run.name_of(owner), shares) for owner, shares in holders.items())
    rows = list(by_name.items())
    if len(rows) > height - 1:
        rest = zip(*filter(None, (shares for _, shares in rows[height - 2 :])), strict=True)
        rows[height - 2 :] = [(f"{len(rows) - height + 2} more", list(map(fmean, rest)))]
    indent = min(width // 2, max(5, *(cell_len(name) for name, _ in rows)))
    chunks = max(map(len, holders.values()))
    free = max(1, width - indent - 1 - SHARE_WIDTH)
    cells = min(free, chunks * max(1, min(MAX_CHUNK_WIDTH, free // chunks)))
    title = f"chunks of round {round}, important first"
    full = "everywhere" if len(run.peers) > 1 else "here"
    legend = f"{title}  {glyphs.shades[0]} missing  {glyphs.shades[-1]} {full}"
    lines = [Line((legend if len(legend) <= width else title, "dim"))]
    for name, shares in rows:
        starts = [cell * chunks // cells for cell in range(cells + 1)] if shares else []
        drawn = "".join(glyphs.shade(fmean(shares[a : max(a + 1, b)])) for a, b in pairwise(starts))
        share = f"{math.floor(100 * fmean(shares)):>{SHARE_WIDTH - 1}}%" if shares else ""
        lines.append(Line((fitted(name, indent) + " ", ""), (drawn, BUSY), (share, "")))
    return lines


def curve_panel(run: LiveRun, width: int, height: int, glyphs: GlyphSet) -> list[Line]:
    """Draw the first score, or the training's loss; nothing until two rounds are over."""
    if width < MIN_CURVE_WIDTH or height < MIN_CURVE_HEIGHT:
        return []
    name, own = run.main_score()
    # The mean of a round that only some peers have finished would jump.
    before, after = (
        {
            number: value
            for number, value in run.means(name, when).items()
            if number <= run.last_over
        }
        for when in (own, "after")
    )
    rounds = sorted({*before, *after})
    values = [*before.values(), *after.values()]
    if len(rounds) < 2 or not math.isfinite(sum(values)):
        return []
    low = min(values)
    high = max(values)
    labels = [f"{value:.3f} " if abs(value) < 1000 else f"{value:.0e} " for value in (high, low)]
    indent = max(map(len, labels))
    canvas = Canvas(width - indent, height - 1)
    across = (2 * canvas.width - 1) / (rounds[-1] - rounds[0])
    down = (4 * canvas.height - 1) / ((high - low) or 1.0)
    for curve, style, every in ((before, "dim", 3), (after, "cyan", 1)):
        points = [((n - rounds[0]) * across, (high - value) * down) for n, value in curve.items()]
        for start, end in pairwise(points):
            canvas.draw_edge(start, end, style, every)
    lines = canvas.render(dots=glyphs.has_braille)
    labels[1:1] = [""] * (len(lines) - 2)
    span = f"{name} in rounds {rounds[0]}-{rounds[-1]}{run.where_logged}" if width >= 45 else name
    title = Line(
        (f"{span}: ", "dim"),
        ("merged" if after else "", "cyan"),
        (", " if after and before else "", "dim"),
        ("own (dotted)" if before else "", "dim"),
    )
    rows = zip(labels, lines, strict=True)
    return [title, *(Line((label.rjust(indent), "dim"), *line.cells) for label, line in rows)]


def has_graph(run: LiveRun) -> bool:
    """Whether the peers are few enough to be drawn, and all have a log."""
    return 1 < len(run.peers) <= MAX_NODES and not run.lacks_logs


def graph_panel(run: LiveRun, width: int, height: int, glyphs: GlyphSet) -> list[Line]:
    """Draw the peers' connections; nothing before there are any."""
    if not has_graph(run) or height < 5 or not (edges := _edges(run)):
        return []
    canvas = Canvas(width, height - 1)
    points = node_positions(list(run.peers), edges, canvas.width, canvas.height)
    for (a, b), is_busy in sorted(edges.items(), key=lambda each: each[1]):
        canvas.draw_edge(points[a], points[b], BUSY if is_busy else "dim")
    for place, (label, peer) in enumerate(run.peers.items(), 1):
        name = label if cell_len(label) <= MAX_NAME else f"#{place}"
        number = label.rpartition("-")[2]
        style = f"bold {PHASE_STYLES.get(peer.shown_phase, '')}".strip()
        canvas.write_name(points[label], number if number.isdigit() else name, style)
    drawn = canvas.render(dots=glyphs.has_braille)
    while drawn[-1].is_empty:  # a graph of three peers does not use the full height
        drawn.pop()
    return [Line(("connections: idle, ", "dim"), ("busy", BUSY)), *drawn]


def _edges(run: LiveRun) -> dict[Edge, bool]:
    """Return the connections between running peers, and whether they carry chunks."""
    running = {peer.peer: peer for peer in run.peers.values() if not peer.has_ended}
    edges: dict[Edge, bool] = {}
    for peer in running.values():
        for each in peer.snapshot.neighbours if peer.snapshot else ():
            if each.connected and each.peer in running:
                a, b = sorted((peer.label, running[each.peer].label))
                edges[a, b] = edges.get((a, b), False) or each.rate_down >= BUSY_RATE
    return edges
