"""The tables at the end of a run: its rounds, and a comparison with training alone."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from rich.table import Table
from rich.text import Text

from p2pfl_torrent.runlog.history.run_history import (
    P,
    RunHistory,
    average_cell,
    count_models,
    counted_cell,
    mean_scores,
)
from p2pfl_torrent.runlog.view.fitted_table import FittedTable
from p2pfl_torrent.runlog.view.text_lines import BUSY
from p2pfl_torrent.statistics import RoundReport
from p2pfl_torrent.wording import change, mean, number, printable, size

MAX_HASHES = 2  # that fit into a cell


def rounds_table(run: RunHistory[P]) -> Table:
    """Create a table with one row per round.

    "to merge" is the longest time from the end of a peer's training to its merged model.
    "used" and "unused" are bytes of chunks, at all peers that finished the round.
    The column "viable" appears only if a round was incomplete, "counted" only if a member's
    update was missing, and "average" only if one was lossy. A narrow terminal gets fewer columns.
    """
    rounds = [(number_, list(by_peer.values())) for number_, by_peer in run.reports()]
    cut_short = any(r.completeness < 1 and not r.solo for _, reports in rounds for r in reports)
    viable = ("viable",) if cut_short else ()
    accounts = {number_: run.account(number_) for number_, _ in rounds}
    counted = ("counted",) if any(map(run.describe_lacking, accounts.values())) else ()
    is_lossy = any(report.is_exact is False for _, reports in rounds for report in reports)
    average = ("average",) if is_lossy else ()
    table = FittedTable(["unused", "viable", "used", "complete", "counted"])
    for name in ("round", "to merge", *counted, "complete", *viable, *average, "used", "unused"):
        table.add_column(name, justify="right", no_wrap=True)
    shown = main_score([report for _, reports in rounds for report in reports])
    before = {name: run.means(f"{name}_before") for name in shown}
    for name in shown:
        table.add_column(Text(printable(name)), no_wrap=True)
    table.add_column("model", overflow="fold")
    for number_, reports in rounds:
        after = mean_scores(list(run.scored_in(number_).values()), "after")
        arrived = mean(run.arrived_shares(number_))
        table.add_row(
            str(number_),
            f"{max((r.seconds for r in reports), default=0):.1f} s",
            *(counted_cell(accounts[number_]).replace(" of ", "/") for _ in counted),
            "-" if arrived is None else f"{arrived:.0%}",
            *(f"{sum(r.viable for r in reports)}/{len(reports)}" for _ in viable),
            *(average_cell(reports) for _ in average),
            size(sum(r.bytes_payload for r in reports)),
            size(sum(r.bytes_duplicate for r in reports)),
            *(_score_cell(before[name].get(number_), after.get(name)) for name in shown),
            model_hashes(reports),
        )
    return table


def main_score(reports: Sequence[RoundReport]) -> list[str]:
    """Return at most one name: the accuracy, or else another score, or else the training's loss."""
    names = [name for r in reports for when in ("after", "before") for name in r.scores(when)]
    names += ["loss" for report in reports if "loss" in report.metrics]
    return ["accuracy"] if "accuracy" in names else names[:1]


def _score_cell(before: float | None, after: float | None) -> str:
    return number(before) if after is None else change(before, after)


def model_hashes(reports: Sequence[RoundReport]) -> Text:
    """Return the hash of the peers' model; if they differ, each hash with its number of peers."""
    counts = count_models(reports)
    if counts.total() <= 1:
        return Text(next(iter(counts), "-")[:8])
    if len(counts) == 1:
        return Text(f"{next(iter(counts))[:8]} equal on {counts.total()}", style="green")
    if len(counts) > MAX_HASHES:
        return Text(f"{len(counts)} different", BUSY)
    return Text(", ".join(f"{value[:8]} x{count}" for value, count in counts.most_common()), BUSY)


@dataclass(frozen=True, slots=True)
class AccuracyComparison:
    """A peer's accuracies: trained alone, before the last merge, and after it."""

    label: str
    alone: float | None
    local: float | None
    merged: float | None


def comparison_table(peers: Sequence[AccuracyComparison], central: float | None) -> Table:
    """Create a table that compares the merged models with training alone and on all data."""
    table = Table(box=None, padding=(0, 2, 0, 0), pad_edge=False, header_style="dim")
    table.add_column("accuracy on all test data", no_wrap=True)
    for name in ("alone", "before last merge", "together"):
        table.add_column(name, justify="right", no_wrap=True)
    for peer in peers:
        table.add_row(peer.label, number(peer.alone), number(peer.local), number(peer.merged))
    table.add_row(
        "mean",
        number(mean([p.alone for p in peers])),
        number(mean([p.local for p in peers])),
        number(mean([p.merged for p in peers])),
        style="bold",
    )
    table.add_row("all data in one place", "", "", number(central))
    return table
