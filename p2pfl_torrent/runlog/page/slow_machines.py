"""Describes the sites whose training has delayed a run, or which have ended rounds early."""

from __future__ import annotations

from collections.abc import Iterator
from statistics import median_low

from p2pfl_torrent.runlog.page.run_summary import RunSummary
from p2pfl_torrent.wording import describe_slow_training, in_rounds


def describe_slow_machines(run: RunSummary) -> Iterator[str]:
    """Yield a sentence for each such site."""
    advice = {each.member: each for peer in run.peers.values() if (each := peer.slow_training)}
    shortened = []
    for label, peer in run.peers.items():
        if short := [report for report in peer.reports.values() if report.steps_done]:
            done, planned = median_low((each.steps_done, each.steps_planned) for each in short)
            rounds = in_rounds(report.round for report in short)
            text = f"{label} ended its training early {rounds}, after {done} of {planned} steps"
            shortened.append((done / planned, text + " in the median" * (len(short) > 1)))
            advice = {member: each for member, each in advice.items() if member != peer.peer}
    for member, each in advice.items():
        yield describe_slow_training(run.name_of(member), each.rounds, each.seconds, each.waited)
    for _, text in sorted(shortened):
        yield f"{text} (federate.min_work)."
