"""Plots the timeline of a run: the peers' phases, the total traffic and the faults."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from itertools import pairwise
from math import ceil
from typing import TYPE_CHECKING

from p2pfl_torrent.runlog.page.plotting import (
    INK,
    MERGED,
    PAPER,
    PHASES,
    QUIET,
    SOLO_PHASES,
    WRONG,
    Box,
    Plot,
    add_legend,
    draw_boxes,
    format_bit_rate,
)
from p2pfl_torrent.runlog.page.run_summary import PeerSummary, RunSummary
from p2pfl_torrent.runlog.page.traffic_plots import label_rows
from p2pfl_torrent.wording import duration

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

MAX_ROWS = 40  # most peers to draw; those with problems have priority
MAX_LABELS = 12  # most faults with a label
MAX_PHASES = 6000  # most phases to draw one by one, in all rows together
COLUMNS = 100  # if there are more phases, each row shows their shares in so many columns
ROW_HEIGHT = 0.62  # height of a row, as a share of the distance between two rows

Phase = tuple[float, float, int]
"""Start and end, in seconds since the run began, and index in PHASES."""


def plot_timeline(run: RunSummary) -> Plot | None:
    """Plot each peer's rounds on a timeline, with the faults and the total traffic."""
    if not any(peer.rounds for peer in run.peers.values()):
        return None
    peers = _choose_peers(run)
    rates = _total_rates(run)

    def draw(figure: Figure) -> None:
        narrow = figure.get_figwidth() < 6
        above = None
        if rates:
            shares = (1, 1.2 + 0.22 * len(peers))
            above, axes = figure.subplots(2, 1, sharex=True, height_ratios=shares)
            _draw_rates(above, rates)
        else:
            axes = figure.add_subplot()
        _draw_rows(axes, run, peers)
        _name_rounds(axes, run, apart=0.4 / figure.get_figwidth())
        _draw_faults(axes, run, peers)
        axes.set_xlim(0, max(1.0, run.ended - run.began))
        label_rows(axes, [peer.label for peer in peers])
        axes.set_xlabel("seconds since the first peer joined")
        handles, _ = axes.get_legend_handles_labels()
        add_legend(
            above or axes, 3 if narrow else 6, handles=handles, handletextpad=0.5 if narrow else 0.8
        )

    left_out = len(run.peers) - len(peers)
    notes = " Heights are shares of the time." if _is_crowded(peers) else ""
    notes += f" {left_out} peers without problems are not shown." if left_out else ""
    span = duration(run.ended - run.began)
    return Plot(
        "course",
        "Timeline of the run",
        f"One row per peer, {span} from left to right; numbers are rounds.{notes}",
        draw,
        2.4 + 0.2 * len(peers),
        2.2 + 0.2 * len(peers),
    )


def _choose_peers(run: RunSummary) -> list[PeerSummary]:
    """Return all peers or, if there are too many, first those with faults or other problems."""
    if len(run.peers) <= MAX_ROWS:
        return list(run.peers.values())
    affected = {label for fault in run.faults for label in fault.peers}

    def is_healthy(peer: PeerSummary) -> bool:
        was_late = any(report.late for report in peer.reports.values())
        return peer.stopped == "finished" and peer.label not in affected and not was_late

    first = {peer.label for peer in sorted(run.peers.values(), key=is_healthy)[:MAX_ROWS]}
    return [peer for peer in run.peers.values() if peer.label in first]


def _phases(peer: PeerSummary, run_began: float) -> Iterator[Phase]:
    for _, done in sorted(peer.rounds.items()):
        for place, (start, end) in enumerate(pairwise(done.phase_times)):
            if end > start:
                yield start - run_began, end - run_began, place


def _is_crowded(peers: Sequence[PeerSummary]) -> bool:
    """Whether there are too many phases to draw each of them."""
    most = max(len(peer.rounds) for peer in peers) * len(PHASES)
    return most * max(len(peers), 12) > MAX_PHASES


def _phase_boxes(phases: Sequence[Phase], row: int) -> Iterator[tuple[Box, int]]:
    """Yield a box of full height for each phase, with its index in PHASES."""
    for start, end, place in phases:
        yield (start, end, row - ROW_HEIGHT / 2, row + ROW_HEIGHT / 2), place


def _phase_columns(phases: Sequence[Phase], row: int) -> Iterator[tuple[Box, int]]:
    """Yield columns for equal spans of time, divided by each phase's share of that time."""
    if not phases:
        return
    first = phases[0][0]
    width = (phases[-1][1] - first) / COLUMNS
    seconds = [[0.0] * len(PHASES) for _ in range(COLUMNS)]
    for start, end, place in phases:
        last = min(COLUMNS, ceil((end - first) / width))
        for column in range(int((start - first) / width), last):
            left = first + column * width
            seconds[column][place] += max(0.0, min(end, left + width) - max(start, left))
    for column, parts in enumerate(seconds):
        left, high = first + column * width, row + ROW_HEIGHT / 2  # the axis points down
        for place, part in enumerate(parts):
            if part:
                low = high - ROW_HEIGHT * part / width
                yield (left, left + width, low, high), place
                high = low


