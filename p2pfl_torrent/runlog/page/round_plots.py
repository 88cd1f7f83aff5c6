"""Plots how accurate the model, how complete the updates and how long each round was."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from math import ceil
from statistics import fmean
from typing import TYPE_CHECKING

from p2pfl_torrent.core.round_account import Outcome
from p2pfl_torrent.core.round_report import account_of
from p2pfl_torrent.core.site_table import FAULT_STATES
from p2pfl_torrent.runlog.history.run_history import PARTIAL_MODES, score
from p2pfl_torrent.runlog.page.plotting import (
    MERGED,
    OWN,
    PHASES,
    QUIET,
    SOLO_PHASES,
    THIRD,
    Plot,
    add_legend,
    set_round_axis,
)
from p2pfl_torrent.runlog.page.run_summary import PeerRound, RunSummary
from p2pfl_torrent.runlog.page.site_findings import where_logged
from p2pfl_torrent.runlog.page.slow_links import RECEIVED, slow_links
from p2pfl_torrent.wording import duration, named, printable, score_title

if TYPE_CHECKING:
    from matplotlib.figure import Figure

PhaseSeconds = tuple[float, ...]
MAX_LINES = 40  # most peers with a line each; with more, only the mean is drawn
MAX_SCORES = 12  # most other scores with a plot each; the table of scores has all
MIN_WAITING = 0.05  # of a round; less is not worth naming a site
MESSAGE_DELAY = 0.25  # seconds; a shorter wait is no sign of a slow site
MAX_BARS = 60  # most bars that can be distinguished on a phone


def plot_learning(run: RunSummary) -> Plot | None:
    """Plot the accuracy or, if it was not measured, the loss."""
    return _plot_score(run, "learning", "accuracy") or _plot_score(run, "learning", "loss")


def plot_other_scores(run: RunSummary) -> list[Plot]:
    """Plot the other scores of ``evaluate``, and the shared metrics."""
    names = [name for name in run.score_names() if name not in ("accuracy", "loss")]
    plots = [_plot_score(run, f"score-{n}", name) for n, name in enumerate(names[:MAX_SCORES], 1)]
    shared = enumerate(run.shared_names()[:MAX_SCORES], 1)
    return [*filter(None, plots), *(_plot_shared(run, f"shared-{n}", name) for n, name in shared)]


def _plot_shared(run: RunSummary, file: str, name: str) -> Plot:
    means = run.means(f"{name}_shared")

    def draw(figure: Figure) -> None:
        axes = figure.add_subplot()
        mark = "s" if len(means) <= 30 else ""
        axes.plot(list(means), list(means.values()), color=MERGED, lw=2, marker=mark, ms=4.5)
        axes.set_ylabel(name)
        set_round_axis(axes, [number for number, _ in run.rounds()])

    caption = "The mean of the values that the members shared, weighted like the model."
    return Plot(file, f"Shared {name}", caption, draw)


def plot_loss(run: RunSummary) -> Plot | None:
    """Plot the loss, unless ``plot_learning`` does."""
    return _plot_score(run, "learning", "accuracy") and _plot_score(run, "loss", "loss")


def _plot_score(run: RunSummary, file: str, what: str) -> Plot | None:
    known = [when for when in ("before", "after") if run.means(f"{what}_{when}")]
    if not known:
        return None
    when = "by round" if run.trains_alone else f"{' and '.join(known)} merging"
    return Plot(
        file,
        f"{score_title(what)} {when}",
        _learning_caption(run, what),
        lambda figure: _draw_learning(figure, run, what),
    )


def _learning_caption(run: RunSummary, what: str) -> str:
    before, after = run.means(f"{what}_before"), run.means(f"{what}_after")
    both = [number for number in before if number in after]
    reports = [each for peer in run.peers.values() for each in peer.reports.values()]
    name = f"{what}_after" if after else f"{what}_before"
    is_weighted = all(each.test_samples for each in reports if score(each, name) is not None)
    weights = "weighted by their test samples" if is_weighted else "with equal weights"
    key = f"Bold: the mean of all peers, {weights}. Thin: each peer."
    figure = "the mean"
    if run.lacks_logs and len(run.peers) == 1:
        figure = printable(what)
        key = f"Measured only{where_logged(run)}."
    elif run.lacks_logs:
        key = f"Bold: the mean{where_logged(run)}, {weights}. Thin: each of them."
    if not both or run.trains_alone:
        return key
    gain = after[both[-1]] - before[both[-1]]
    return f"In round {both[-1]} merging changed {figure} by {gain:+.3f}. {key}"


def _draw_learning(figure: Figure, run: RunSummary, what: str) -> None:
    axes = figure.add_subplot()
    for when, label, colour, mark in (
        ("before", "own model" if run.lacks_logs else "each peer's own model", OWN, "o"),
        ("after", "merged model", MERGED, "s"),
    ):
        if when == "after" and run.trains_alone:
            continue
        if len(run.peers) <= MAX_LINES:
            for peer in run.peers.values():
                scores = peer.curve(f"{what}_{when}")
                axes.plot(list(scores), list(scores.values()), color=colour, lw=0.7, alpha=0.45)
        if not (means := run.means(f"{what}_{when}")):
            continue
        marks = mark if len(means) <= 30 else ""
        axes.plot(
            list(means), list(means.values()), color=colour, lw=2, marker=marks, ms=4.5, label=label
        )
    axes.set_ylabel(what)
    set_round_axis(axes, [number for number, _ in run.rounds()])
    add_legend(axes)


def plot_completeness(run: RunSummary) -> Plot | None:
    """Plot the share of the other peers' updates that had arrived when a round was averaged."""
    shares = {number: run.arrived_shares(number) for number, _ in run.reports()}
    shares = {number: found for number, found in shares.items() if found}
    if not shares:
        return None
    short = sum(1 for found in shares.values() if min(found) < 1)

    def draw(figure: Figure) -> None:
        axes = figure.add_subplot()
        numbers = list(shares)
        least = [min(found) for found in shares.values()]
        most = [max(found) for found in shares.values()]
        means = [sum(found) / len(found) for found in shares.values()]
        axes.fill_between(
            numbers, least, most, color=THIRD, alpha=0.35, lw=0, label="range of the peers"
        )
        dots = [(n, share) for n, found in shares.items() for share in set(found) if share < 1]
        if dots and len(dots) <= 1000:
            axes.plot(*zip(*dots, strict=True), "o", color=OWN, ms=3.5, label="a peer below 100%")
        axes.plot(
            numbers,
            means,
            "s-" if len(numbers) <= 30 else "-",
            color=MERGED,
            lw=2,
            ms=4.5,
            label="mean",
        )
        axes.set_ylim(0, 1.04)
        axes.yaxis.set_major_formatter(lambda value, _: f"{value:.0%}")
        set_round_axis(axes, numbers)
        if len(run.peers) > 1:
            add_legend(axes)

    everything = "every update completely"
    if run.mode == "reduce":
        everything = "the average of every chunk, with all updates in it"
    elif run.mode in PARTIAL_MODES:
        everything = "all chunks that it wanted from its neighbours"
    lacking = f"In {short} of {len(shares)} rounds, a merge lacked an update or a part of one."
    if run.down:
        lacking += " The updates of killed peers count as missing."
    who = named(list(run.peers)) if run.lacks_logs else "Every peer"
    return Plot(
        "completeness",
        "Updates that arrived in time",
        f"{who} received {everything}." if not short else lacking,
        draw,
    )


