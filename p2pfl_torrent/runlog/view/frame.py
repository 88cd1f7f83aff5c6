"""Arranges the panels of the live view in the terminal."""

import textwrap
from collections.abc import Sequence
from itertools import zip_longest

from rich.console import Group

from p2pfl_torrent.runlog.history.live_run import LiveRun
from p2pfl_torrent.runlog.view import panels
from p2pfl_torrent.runlog.view.drawing import ASCII, UNICODE, GlyphSet, Line
from p2pfl_torrent.runlog.view.header import describe_endings, header
from p2pfl_torrent.runlog.view.peers_panel import peers_panel

MIN_EVENTS = 4  # fewest lines for events, except in a tiny terminal
FEWEST_EVENTS = 2  # lines for events if the curve would not fit otherwise
MAX_EVENTS = 12  # most lines for events
MIN_EVENT_WIDTH = 20  # columns below which events are cut off instead of wrapped
MIN_PANEL_HEIGHT = 5  # smallest useful height of a panel, in lines
PANEL_HEIGHT = 12  # lines of the curve and the graph, if there is space
PANEL_WIDTH = 30  # columns of the graph, and the fewest that are kept for the curve
WIDE_COLUMNS = 150  # from which three panels fit side by side
FINAL_SITES = 21  # most lines of the table of sites in the last frame
GAP = 3  # columns between panels


def live_frame(run: LiveRun, width: int, height: int, *, ascii_only: bool = False) -> Group:
    """Draw the view in fewer than ``height`` lines, so that the last one stays free."""
    glyphs = ASCII if ascii_only else UNICODE
    top = _stack(header(run, width), panels.sites_panel(run, width, height // 2 - 2))
    left = height - 2 - len(top)
    free = left - min(MIN_EVENTS, max(0, left // 4)) - 1
    peers = peers_panel(run, width, free, glyphs)
    if free - len(peers) > MIN_PANEL_HEIGHT:
        below = _arrange(run, width, free - len(peers) - 1, glyphs)
    else:  # the curve matters more than old events
        below = panels.curve_panel(run, width, left - FEWEST_EVENTS - len(peers) - 2, glyphs)
    middle = _stack(peers, below)
    latest = _latest_events(run, width, min(MAX_EVENTS, left - len(middle) - 1))
    return Group(*_stack(top, middle, latest)[: max(1, height - 1)])


def final_frame(run: LiveRun, width: int, *, ascii_only: bool = False) -> Group:
    """Draw the last frame, which stays on the terminal."""
    rows = peers_panel(run, width, len(run.peers) + 1, ASCII if ascii_only else UNICODE)
    endings = [Line((line, "")) for text in describe_endings(run) for line in _wrap(text, width)]
    sites = panels.sites_panel(run, width, FINAL_SITES)
    return Group(*_stack(header(run, width), sites, rows, endings), Line())


def _arrange(run: LiveRun, width: int, height: int, glyphs: GlyphSet) -> list[Line]:
    """Put the chunks, the curve and the graph side by side; in a narrow view, the graph below."""
    is_wide = width >= WIDE_COLUMNS
    chunks = panels.chunks_panel(
        run, width // 3 if is_wide else width - PANEL_WIDTH - GAP, height, glyphs
    )
    lines = min(height, max(len(chunks), PANEL_HEIGHT))
    kept = PANEL_WIDTH + GAP if panels.has_graph(run) and (is_wide or not chunks) else 0
    row = _beside(chunks, panels.curve_panel(run, width - _taken(chunks) - kept, lines, glyphs))
    if width - _taken(row) >= PANEL_WIDTH:
        return _beside(row, panels.graph_panel(run, PANEL_WIDTH, lines, glyphs))
    below = min(height - lines - 1, PANEL_HEIGHT)
    return _stack(row, panels.graph_panel(run, min(width, PANEL_WIDTH), below, glyphs))


def _taken(panel: Sequence[Line]) -> int:
    """Return the columns that a panel and the gap after it take."""
    return max((line.width for line in panel), default=-GAP) + GAP


def _beside(left: Sequence[Line], right: Sequence[Line]) -> list[Line]:
    taken = _taken(left)
    pairs = zip_longest(left, right, fillvalue=Line())
    return [Line(*a.fitted(taken).cells, *b.cells) if b.cells else a for a, b in pairs]


def _stack(*parts: Sequence[Line]) -> list[Line]:
    """Stack panels with an empty line between them."""
    return [line for part in filter(None, parts) for line in (Line(), *part)][1:]


def _latest_events(run: LiveRun, width: int, height: int) -> list[Line]:
    """Return the latest events that fit, oldest first. A long one takes several lines."""
    shown: list[str] = []
    for text in reversed(run.latest_lines):
        if (free := height - len(shown)) <= 0:
            break
        lines = _wrap(text, width)
        if len(lines) > free:  # the last line takes the rest, so that it is marked as cut off
            lines[free - 1 :] = [" ".join([lines[free - 1], *map(str.strip, lines[free:])])]
        shown = lines + shown
    return [Line((line, "")) for line in shown]


def _wrap(text: str, width: int) -> list[str]:
    width = max(width, MIN_EVENT_WIDTH)
    return textwrap.wrap(text, width, subsequent_indent="  ", break_on_hyphens=False)
