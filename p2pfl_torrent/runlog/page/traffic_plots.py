"""Plots the peers' traffic, their speed compared with their links' limits, and their memory."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from statistics import fmean
from typing import TYPE_CHECKING, NamedTuple

from p2pfl_torrent.runlog.fleet_files import FleetPeer
from p2pfl_torrent.runlog.page.plotting import (
    INK,
    MERGED,
    OWN,
    QUIET,
    WRONG,
    Plot,
    add_legend,
    format_bit_rate,
    format_bytes,
    set_log_axis,
)
from p2pfl_torrent.runlog.page.run_summary import PeerSummary, RunSummary
from p2pfl_torrent.wording import named

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

MAX_LABELS = 24  # most rows with a label
ROW_INCHES = 0.19  # height of a row, in inches


class PeerTraffic(NamedTuple):
    """One peer's total payload, in bytes."""

    label: str
    received: int
    duplicate: int
    sent: int


def plot_height(rows: int) -> float:
    """Return the height of a plot with one row per peer, in inches."""
    return 0.95 + ROW_INCHES * min(max(rows, 3), MAX_LABELS * 2)


def label_rows(axes: Axes, labels: Sequence[str]) -> None:
    """Set up rows from top to bottom, with labels if there are not too many."""
    few = len(labels) <= MAX_LABELS
    axes.set_yticks(range(len(labels)) if few else [])
    if few:
        axes.set_yticklabels(labels)
    else:
        axes.set_ylabel(f"{len(labels)} peers")
    axes.set_ylim(len(labels) - 0.4, -0.6)
    axes.grid(axis="y", visible=False)


def plot_traffic(run: RunSummary) -> Plot | None:
    """Plot the bytes that each peer sent and received."""
    traffic = [peer_traffic(peer) for peer in run.peers.values()]
    total = sum(flow.received for flow in traffic)
    if not total and not any(flow.sent for flow in traffic):
        return None
    twice = sum(flow.duplicate for flow in traffic)

    def draw(figure: Figure) -> None:
        axes = figure.add_subplot()
        rows = range(len(traffic))
        fresh = [-(flow.received - flow.duplicate) for flow in traffic]
        axes.barh(rows, fresh, 0.7, color=MERGED, label="received")
        axes.barh(rows, [-f.duplicate for f in traffic], 0.7, fresh, color=WRONG, label="unused")
        axes.barh(rows, [flow.sent for flow in traffic], 0.7, color=OWN, label="sent")
        axes.axvline(0, color=QUIET, lw=0.8)
        axes.xaxis.set_major_formatter(format_bytes)
        axes.locator_params(axis="x", nbins=5)
        label_rows(axes, [flow.label for flow in traffic])
        add_legend(axes)

    return Plot(
        "traffic",
        "Traffic by peer",
        f"{named(list(run.peers)) if run.lacks_logs else 'The peers'} received "
        f"{format_bytes(total)} of chunks, {twice / max(total, 1):.1%} of it "
        "twice or when it was no longer needed.",
        draw,
        plot_height(len(traffic)),
    )


def peer_traffic(peer: PeerSummary) -> PeerTraffic:
    """Return the bytes of a peer's chunks in the whole run."""
    reports = [done.report for done in peer.rounds.values()]
    duplicate = sum(report.bytes_duplicate for report in reports)
    sent = sum(report.bytes_uploaded for report in reports)
    for sample in list(peer.samples)[-1:]:  # also includes traffic between rounds
        sent = max(sent, int(sample.bytes_up))
        duplicate = max(duplicate, int(sample.duplicate_down))
    return PeerTraffic(peer.label, peer.received.chunks, duplicate, sent)


class LinkSpeed(NamedTuple):
    """One direction of a link, in bit/s: its highest rate, its mean while in use, its limit."""

    highest_rate: float
    mean_rate: float
    limit: float | None