def _describe_slowest_trainer(run: RunSummary) -> str:
    """Return a sentence on the peer for which the others waited longest; "" if none waited."""
    waits: dict[str, float] = {}
    for peer in run.peers.values():
        for done in peer.rounds.values():
            if (seconds := _phase_seconds(done)[1]) > 0 and done.last_trainer != peer.peer:
                waits[done.last_trainer] = waits.get(done.last_trainer, 0.0) + seconds
    if not (slowest := max(waits, key=waits.__getitem__, default="")):
        return ""
    share = waits[slowest] / sum(waits.values())
    text = f" {share:.0%} of the waiting was for {run.name_with_device(slowest)}"
    if any(link.peer == slowest and RECEIVED in link.rates for link in slow_links(run)):
        text += ", partly because its link delayed the start of its training"
    elif run.lacks_logs and not run.has_common_model:
        text += ", or for the neighbours that it needed in turn"
    return f"{text}."


def plot_round_times(run: RunSummary) -> Plot | None:
    """Plot the mean duration of a round's parts, and the duration of its slowest peer."""
    rounds = [(n, [_phase_seconds(d) for d in by_peer.values()]) for n, by_peer in run.rounds()]
    if not rounds:
        return None
    together = ceil(len(rounds) / MAX_BARS)
    bars = [rounds[first : first + together] for first in range(0, len(rounds), together)]

    def draw(figure: Figure) -> None:
        axes = figure.add_subplot()
        middles = [(bar[0][0] + bar[-1][0]) / 2 for bar in bars]
        means = [_mean_seconds([_mean_seconds(parts) for _, parts in bar]) for bar in bars]
        slowest = [fmean(max(sum(each) for each in parts) for _, parts in bar) for bar in bars]
        width = 0.72 * together
        bottom = [0.0] * len(bars)
        for i, (name, colour) in enumerate(SOLO_PHASES if run.trains_alone else PHASES):
            heights = [mean[i] for mean in means]
            axes.bar(middles, heights, width, bottom, color=colour, label=name)
            bottom = [b + h for b, h in zip(bottom, heights, strict=True)]
        starts, ends = ([middle + side * width / 2 for middle in middles] for side in (-1, 1))
        if len(run.peers) > 1:
            axes.hlines(slowest, starts, ends, color=QUIET, lw=1.6, label="slowest peer")
        axes.set_ylabel("seconds")
        axes.set_ylim(0)
        set_round_axis(axes, [number for number, _ in rounds])
        add_legend(axes, columns=3, handletextpad=0.5)

    span = f"the mean of {together} rounds" if together > 1 else "a round"
    caption = f"Each bar shows the parts of {span}{where_logged(run)}."
    if len(run.peers) > 1:
        caption += " The peers' times are averaged."
    return Plot("round-time", "Time of a round", caption, draw)


