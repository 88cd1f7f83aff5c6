"""Reports the means of shared metrics, keeps the best round, and ends the run early."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace

from p2pfl_torrent.core.lifecycle.lifecycle import Lifecycle
from p2pfl_torrent.core.model.tensors import Array
from p2pfl_torrent.core.round_report import RoundReport
from p2pfl_torrent.core.shared_metrics import MetricTerms, Standing, encode_metrics, read_standing
from p2pfl_torrent.core.user_events import WarningIssued
from p2pfl_torrent.store import Checkpoints


class JointDecisions:
    """Acts on the shared metrics in this peer's checkpoints. It stores nothing else."""

    def __init__(
        self,
        terms: MetricTerms,
        checkpoints: Checkpoints,
        life: Lifecycle,
        emit: Callable[[WarningIssued], object],
    ) -> None:
        self._terms = terms
        self._checkpoints = checkpoints
        self._life = life
        self._emit = emit
        self._standing = Standing({})
        self._missing: set[str] = set()  # metrics without a mean in the last report

    def tensors(self, metrics: Mapping[str, float]) -> dict[str, Array]:
        """Return the tensors to add to this peer's next update."""
        return encode_metrics(self._terms, metrics, self._standing)

    def follow(self, round: int) -> None:
        """Act on the stored result of a round: keep the best checkpoint, and stop if it is time."""
        self._standing = read_standing(self._terms, round, self._checkpoints.load(round))
        self._checkpoints.best_round = self._standing.best_round
        if self._standing.should_stop:
            self._life.total = min(self._life.total, round)

    def review(self, report: RoundReport) -> RoundReport:
        """Follow the result that a report is about, and add the standing to the report."""
        if report.underway or report.next_round == report.round:
            return replace(report, best_round=self._standing.best_round)
        self.follow(report.next_round - 1)
        means = self._standing.means
        missing = set(self._terms.shared_metrics).difference(means)
        for name in sorted(missing & self._missing):  # a trainer may validate after round 1 first
            message = (
                f"No site has shared the metric {name!r} for two rounds, so nothing is decided by "
                "it. Pass it to exchange, or let the trainer validate at the end of each round."
            )
            self._emit(WarningIssued(f"metric {name}", message))
        self._missing = missing
        return replace(report, shared_metrics=means, best_round=self._standing.best_round)