def plot_speeds(run: RunSummary) -> Plot | None:
    """Plot the peers' rates, with the limits of their links if known."""
    found = [
        (peer.label, *_link_speeds(peer, run.seats[peer.label])) for peer in run.peers.values()
    ]
    measured = [each for each in found if each[1] is not None or each[2] is not None]
    if not measured:
        return None
    limits = any(speed is not None and speed.limit for _, *ways in measured for speed in ways)

    def draw(figure: Figure) -> None:
        axes = figure.add_subplot()
        for direction, (name, colour, mark) in enumerate(
            (("received", MERGED, "o"), ("sent", OWN, "s")), start=1
        ):
            offset = (direction - 1.5) * 0.36
            first = True
            for row, each in enumerate(measured):
                speed = each[direction]
                if not isinstance(speed, LinkSpeed):
                    continue
                y = row + offset
                axes.plot(
                    [speed.mean_rate, speed.highest_rate], [y, y], color=colour, lw=1.4, alpha=0.6
                )
                axes.plot(
                    speed.mean_rate, y, mark, color=colour, ms=4, label=name if first else None
                )
                if speed.limit:
                    axes.plot(speed.limit, y, "|", color=INK, ms=7, mew=1.6)
                first = False
        if limits:
            axes.plot([], [], "|", color=INK, ms=7, mew=1.6, label="limit of the link")
        set_log_axis(axes, format_bit_rate)
        label_rows(axes, [each[0] for each in measured])
        add_legend(axes)

    return Plot(
        "speed",
        "Speed of the links" if not limits else "Speed of the links and their limits",
        "Mark: the mean while chunks were sent. Line: up to the highest rate. Where no "
        "receiver has timed a sender, its rate includes buffered data, and can exceed the link's."
        + ("" if limits else " The limits of the links are not known."),
        draw,
        plot_height(len(measured)),
    )


def _link_speeds(peer: PeerSummary, seat: FleetPeer) -> tuple[LinkSpeed | None, LinkSpeed | None]:
    """Return a peer's download and upload speed."""
    down: list[tuple[float, float]] = []
    up: list[tuple[float, float]] = []
    for before, after in pairwise(peer.samples):
        seconds = after.t - before.t
        if seconds <= 0.2:
            continue  # the last sample, or a changed clock
        for row, ways in ((down, ("bytes_down", "control_down")), (up, ("bytes_up", "control_up"))):
            went = sum(getattr(after, name) - getattr(before, name) for name in ways)
            row.append((8 * went, seconds))
    if arrived := peer.uplinks.values():  # a sender also counts what its system has only buffered
        return _speed(down, seat.down), LinkSpeed(max(arrived), fmean(arrived), seat.up)
    return _speed(down, seat.down), _speed(up, seat.up)


def _speed(row: Sequence[tuple[float, float]], limit: float | None) -> LinkSpeed | None:
    rates = [bits / seconds for bits, seconds in row]
    best = max(rates, default=0.0)
    if best <= 0:
        return None
    # Ignore times with almost no traffic, which are part of training.
    used = [(b, s) for (b, s), rate in zip(row, rates, strict=True) if rate > best / 10]
    return LinkSpeed(best, sum(b for b, _ in used) / sum(s for _, s in used), limit)


def plot_memory(run: RunSummary) -> Plot | None:
    """Plot the memory of the peers' processes and GPUs."""
    rows = [
        (peer.label, [(s.t - run.began, s.memory, s.gpu_memory) for s in peer.samples])
        for peer in run.peers.values()
    ]
    on_gpu = any(gpu is not None for _, row in rows for *_, gpu in row)
    if not any(own is not None for _, row in rows for _, own, _ in row):
        return None
    most = max(own or 0 for _, row in rows for _, own, _ in row)
    most_gpu = max(gpu or 0 for _, row in rows for *_, gpu in row)

    def draw(figure: Figure) -> None:
        panels = figure.subplots(2 if on_gpu else 1, 1, sharex=True, squeeze=False)[:, 0]
        for column, (axes, name) in enumerate(zip(panels, ("memory", "GPU"), strict=False), 1):
            for _, row in rows:
                known = [(each[0], each[column]) for each in row if each[column] is not None]
                if known:
                    axes.plot(
                        *zip(*known, strict=True), color=(MERGED, OWN)[column - 1], lw=1, alpha=0.7
                    )
            axes.yaxis.set_major_formatter(format_bytes)
            axes.set_ylim(0, 1.1 * ((most, most_gpu)[column - 1] or 1))
            axes.set_ylabel(name)
        panels[-1].set_xlabel("seconds")

    also = f"; torch used at most {format_bytes(most_gpu)} on a GPU" if on_gpu else ""
    return Plot(
        "memory",
        "Memory",
        f"One line per peer. The largest process used {format_bytes(most)}{also}.",
        draw,
        3.6 if on_gpu else 2.5,
    )
