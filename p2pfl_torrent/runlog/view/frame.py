"""Arranges the panels of the live view in the terminal."""

from __future__ import annotations

import textwrap
from collections.abc import Sequence

from rich.console import Group

from p2pfl_torrent.runlog.view.curve_panel import curve_panel
from p2pfl_torrent.runlog.view.glyphs import ASCII, UNICODE, GlyphSet
from p2pfl_torrent.runlog.view.header import describe_endings, header
from p2pfl_torrent.runlog.view.overlay_panel import overlay_panel, overlay_width
from p2pfl_torrent.runlog.view.peers_panel import peers_panel
from p2pfl_torrent.runlog.view.sites_panel import sites_panel
from p2pfl_torrent.runlog.view.swarm_state import SwarmState
from p2pfl_torrent.runlog.view.text_lines import Line, side_by_side
from p2pfl_torrent.runlog.view.updates_panel import updates_panel

MIN_EVENTS = 4  # fewest lines for events, except in a tiny terminal
FEWEST_EVENTS = 2  # lines for events if the curve would not fit otherwise
MAX_EVENTS = 12  # most lines for events
MIN_EVENT_WIDTH = 20  # columns below which events are cut off instead of wrapped
MIN_PANEL_HEIGHT = 5  # smallest useful height of a panel, in lines
FINAL_SITES = 21  # most lines of the table of sites in the last frame
GAP = 3  # columns between panels
MAX_OVERLAY_HEIGHT = 16  # most lines of the overlay, unless the panel beside it is higher
CURVE_HEIGHT = 12  # lines of the curve, if there is space
WIDE_COLUMNS = 150  # columns from which the overlay is beside all other panels
MAX_OVERLAY_WIDTH = 44  # columns
MIN_CURVE_WIDTH = 30  # columns that a narrow view keeps for the curve


def live_frame(swarm: SwarmState, width: int, height: int, *, ascii_only: bool = False) -> Group:
    """Draw the view in fewer than ``height`` lines, so that the last one stays free."""
    glyphs = ASCII if ascii_only else UNICODE
    top = _stack([header(swarm, width), sites_panel(swarm, width, height // 2 - 2)])
    left = height - 2 - len(top)
    events = min(MIN_EVENTS, max(0, left // 4)) + 1
    arrange = _arrange_wide if width >= WIDE_COLUMNS and overlay_width(swarm) else _arrange_narrow
    parts = arrange(swarm, width, left - events, glyphs)
    if len(parts) == 1 and events > FEWEST_EVENTS + 1:  # the curve matters more than old events
        lines = left - FEWEST_EVENTS - 1 - len(parts[0]) - 1
        parts.append(curve_panel(swarm, width, lines, glyphs) if width < WIDE_COLUMNS else [])
    panels = _stack(parts)
    latest = latest_events(swarm, width, min(MAX_EVENTS, left - len(panels) - 1))
    return Group(*_stack([top, panels, latest])[: max(1, height - 1)])


def _arrange_narrow(
    swarm: SwarmState, width: int, height: int, glyphs: GlyphSet
) -> list[list[Line]]:
    """Arrange a narrow view: the peers, then the updates, the curve and the overlay."""
    peers = peers_panel(swarm, width, height, glyphs)
    left = height - len(peers) - 1
    if left < MIN_PANEL_HEIGHT:
        return [peers]
    across = width - max(overlay_width(swarm), MIN_CURVE_WIDTH) - GAP
    first = updates_panel(swarm, across, left, glyphs)
    lines = min(left, max(len(first), CURVE_HEIGHT))
    curve = curve_panel(swarm, width - _taken(first) if first else across, lines, glyphs)
    if first and curve:
        below = min(left - lines - 1, CURVE_HEIGHT)
        overlay = overlay_panel(swarm, width - across, below, glyphs)
        return [peers, side_by_side(first, curve, _taken(first)), overlay]
    first = first or curve
    overlay = overlay_panel(swarm, width - _taken(first), lines, glyphs)
    return [peers, side_by_side(first, overlay, _taken(first))]


def _taken(panel: Sequence[Line]) -> int:
    """Return the columns that a panel and the gap after it take."""
    return max((line.width for line in panel), default=-GAP) + GAP


def _arrange_wide(swarm: SwarmState, width: int, height: int, glyphs: GlyphSet) -> list[list[Line]]:
    """Arrange a wide view: the peers above the updates and the curve, all beside the overlay."""
    across = min(MAX_OVERLAY_WIDTH, width // 3)
    width_left = width - across - GAP
    parts = [peers_panel(swarm, width_left, height, glyphs)]
    left = height - len(parts[0]) - 1
    if left >= MIN_PANEL_HEIGHT:
        updates = updates_panel(swarm, width_left // 2, left, glyphs)
        taken, lines = _taken(updates), min(left, max(len(updates), CURVE_HEIGHT))
        curve = curve_panel(swarm, width_left - taken, lines, glyphs)
        parts.append(side_by_side(updates, curve, taken))
    panels = _stack(parts)
    overlay = overlay_panel(
        swarm, across, min(max(len(panels), MAX_OVERLAY_HEIGHT), height), glyphs
    )
    return [side_by_side(panels, overlay, width_left + GAP)]


def final_frame(swarm: SwarmState, width: int, *, ascii_only: bool = False) -> Group:
    """Draw the last frame, which stays on the terminal."""
    glyphs = ASCII if ascii_only else UNICODE
    rows = peers_panel(swarm, width, len(swarm.peers) + 1, glyphs)
    endings = [Line((line, "")) for text in describe_endings(swarm) for line in _wrap(text, width)]
    sites = sites_panel(swarm, width, FINAL_SITES)
    return Group(*_stack([header(swarm, width), sites, rows, endings]), Line())


def latest_events(swarm: SwarmState, width: int, height: int) -> list[Line]:
    """Return the latest events that fit, oldest first. A long one takes several lines."""
    shown: list[str] = []
    for text in reversed(swarm.latest_events):
        if (free := height - len(shown)) <= 0:
            break
        lines = _wrap(text, width)
        if len(lines) > free:  # the last line takes the rest, so that it is marked as cut off
            lines[free - 1 :] = [" ".join([lines[free - 1], *map(str.strip, lines[free:])])]
        shown = lines + shown
    return [Line((line, "")) for line in shown]


def _wrap(text: str, width: int) -> list[str]:
    return textwrap.wrap(
        text, max(width, MIN_EVENT_WIDTH), subsequent_indent="  ", break_on_hyphens=False
    )


def _stack(parts: Sequence[Sequence[Line]]) -> list[Line]:
    """Stack panels with an empty line between them."""
    lines: list[Line] = []
    for part in filter(None, parts):
        lines += [*([Line()] if lines else []), *part]
    return lines
