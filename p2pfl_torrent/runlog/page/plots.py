"""Plots a run's scores, its rounds, its timeline, its traffic, its graph and its memory."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from functools import partial
from itertools import pairwise
from math import ceil
from statistics import fmean
from typing import TYPE_CHECKING

from p2pfl_torrent import wording
from p2pfl_torrent.runlog.graph_layout import Edge, lay_out
from p2pfl_torrent.runlog.history.peer_history import PeerHistory
from p2pfl_torrent.runlog.history.round_costs import phase_seconds
from p2pfl_torrent.runlog.history.run_history import RunHistory
from p2pfl_torrent.runlog.page import plotting
from p2pfl_torrent.runlog.page.plotting import (
    INK,
    MERGED,
    OWN,
    PAPER,
    QUIET,
    THIRD,
    WRONG,
    Box,
    Plot,
    add_legend,
    format_size_tick,
    set_round_axis,
)
from p2pfl_torrent.wording import duration, named, score_title, sorted_names

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

MAX_LINES = 40  # most peers with a line each; with more, only the mean is drawn
MAX_SCORES = 12  # most scores with a plot each; the table of scores has all
MAX_MARKS = 30  # most points of a line that get a mark
MAX_BARS = 60  # most bars that can be distinguished on a phone
MAX_POINTS = 600  # of a series over time; a plot cannot show more
MAX_LABELS = 30  # most peers with a label in the graph
MAX_EDGES = 600  # most edges to draw, the busiest first
WIDTH_STEPS = 4  # different widths of edges

MAX_ROWS = 24  # most peers to draw; those with problems have priority
MAX_FAULT_LABELS = 12  # most faults with a label
MAX_BOXES = 100  # in a row; of more rounds, several share one, with the sum of each phase
ROW_HEIGHT = 0.62  # as a share of the distance between two rows
RATE_STEPS = 240  # most points of the rate


def create_plots(run: RunHistory) -> list[Plot]:
    """Return all plots for which the run has data, in the order of the page."""
    usual = ["accuracy", "loss"] if "accuracy" in run.score_names else ["loss"]
    others = [name for name in run.score_names if name not in usual][:MAX_SCORES]
    files = dict(zip(usual, ("learning", "loss"), strict=False))
    files |= {name: f"score-{n}" for n, name in enumerate(others, 1)}
    shared = enumerate(run.shared_names[:MAX_SCORES], 1)
    plots = [
        *(plot_score(run, file, name) for name, file in files.items()),
        *(_plot_shared(run, f"shared-{n}", name) for n, name in shared),
        *(make(run) for make in (plot_completeness, plot_round_times, plot_timeline)),
        *(make(run) for make in (plot_traffic, plot_topology, plot_memory)),
    ]
    return [plot for plot in plots if plot is not None]


def plot_score(run: RunHistory, file: str, name: str) -> Plot | None:
    """Plot a score before and after merging. Without such a score, the metric of the training."""
    own = "before" if name in run.score_names else "training"
    before = run.means(name, own)
    after = {} if run.trains_alone else run.means(name, "after")
    if not before and not after:
        return None

    def draw(figure: Figure) -> None:
        axes = figure.add_subplot()
        for when, means, label, colour, mark in (
            (own, before, "own model" if run.lacks_logs else "each peer's own model", OWN, "o"),
            ("after", after, "merged model", MERGED, "s"),
        ):
            scores = {number: run.round(number).scores(name, when) for number in means}
            for peer in run.peers if means and len(run.peers) <= MAX_LINES else ():
                curve = {n: each[peer] for n, each in scores.items() if peer in each}
                axes.plot(list(curve), list(curve.values()), color=colour, lw=0.7, alpha=0.45)
            if means:
                _draw_means(axes, means, colour, mark, label)
        axes.set_ylabel(name)
        set_round_axis(axes, sorted({*after, *(each.number for each in run.rounds())}))
        add_legend(axes)

    scored = (report for number in after or before for report in run.round(number).scored.values())
    is_weighted = all(report.test_samples for report in scored)
    weights = "weighted by their test samples" if is_weighted else "with equal weights"
    caption = f"Bold: the mean{run.where_logged or ' of all peers'}, {weights}. Thin: each peer."
    if is_single := run.lacks_logs and len(run.peers) == 1:
        caption = f"Measured only{run.where_logged}."
    for last in sorted(before.keys() & after)[-1:]:
        gain = f"{name if is_single else 'the mean'} by {after[last] - before[last]:+.3f}"
        caption = f"In round {last} merging changed {gain}. {caption}"
    known = " and ".join(word for word, means in (("before", before), ("after", after)) if means)
    title = f"{score_title(name)} {'by round' if run.trains_alone else f'{known} merging'}"
    return Plot(file, title if own == "before" else "Training loss", caption, draw)


def _draw_means(axes: Axes, means: dict[int, float], colour: str, mark: str, label: str) -> None:
    mark = mark if len(means) <= MAX_MARKS else ""
    axes.plot(
        list(means), list(means.values()), color=colour, lw=2, marker=mark, ms=4.5, label=label
    )


def _plot_shared(run: RunHistory, file: str, name: str) -> Plot:
    def draw(figure: Figure) -> None:
        axes = figure.add_subplot()
        _draw_means(axes, run.means(name, "shared"), MERGED, "s", name)
        axes.set_ylabel(name)
        set_round_axis(axes, [each.number for each in run.rounds()])

    caption = "The mean of the values that the members shared, weighted like the model."
    return Plot(file, f"Shared {name}", caption, draw)


def plot_completeness(run: RunHistory) -> Plot | None:
    """Plot the share of the others' updates that a round's averages had, unless all had all."""
    shares = {each.number: each.merges.arrived for each in run.rounds() if each.merges.arrived}
    if not (short := sum(min(found) < 1 for found in shares.values())):
        return None

    def draw(figure: Figure) -> None:
        axes = figure.add_subplot()
        least, most, means = ([f(found) for found in shares.values()] for f in (min, max, fmean))
        label = "range of the peers"
        axes.fill_between(list(shares), least, most, color=THIRD, alpha=0.35, lw=0, label=label)
        _draw_means(axes, dict(zip(shares, means, strict=True)), MERGED, "s", "mean")
        axes.set_ylim(0, 1.04)
        axes.yaxis.set_major_formatter(lambda value, _: f"{value:.0%}")
        set_round_axis(axes, list(shares))
        if len(run.peers) > 1:
            add_legend(axes)

    caption = f"In {short} of {len(shares)} rounds, a merge lacked an update or a part of one."
    if run.down:
        caption += " The updates of killed peers count as missing."
    return Plot("completeness", "Updates that arrived in time", caption, draw)


def plot_round_times(run: RunHistory) -> Plot | None:
    """Plot the mean duration of a round's parts."""
    if not (rounds := list(phase_seconds(run).items())):
        return None
    together = ceil(len(rounds) / MAX_BARS)
    bars = [rounds[first : first + together] for first in range(0, len(rounds), together)]

    def draw(figure: Figure) -> None:
        axes = figure.add_subplot()
        middles = [(bar[0][0] + bar[-1][0]) / 2 for bar in bars]
        bottom = [0.0] * len(bars)
        for place, (name, colour) in enumerate(plotting.phase_styles(run.trains_alone)):
            heights = [fmean(seconds[place] for _, seconds in bar) for bar in bars]
            axes.bar(middles, heights, 0.72 * together, bottom, color=colour, label=name)
            bottom = [below + height for below, height in zip(bottom, heights, strict=True)]
        axes.set_ylabel("seconds")
        set_round_axis(axes, [number for number, _ in rounds])
        add_legend(axes, handletextpad=0.5)

    span = f"the mean of {together} rounds" if together > 1 else "a round"
    caption = f"Each bar shows the parts of {span}{run.where_logged}."
    if len(run.peers) > 1:
        caption += " The peers' times are averaged."
    return Plot("round-time", "Time of a round", caption, draw)


