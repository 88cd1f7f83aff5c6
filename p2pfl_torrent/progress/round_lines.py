"""Formats the line that a user's program prints for each round."""

from __future__ import annotations

import re
import time
from collections import deque
from collections.abc import Callable

from p2pfl_torrent.progress.event_text import (
    CLOSE_REASONS,
    NameOf,
    describe_shortcomings,
    describe_steps,
)
from p2pfl_torrent.statistics import RoundReport, work_left
from p2pfl_torrent.wording import describe_counted_updates, duration, rounded_up, sorted_names

TRL_STATISTIC = re.compile(r"^eval_.*(num_tokens$|mean_token_accuracy$|rewards/|logps/)")
WIDTH = 80  # columns
GAP = "  "
RECENT_ROUNDS = 9  # from which the time left is estimated


class RoundLines:
    """Describes each round of a run once, and estimates when the run ends.

    Args:
        total: returns the number of the last round, which early stopping may lower.
        is_networked: whether updates are exchanged at all. If not, a solo round is no failure.
        exact_seconds: returns that argument of ``work_left``.
    """

    def __init__(
        self,
        total: Callable[[], int],
        clock: Callable[[], float] = time.monotonic,
        *,
        is_networked: bool = True,
        exact_seconds: Callable[[], float] = lambda: 0.0,
    ) -> None:
        self._total = total
        self._clock = clock
        self._exact_seconds = exact_seconds
        self._is_networked = is_networked
        self._described: set[tuple[int, str, float]] = set()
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

    def describe(self, report: RoundReport, name_of: NameOf) -> list[str]:
        """Return a round's line, and a second if something was amiss; none for a known report."""
        if (key := (report.round, report.model_hash, report.seconds)) in self._described:
            return []
        self._described.add(key)
        now = self._clock()
        if self._began is not None:
            self._durations.append((now - self._began) / max(1, report.next_round - report.round))
        self._began = now
        line, notes = self._line(report), _notes(report, name_of)
        return [line, GAP + "; ".join(notes)] if notes else [line]

    def _line(self, report: RoundReport) -> str:
        total = self._total()
        head = [f"round {report.round}/{total}", *describe_steps(report)]
        loss = report.metrics.get("loss", self._loss.pop(report.round, None))
        if loss is not None:
            head.append(f"loss {_number(loss)}")
        scores = _scores(report)
        outcome = _outcome(report) if self._is_networked else ["alone"]
        outlook = self._outlook(report, total)
        exchange = [] if report.solo else [f"exchange {report.seconds:.1f} s"]
        if exchange and report.seconds >= 100:
            exchange = [f"exchange {duration(report.seconds)}"]
        while True:
            line = GAP.join([*head, *scores, *outcome, *exchange, *outlook])
            least_important = exchange or scores or outlook
            if len(line) <= WIDTH or not least_important:
                return line
            least_important.pop()

    def _outlook(self, report: RoundReport, total: int) -> list[str]:
        if report.next_round > total:
            return [f"model {report.model_hash[:8]}"]
        rounds_left = total + 1 - report.next_round
        seconds = work_left(self._durations, rounds_left, 0.0, self._exact_seconds())
        return [] if seconds is None else [f"{duration(max(1, round(seconds)))} left"]


def _number(value: float) -> str:
    return f"{value:.3f}" if 0.01 <= abs(value) < 100 else f"{value:.3g}"


def _scores(report: RoundReport) -> list[str]:
    """Return the scores of the new model, and then the members' shared metrics."""
    # A line that is too long loses its last scores, and it already shows the training's loss.
    # But TRL adds statistics that say less than the loss.
    values = report.scores("after")
    is_loss_first = any(map(TRL_STATISTIC.search, values))
    ordered = sorted(
        values.items(), key=lambda score: ("loss" in score[0].lower()) != is_loss_first
    )
    scores = [
        f"{'test loss' if name == 'loss' else name} {_number(value)}" for name, value in ordered
    ]
    scores += [f"shared {name} {_number(value)}" for name, value in report.shared_metrics.items()]
    if report.best_round is not None:
        scores.append(f"best round {report.best_round}")
    return scores


def _outcome(report: RoundReport) -> list[str]:
    parts = []
    if report.solo:
        parts.append("solo: nothing was merged")
    elif report.expected:
        parts.append(f"{len(report.counted)} of {report.expected} sites")
    if report.is_exact is False:
        parts.append("lossy")
    if report.privacy is not None:
        parts.append(f"epsilon {rounded_up(report.privacy.epsilon)}")
    return parts


def _notes(report: RoundReport, name_of: NameOf) -> list[str]:
    if report.solo:
        return []
    notes = []
    if report.closed_by != "complete":
        notes.append(CLOSE_REASONS.get(report.closed_by, report.closed_by))
    missing = sorted_names(map(name_of, report.lacking))
    if report.alone:
        notes.append("no other member's update arrived")
    elif text := describe_counted_updates(len(report.counted), report.expected, missing):
        notes.append(text)
    return notes + describe_shortcomings(report, name_of)
