"""Plots the timeline of a run: the peers' phases, the total traffic and the faults."""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import pairwise
from typing import TYPE_CHECKING

from p2pfl_torrent.runlog.history.peer_history import PeerHistory
from p2pfl_torrent.runlog.history.run_history import RunHistory
from p2pfl_torrent.runlog.page import plotting
from p2pfl_torrent.runlog.page.plotting import INK, MERGED, PAPER, QUIET, WRONG, Box, Plot
from p2pfl_torrent.wording import duration

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

MAX_ROWS = 24  # most peers to draw; those with problems have priority
MAX_LABELS = 12  # most faults with a label
MAX_BOXES = 100  # in a row; of more rounds, several share one, with the sum of each phase
ROW_HEIGHT = 0.62  # as a share of the distance between two rows
RATE_STEPS = 240  # most points of the rate


def plot_timeline(run: RunHistory) -> Plot | None:
    """Plot each peer's rounds on a timeline, with the faults and the total traffic."""
    if not (rounds := len(run.rounds())):
        return None
    peers = _choose_peers(run)
    together = math.ceil(rounds / MAX_BOXES)
    span = run.ended - run.began

    def draw(figure: Figure) -> None:
        if any(peer.traffic.total.bytes_down for peer in run.peers.values()):
            shares = (1, 1.2 + 0.22 * len(peers))
            above, axes = figure.subplots(2, 1, sharex=True, height_ratios=shares)
            _draw_rates(above, run)
        else:
            above = axes = figure.add_subplot()
        _draw_rows(axes, run, peers, together)
        _name_rounds(axes, run, apart=0.4 * span / figure.get_figwidth())
        _draw_faults(axes, run, peers)
        axes.set_xlim(0, max(1.0, span))
        plotting.label_rows(axes, [peer.label for peer in peers])
        axes.set_xlabel("seconds since the first peer joined")
        handles, _ = axes.get_legend_handles_labels()
        plotting.add_legend(above, 6, handles=handles)

    caption = f"One row per peer, {duration(span)} from left to right; numbers are rounds."
    if together > 1:
        caption += f" The phases of {together} rounds at a time are drawn together."
    if len(peers) < len(run.peers):
        caption += f" {len(run.peers) - len(peers)} peers without problems are not shown."
    return Plot(
        "course", "Timeline of the run", caption, draw, 2.2 + 0.2 * len(peers), is_wide=True
    )


def _choose_peers(run: RunHistory) -> list[PeerHistory]:
    """Return all peers or, if there are too many, first those with faults or other problems."""
    affected = {label for fault in run.faults for label in fault.peers}

    def is_healthy(peer: PeerHistory) -> bool:
        was_late = any(report.late for report in peer.reports.values())
        return peer.stopped == "finished" and peer.label not in affected and not was_late

    first = sorted(run.peers.values(), key=is_healthy)[:MAX_ROWS]
    return [peer for peer in run.peers.values() if peer in first]


def _draw_rows(axes: Axes, run: RunHistory, peers: Sequence[PeerHistory], together: int) -> None:
    styles = plotting.phase_styles(run.trains_alone)
    boxes: list[list[Box]] = [[] for _ in styles]
    began = run.began
    for row, peer in enumerate(peers):
        rounds = [done for _, done in sorted(peer.rounds.items())]
        for first in range(0, len(rounds), together):
            start = rounds[first].training_started - began
            phases = (done.phase_seconds for done in rounds[first : first + together])
            for of_phase, seconds in zip(boxes, map(sum, zip(*phases, strict=True)), strict=True):
                if seconds > 0:
                    of_phase.append(
                        (start, start + seconds, row - ROW_HEIGHT / 2, row + ROW_HEIGHT / 2)
                    )
                start += seconds
        if peer.phase == "silent" or peer.stopped not in ("", "finished"):
            axes.plot(peer.last_event - began, row, "x", color=WRONG, ms=6, mew=1.8)
    for (name, colour), of_phase in zip(styles, boxes, strict=True):
        plotting.draw_boxes(axes, of_phase, color=colour, label=name)


def _name_rounds(axes: Axes, run: RunHistory, apart: float) -> None:
    """Mark the beginning of rounds, with at least so many seconds between two."""
    last = -math.inf
    for round in run.rounds():
        began = min(run.peers[name].rounds[round.number].training_started for name in round.reports)
        if began - last > apart:
            last = began
            x = began - run.began
            axes.text(x, -0.42, f" {round.number}", color=QUIET, fontsize=8, va="bottom")
            axes.axvline(x, color=QUIET, lw=0.5, ls=(0, (2, 3)), zorder=0)


def _draw_faults(axes: Axes, run: RunHistory, peers: Sequence[PeerHistory]) -> None:
    rows = {peer.label: row for row, peer in enumerate(peers)}
    spans: list[Box] = []
    for fault in run.faults:
        start = fault.began - run.began
        end = (fault.ended or run.ended) - run.began
        affected = [rows[label] for label in fault.peers if label in rows and end >= 0]
        if end > start:
            spans += [(start, end, row - 0.43, row + 0.43) for row in affected]
        else:
            mark = "^" if fault.what == "start" else "X"
            axes.plot([start] * len(affected), affected, mark, color=WRONG, mec=INK, mew=0.4, ms=7)
        if affected and start > 0 and len(run.faults) <= MAX_LABELS:
            paper = {"fc": PAPER, "ec": WRONG, "lw": 0.7, "boxstyle": "round,pad=0.2"}
            late = start > 0.8 * (run.ended - run.began)  # then the label goes to its left
            axes.annotate(
                str(fault), (start, affected[0]), (-5 if late else 5, 0), bbox=paper, color=INK,
                textcoords="offset points", ha="right" if late else "left", va="center", size=7.5,
            )  # fmt: skip
    plotting.draw_boxes(axes, spans, fc="none", ec=WRONG, lw=1, hatch="////", label="fault")


def _draw_rates(axes: Axes, run: RunHistory) -> None:
    """Draw the rate at which all peers together have received chunks."""
    began = run.began
    step = max(1.0, (run.ended - began) / RATE_STEPS)
    ends = [count * step for count in range(int((run.ended - began) / step) + 2)]
    traffic = [peer.traffic for peer in run.peers.values()]
    totals = [sum(each.at(each.chunks, began + end) for each in traffic) for end in ends]
    times = [end - step / 2 for end in ends[1:]]
    rates = [(after - before) / step for before, after in pairwise(totals)]
    axes.fill_between(times, rates, color=MERGED, alpha=0.25, lw=0)
    axes.plot(times, rates, color=MERGED, lw=1.2)
    axes.set_ylim(0)
    axes.yaxis.set_major_formatter(lambda value, _: f"{plotting.format_size_tick(value, _)}/s")
    axes.locator_params(axis="y", nbins=3)
    axes.set_ylabel("received")