def _draw_rows(axes: Axes, run: RunSummary, peers: Sequence[PeerSummary]) -> None:
    is_crowded = _is_crowded(peers)
    found: list[list[Box]] = [[] for _ in PHASES]
    for row, peer in enumerate(peers):
        phases = list(_phases(peer, run.began))
        for box, place in _phase_columns(phases, row) if is_crowded else _phase_boxes(phases, row):
            found[place].append(box)
    styles = SOLO_PHASES if run.trains_alone else PHASES
    for (name, colour), of_phase in zip(styles, found, strict=True):
        draw_boxes(axes, of_phase, color=colour, label=name)
    for row, peer in enumerate(peers):
        is_silent = not (peer.stopped or peer.is_running or peer.label in run.down)
        if is_silent or peer.stopped not in ("", "finished"):
            axes.plot(peer.last_event - run.began, row, "x", color=WRONG, ms=6, mew=1.8)


def _name_rounds(axes: Axes, run: RunSummary, apart: float) -> None:
    """Mark the beginning of rounds, with at least a share ``apart`` of the width between two."""
    last = -math.inf
    for number, by_peer in run.rounds():
        began = min(
            (d.training_started for d in by_peer.values() if d.training_started is not None),
            default=None,
        )
        if began is not None and began - last > apart * (run.ended - run.began):
            last = began
            axes.text(began - run.began, -0.42, f" {number}", color=QUIET, fontsize=8, va="bottom")
            axes.axvline(began - run.began, color=QUIET, lw=0.5, ls=(0, (2, 3)), zorder=0)


def _draw_faults(axes: Axes, run: RunSummary, peers: Sequence[PeerSummary]) -> None:
    rows = {peer.label: row for row, peer in enumerate(peers)}
    named = False
    for fault in run.faults:
        start = fault.began - run.began
        end = (fault.ended or run.ended) - run.began
        for label in fault.peers:
            if label not in rows or end < 0:
                continue
            row = rows[label]
            if end > start:
                axes.barh(
                    row, end - start, 0.86, start, fc="none", ec=WRONG, lw=1, hatch="////",
                    label=None if named else "fault",
                )  # fmt: skip
                named = True
            else:
                mark = "^" if fault.what == "start" else "X"
                axes.plot(start, row, mark, color=WRONG, mec=INK, mew=0.4, ms=7)
    named_ones = run.faults if len(run.faults) <= MAX_LABELS else ()
    for fault in named_ones:
        start = fault.began - run.began
        if start > 0 and fault.peers[:1] and fault.peers[0] in rows:
            row = rows[fault.peers[0]]
            paper = {"fc": PAPER, "ec": WRONG, "lw": 0.7, "boxstyle": "round,pad=0.2"}
            late = start > 0.8 * (run.ended - run.began)  # then the label goes to its left
            axes.annotate(
                str(fault), (start, row), (-5 if late else 5, 0), textcoords="offset points",
                bbox=paper, ha="right" if late else "left", va="center", color=INK, fontsize=7.5,
            )  # fmt: skip


def _total_rates(run: RunSummary) -> list[tuple[float, float]]:
    """Return the total download rate of all peers over time, in bit/s."""
    parts = 240
    width = max(1.0, (run.ended - run.began) / parts)
    sums = [0.0] * (parts + 1)
    for peer in run.peers.values():
        for before, after in pairwise(peer.samples):
            if after.t <= before.t:
                continue
            rate = (after.bytes_down - before.bytes_down) / (after.t - before.t)
            first = int((before.t - run.began) / width)
            for part in range(max(0, first), min(parts, int((after.t - run.began) / width)) + 1):
                start, end = run.began + part * width, run.began + (part + 1) * width
                sums[part] += rate * max(0.0, min(after.t, end) - max(before.t, start))
    if not any(sums):
        return []
    used = min(parts, int((run.ended - run.began) / width))
    return [((part + 0.5) * width, 8 * size / width) for part, size in enumerate(sums[: used + 1])]


def _draw_rates(axes: Axes, rates: Sequence[tuple[float, float]]) -> None:
    times, sizes = zip(*rates, strict=True)
    axes.fill_between(times, sizes, color=MERGED, alpha=0.25, lw=0)
    axes.plot(times, sizes, color=MERGED, lw=1.2)
    axes.set_ylim(0)
    axes.yaxis.set_major_formatter(format_bit_rate)
    axes.locator_params(axis="y", nbins=3)
    axes.set_ylabel("received")
