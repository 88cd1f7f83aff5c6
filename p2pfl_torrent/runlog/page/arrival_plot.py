"""Plots the order in which the chunks of an exchange arrived, with their importance."""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Iterable
from typing import TYPE_CHECKING

from p2pfl_torrent.runlog.page.plotting import INK, PAPER, RANKS, Plot
from p2pfl_torrent.runlog.page.run_summary import PeerSummary, RunSummary
from p2pfl_torrent.runlog.page.traffic_plots import label_rows, plot_height
from p2pfl_torrent.wording import name_order

if TYPE_CHECKING:
    from matplotlib.figure import Figure

MAX_ROWS = 24  # most updates to draw
MAX_COLUMNS = 48  # most chunks to draw of each update; of more, only every second, third ...
LEAD_IF_SORTED = 0.5  # of the important half, as a share of an update, if all of it comes first


def plot_arrivals(run: RunSummary) -> Plot | None:
    """Plot one exchange: the least complete one, or one of the last if all were complete."""
    peer = _peer_to_plot(run.peers.values())
    if peer is None or run.mode == "reduce":  # that mode fetches chunks in the model's order
        return None
    chunks: defaultdict[str, list[int]] = defaultdict(list)
    for _, chunk in peer.arrivals:
        chunks[chunk.owner].append(chunk.rank)
    number = peer.arrivals[0][1].round
    report = peer.rounds[number].report
    rows = sorted(chunks.items(), key=lambda each: name_order(run.name_of(each[0])))[:MAX_ROWS]
    highest_rank = max(max(ranks) for _, ranks in rows)
    total = max([highest_rank + 1, *(owner.total for owner in report.owners)])
    every = max(1, -(-total // MAX_COLUMNS))

    def draw(figure: Figure) -> None:
        from matplotlib.patches import Rectangle
        from matplotlib.ticker import MaxNLocator

        axes = figure.add_subplot()
        for row, (_, ranks) in enumerate(rows):
            for column, rank in enumerate(ranks[::every]):
                more_important = total - 1 - rank  # chunks; rank 0 is the least important
                step = more_important * len(RANKS) // total
                axes.add_patch(
                    Rectangle(
                        (column * every + 0.5, row - 0.42),
                        every,
                        0.84,
                        fc=RANKS[step],
                        ec=PAPER,
                        lw=0.8,
                    )
                )
        for step, name in ((0, "most important"), (2, ""), (4, ""), (5, "least")):
            axes.plot([], [], "s", color=RANKS[step], mec=INK, mew=0.3, ms=7, label=name or " ")
        axes.set_xlim(0.5, total + 0.5)
        axes.set_xlabel("order in which the chunks of an update arrived")
        axes.xaxis.set_major_locator(MaxNLocator(integer=True, min_n_ticks=1))
        label_rows(axes, [run.name_of(owner) for owner, _ in rows])
        axes.grid(visible=False)
        axes.legend(
            loc="lower left", bbox_to_anchor=(-0.02, 1.0), ncols=4, borderaxespad=0.0,
            handletextpad=0.2, columnspacing=0.3,
        )  # fmt: skip

    arrived = f"{peer.reports[number].arrived or 0:.0%} of the updates' bytes arrived"
    return Plot(
        "arrival",
        "Which chunks arrived first",
        f"{peer.label} in round {number}, in which {arrived}; one row per update. "
        f"{describe_importance(run) or _effect_of_importance(chunks)}",
        draw,
        plot_height(len(rows)),
    )


def describe_importance(run: RunSummary) -> str:
    """Say which chunks of all cut updates have arrived in time; empty if no update was cut.

    In other modes than these two, a peer does not fetch whole updates in the order of importance.
    """
    cut = sum((peer.cut_chunks for peer in run.peers.values()), Counter[bool]())
    timely = sum((peer.timely_chunks for peer in run.peers.values()), Counter[bool]())
    if run.mode not in ("swarm", "neighbour") or not (timely and cut[False]):
        return ""
    return (
        f"In all updates that were cut short, {timely[True] / cut[True]:.0%} of the more important "
        f"half of the chunks arrived in time, and {timely[False] / cut[False]:.0%} of the rest."
    )


def _effect_of_importance(chunks: dict[str, list[int]]) -> str:
    """Say whether the more important half of the chunks arrived earlier on average."""
    places = [
        (place / (len(ranks) - 1), rank >= sorted(ranks)[len(ranks) // 2])
        for ranks in chunks.values()
        if len(ranks) > 1
        for place, rank in enumerate(ranks)
    ]
    early = [place for place, important in places if important]
    late = [place for place, important in places if not important]
    if not early or not late:
        return ""
    lead = sum(late) / len(late) - sum(early) / len(early)
    chance = 1.75 / math.sqrt(len(places))  # three standard deviations for a random order
    if lead > chance:
        return "The more important half arrived earlier."
    if lead < -chance:
        return "The less important half arrived earlier."
    if chance > LEAD_IF_SORTED:
        return "These are too few chunks to tell whether importance made a difference."
    return "Importance made no difference."


def _peer_to_plot(peers: Iterable[PeerSummary]) -> PeerSummary | None:
    """Return the peer whose arrivals to plot: the one with the least complete round."""
    candidates = [peer for peer in peers if peer.arrivals]
    return min(
        candidates,
        key=lambda peer: (peer.rounds[peer.arrivals[0][1].round].report.completeness, peer.label),
        default=None,
    )