def plot_traffic(run: RunHistory) -> Plot | None:
    """Plot the bytes of chunks that each peer sent and received."""
    received = [peer.bytes_received for peer in run.peers.values()]
    unused = [peer.bytes_unused for peer in run.peers.values()]
    sent = [peer.bytes_sent for peer in run.peers.values()]
    if not any(received) and not any(sent):
        return None

    def draw(figure: Figure) -> None:
        axes = figure.add_subplot()
        for label, colour, spans in (
            ("received", MERGED, [(0, b - a) for a, b in zip(received, unused, strict=True)]),
            (
                "wasted",
                plotting.WRONG,
                [(b - a, -a) for a, b in zip(received, unused, strict=True)],
            ),
            ("sent", OWN, [(0, count) for count in sent]),
        ):
            boxes = ((*span, row - 0.35, row + 0.35) for row, span in enumerate(spans))
            plotting.draw_boxes(axes, boxes, color=colour, label=label)
        axes.axvline(0, color=QUIET, lw=0.8)
        axes.autoscale_view()
        axes.xaxis.set_major_formatter(format_size_tick)
        axes.locator_params(axis="x", nbins=5)
        plotting.label_rows(axes, list(run.peers))
        add_legend(axes)

    caption = (
        f"{named(list(run.peers)) if run.lacks_logs else 'The peers'} received "
        f"{wording.size(sum(received))} of chunks, {sum(unused) / max(sum(received), 1):.1%} of it "
        "twice or when it was no longer needed."
    )
    height = 0.95 + 0.19 * min(max(len(run.peers), 3), 2 * plotting.MAX_ROW_LABELS)
    return Plot("traffic", "Traffic by peer", caption, draw, height)


