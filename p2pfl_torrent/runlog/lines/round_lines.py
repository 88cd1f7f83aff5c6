"""Formats the line that a user's program prints for each round."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from p2pfl_torrent.statistics import GAP, RoundReport, short_number
from p2pfl_torrent.wording import duration

REMEMBERED_REPORTS = 16  # a report comes twice, as a result and as an event, within a few rounds


class RoundLines:
    """Describes each round of a run once.

    Args:
        seconds_for: estimates how long the last so many rounds will take; None if that is unknown.
    """

    def __init__(self, seconds_for: Callable[[int], float | None] = lambda rounds: None) -> None:
        self._seconds_for = seconds_for
        self._described: deque[tuple[int, str, float]] = deque(maxlen=REMEMBERED_REPORTS)
        self._loss: dict[int, float] = {}  # the last one of ``peer.progress``, by round

    def note_loss(self, round: int, loss: float) -> None:
        """Record a loss, which is shown unless the round's report has one."""
        self._loss[round] = loss

    def describe(self, report: RoundReport) -> str:
        """Return a report's line, with the time that is left; empty for a known report."""
        if (key := (report.round, report.model_hash, report.seconds)) in self._described:
            return ""
        self._described.append(key)
        parts = [str(report)]
        loss = self._loss.pop(report.round, None)
        if loss is not None and "loss" not in report.metrics:
            parts.append(f"loss {short_number(loss)}")
        if (seconds := self._seconds_for(report.total_rounds + 1 - report.next_round)) is not None:
            parts.append(f"{duration(max(1, round(seconds)))} left")
        return GAP.join(parts)
