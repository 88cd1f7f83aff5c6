"""Estimates the deadline with which the rounds that a slow link has cut would be complete."""

from __future__ import annotations

from collections.abc import Sequence
from statistics import median, median_low

from p2pfl_torrent.core.exchange.exchange_time import least_timeout, round_seconds
from p2pfl_torrent.runlog.page.run_summary import PeerSummary, RunSummary
from p2pfl_torrent.runlog.page.slow_links import SlowLink

MESSAGES = 1.1  # without leads, requests and announcements take a tenth of a slow link
COLLECT_SHARE = 0.65  # the default of ``federate.collect_share``, which logs leave out


def advised_deadline(run: RunSummary, links: Sequence[SlowLink]) -> float | None:
    """Return seconds for ``bittorrent.timeout``; None if the logs allow no estimate.

    There is none for layers, whose size follows the deadline, or for the further steps of groups
    and secure sums.
    """
    blamed = {link.peer for link in links if link.cut_rounds}
    peers = [peer for peer in run.peers.values() if peer.rounds and blamed & {peer.peer, ""}]
    if not peers or run.depths() or run.has_groups or "federate.secure_sums" in peers[0].settings:
        return None
    update_bytes = max(peer.update_bytes for peer in run.peers.values())
    needs = [_needed_seconds(peer, update_bytes, _training_lag(run)) for peer in peers]
    if None in needs:
        return None
    # The estimate can be too low, but the deadline that was set is known to be.
    return least_timeout(max(filter(None, [*needs, peers[0].deadline]), default=0.0))


def _needed_seconds(peer: PeerSummary, update_bytes: int, lag: float) -> float | None:
    """Return the deadline that a peer's link needs; None if the link has carried nothing."""
    up = max(peer.peak_up, max(peer.uplinks.values(), default=0.0) / 8)
    if not (up and peer.peak_down):
        return None
    sending = update_bytes / up
    cut = [report for report in peer.reports.values() if report.owners and report.completeness < 1]
    if peer.mode == "reduce":
        share = float(peer.settings.get("federate.collect_share", COLLECT_SHARE))
        return round_seconds(sending, update_bytes / peer.peak_down if cut else 0.0, share, lag)
    wanted = [
        report.bytes_payload / report.completeness
        if report.completeness
        else (len(report.owners) - 1) * update_bytes
        for report in cut
    ]
    return round_seconds(sending, median(wanted or [0.0]) / peer.peak_down, None, lag) * MESSAGES


def _training_lag(run: RunSummary) -> float:
    """Return the usual seconds from the start of the deadline to the end of the last training."""
    trainings = [
        median(done.training_seconds for done in peer.rounds.values())
        for peer in run.peers.values()
        if peer.rounds and peer.label not in run.down
    ]
    return max(trainings) - median_low(trainings) if trainings else 0.0
