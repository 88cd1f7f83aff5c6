"""Formats the line that a user's program prints for each round."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable

from p2pfl_torrent.statistics import GAP, RoundReport, short_number, work_left
from p2pfl_torrent.wording import duration

REMEMBERED_REPORTS = 16  # a report comes twice, as a result and as an event, within a few rounds
RECENT_ROUNDS = 9  # from which the time left is estimated


class RoundLines:
    """Describes each round of a run once, and estimates when the run ends.

    Args:
        exact_seconds: returns that argument of ``work_left``.
    """

    def __init__(
        self,
        clock: Callable[[], float] = time.monotonic,
        *,
        exact_seconds: Callable[[], float] = lambda: 0.0,
    ) -> None:
        self._clock = clock
        self._exact_seconds = exact_seconds
        self._described: deque[tuple[int, str, float]] = deque(maxlen=REMEMBERED_REPORTS)
        self._began: float | None = None  # the current round
        self._durations: deque[float] = deque(maxlen=RECENT_ROUNDS)
        self._loss: dict[int, float] = {}  # the last one of ``peer.progress``, by round

    def note_start(self) -> None:
        """Record that the program begins to train. Only the first call counts."""
        if self._began is None:
            self._began = self._clock()

    def note_loss(self, round: int, loss: float) -> None:
        """Record a loss, which is shown unless the round's report has one."""
        self._loss[round] = loss

    def describe(self, report: RoundReport) -> str:
        """Return a report's line, with the time that is left; empty for a known report."""
        if (key := (report.round, report.model_hash, report.seconds)) in self._described:
            return ""
        self._described.append(key)
        now = self._clock()
        if self._began is not None:
            self._durations.append((now - self._began) / max(1, report.next_round - report.round))
        self._began = now
        parts = [str(report)]
        loss = self._loss.pop(report.round, None)
        if loss is not None and "loss" not in report.metrics:
            parts.append(f"loss {short_number(loss)}")
        if (rounds_left := report.total_rounds + 1 - report.next_round) > 0:
            seconds = work_left(self._durations, rounds_left, 0.0, self._exact_seconds())
            parts += [] if seconds is None else [f"{duration(max(1, round(seconds)))} left"]
        return GAP.join(parts)
