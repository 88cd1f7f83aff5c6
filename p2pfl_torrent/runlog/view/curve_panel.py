"""Draws the learning curve: the peers' mean accuracy or loss by round."""

from __future__ import annotations

import math
from itertools import pairwise

from p2pfl_torrent.runlog.view.glyphs import GlyphSet
from p2pfl_torrent.runlog.view.graph import Canvas
from p2pfl_torrent.runlog.view.swarm_state import SwarmState
from p2pfl_torrent.runlog.view.text_lines import Line
from p2pfl_torrent.wording import named

MIN_WIDTH, MIN_HEIGHT = 24, 4  # columns and lines


def curve_panel(swarm: SwarmState, width: int, height: int, glyphs: GlyphSet) -> list[Line]:
    """Draw the accuracy, or another score, or the loss; nothing until two rounds are finished."""
    what = next(iter(swarm.score_names()), "loss")
    # The mean of a round that only some peers have finished would jump.
    running = (peer.last_report for peer in swarm.peers.values() if not peer.has_ended)
    last = min((report.next_round for report in running if report), default=math.inf)
    before, after = (
        {n: value for n, value in swarm.means(f"{what}_{when}").items() if n < last}
        for when in ("before", "after")
    )
    rounds = sorted({*before, *after})
    if len(rounds) < 2 or width < MIN_WIDTH or height < MIN_HEIGHT:
        return []
    values = [*before.values(), *after.values()]
    low, high = min(values), max(values)
    if not math.isfinite(sum(values)):
        return []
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
    span = f"{what} in rounds {rounds[0]}-{rounds[-1]}" if width >= 45 else what
    if swarm.lacks_logs and width >= 45:
        span += f" at {named(list(swarm.peers))}"
    title = Line(
        (f"{span}: ", "dim"),
        ("merged" if after else "", "cyan"),
        (", " if after and before else "", "dim"),
        ("own (dotted)" if before else "", "dim"),
    )
    rows = zip(labels, lines, strict=True)
    return [title, *(Line((label.rjust(indent), "dim"), *line.cells) for label, line in rows)]