def plot_topology(run: RunHistory) -> Plot | None:
    """Plot the connections between peers, with the traffic of each."""
    load: Counter[Edge] = Counter()
    labels = run.labels
    for label, peer in run.peers.items():
        for source, size in peer.transfers.bytes_by_sender.items():
            a, b = sorted((label, labels.get(source, label)))
            load[a, b] += size if a != b else 0
    if not (load := +load) or run.lacks_logs:  # the edges of one site would look like a star
        return None
    [(busiest, most)] = load.most_common(1)
    title = f"Topology{run.topology and f': {run.topology}'}, with the traffic of its edges"
    caption = (
        f"Wider and darker edges carried more bytes. The busiest edge, between "
        f"{' and '.join(sorted_names(busiest))}, carried {wording.size(most)}, "
        f"{most / max(1, load.total()):.0%} of what all edges did."
    )
    draw = partial(_draw_graph, list(run.peers), dict(load.most_common(MAX_EDGES)))
    return Plot("topology", title, caption, draw, 3.3)


def _draw_graph(labels: list[str], load: dict[Edge, int], figure: Figure) -> None:
    from matplotlib.collections import LineCollection

    axes = figure.add_subplot()
    places = lay_out(labels, load)
    edges = list(load)[::-1]  # the busiest on top
    steps = [min(WIDTH_STEPS - 1, WIDTH_STEPS * load[edge] // load[edges[-1]]) for edge in edges]
    lines = [(places[a], places[b]) for a, b in edges]
    colours = [plotting.BLUES[step] for step in steps]
    axes.add_collection(LineCollection(lines, colors=colours, lw=[0.7 + step for step in steps]))
    is_few = len(places) <= MAX_LABELS
    nodes = zip(*places.values(), strict=True)
    axes.plot(*nodes, "o", color=MERGED, mec=plotting.PAPER, ms=8 if is_few else 4)
    for label, (x, y) in places.items() if is_few else ():
        side = "left" if x > 0.3 else "right" if x < -0.3 else "center"
        height = 1.14 * y if x or y else 0.14  # a hub has its label above it
        axes.text(1.1 * x, height, label, ha=side, va="center", color=plotting.INK)
    axes.set_axis_off()
    axes.set_aspect("equal")
    axes.set_xlim(-1.7, 1.7)
    axes.set_ylim(-1.25, 1.25)


def plot_memory(run: RunHistory) -> Plot | None:
    """Plot the memory of the peers' processes and GPUs."""
    sampled = [peer.traffic for peer in run.peers.values() if peer.traffic.times]
    series = {"memory": [each.memory for each in sampled], "GPU": [t.gpu_memory for t in sampled]}
    most = {name: max(map(max, rows), default=0) for name, rows in series.items()}
    if not most["memory"]:
        return None

    def draw(figure: Figure) -> None:
        from matplotlib.collections import LineCollection

        panels = figure.subplots(2 if most["GPU"] else 1, 1, sharex=True, squeeze=False)[:, 0]
        began = run.began
        for axes, name, colour in zip(panels, series, (MERGED, OWN), strict=False):
            lines = [
                list(zip((t - began for t in each.times), row, strict=True))
                for each, row in zip(sampled, series[name], strict=True)
            ]
            lines = [line[:: 1 + len(line) // MAX_POINTS] for line in lines]
            axes.add_collection(LineCollection(lines, color=colour, lw=1, alpha=0.7))
            axes.autoscale_view()
            axes.yaxis.set_major_formatter(format_size_tick)
            axes.set_ylim(0, 1.1 * most[name])
            axes.set_ylabel(name)
        panels[-1].set_xlabel("seconds")

    also = f"; torch used at most {wording.size(most['GPU'])} on a GPU" if most["GPU"] else ""
    caption = f"One line per peer. The largest process used {wording.size(most['memory'])}{also}."
    return Plot("memory", "Memory", caption, draw, 3.6 if most["GPU"] else 2.5)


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
        if affected and start > 0 and len(run.faults) <= MAX_FAULT_LABELS:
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