def describe_usual_round(run: RunSummary) -> str:
    """Give the shares of training, exchanging and waiting in a run that has finished a round."""
    rounds = ([_phase_seconds(done) for done in by_peer.values()] for _, by_peer in run.rounds())
    total = _mean_seconds([_mean_seconds(parts) for parts in rounds])
    length = f"A round took {duration(sum(total))} on average{where_logged(run)}"
    if run.trains_alone:
        return f"{length}."
    training, waiting, exchange, download, averaging = (
        part / (sum(total) or 1.0) for part in total
    )
    trainer = "a group's slowest trainer" if run.has_groups else "the slowest trainer"
    peers = run.peers.values()
    has_faults = any(state in FAULT_STATES for peer in peers for _, state in +peer.holdups)
    accounts = (account_of(report) for peer in peers for report in peer.reports.values())
    if has_faults or any(each.sites(Outcome.TOO_LATE) for each in accounts):
        trainer = "slow or absent sites"
    usual = (
        f"{length}: {training:.0%} training, {exchange + averaging:.0%} exchanging and averaging, "
        f"and {waiting:.0%} waiting for {trainer}."
    )
    if download >= 0.01:
        usual += f" Downloads of other peers' models took {download:.0%}."
    if waiting >= MIN_WAITING and waiting * sum(total) > MESSAGE_DELAY:
        usual += _describe_slowest_trainer(run)
    if any("federate.overlap" in peer.settings for peer in run.peers.values()):
        usual += " The peers trained the next round meanwhile."
    return usual


def _mean_seconds(found: Sequence[PhaseSeconds]) -> PhaseSeconds:
    return tuple(sum(part) / len(found) for part in zip(*found, strict=True))


def _phase_seconds(done: PeerRound) -> PhaseSeconds:
    """Return the seconds of each of the ``PHASES``."""
    return tuple(end - start for start, end in pairwise(done.phase_times))
