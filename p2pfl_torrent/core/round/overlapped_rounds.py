"""Trains each round while the previous one is still exchanged (``federate.overlap``)."""

from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial

import numpy as np

from p2pfl_torrent.core.model.tensors import Array, Arrays
from p2pfl_torrent.core.round.delayed_average import apply_delayed_average
from p2pfl_torrent.core.round.round_runner import ExchangeResult, RoundRunner
from p2pfl_torrent.core.round_report import UNDERWAY, RoundReport

StartTask = Callable[[Callable[[], Awaitable[None]]], Callable[[], Awaitable[None]]]
"""Runs a coroutine function in the background, and returns one that waits for its end."""


@dataclass(slots=True)
class _Background:
    """An exchange that runs in the background while the user trains.

    Attributes:
        start: the published weights, from which the user trains on.
        metrics: the metrics of that round.
        wait: returns when the exchange has ended or failed.
        result: None until the exchange has succeeded.
    """

    start: Arrays
    metrics: Mapping[str, float]
    wait: Callable[[], Awaitable[None]] | None = None
    result: ExchangeResult | None = None


class OverlappedRounds:
    """Wraps `RoundRunner`, so that each call returns the previous round's result.

    Args:
        start_task: runs the exchanges between two calls.
        on_report: called with each report that no call of ``exchange`` returns.
    """

    def __init__(
        self,
        rounds: RoundRunner,
        start_task: StartTask,
        on_report: Callable[[RoundReport], object],
    ) -> None:
        self._rounds = rounds
        self._life = rounds.life
        self._model = rounds.context.plan.model
        self._storage = rounds.context.storage
        self._start_task = start_task
        self._on_report = on_report
        self._background: _Background | None = None
        self._training = 0  # the round in training while the previous one is exchanged
        self._trained_from: Arrays | None = None  # for the last call; None without a background

    @property
    def round(self) -> int:
        """The round that the user trains. Changes only during a call by the user."""
        return self._rounds.round if self._background is None else self._training

    @property
    def is_exchanging(self) -> bool:
        """Whether an exchange goes on in the background."""
        return self._background is not None and self._background.result is None

    async def run(
        self, arrays: Arrays, num_samples: int, metrics: Mapping[str, float], started_at: float
    ) -> ExchangeResult:
        """Finish the previous round's exchange, and start this round's on top of its result.

        The last round is waited for. A cancelled call may be repeated.

        Args: as ``RoundRunner.run``.

        Returns:
            The weights to train on from, or None to keep the current ones, and the report of the
            previous round. In the last round, its own aggregate and report.

        Raises:
            UpdateError: as ``RoundRunner.run``. Nothing was shared, and the call may be
                repeated.
        """
        with self._rounds.exclusive_call(num_samples):
            self._trained_from = None if self._background is None else self._background.start
            previous = await self._previous_result()
            if previous is not None and self._rounds.round > self._life.total:
                self._background = None  # all others have finished, and would not merge an update
                self._rounds.training.end_run(self._training if num_samples else None)
                return previous
            own = await self._storage.compute(partial(self._add_progress, previous, arrays))
            solo = await self._rounds.publish(own, num_samples, metrics, started_at)
            # No checkpoint (await) may follow in this call, except to close the last round: a call
            # that is cancelled after publishing would leave the user with the previous model.
            new_weights = own if previous is not None else None
            if solo is None and self._rounds.round < self._life.total:
                self._start_in_background(own, metrics)
                if previous is None:
                    report = self._rounds.report_unmerged(
                        UNDERWAY, metrics, started_at, next_round=self._training
                    )
                    return ExchangeResult(None, report)
                return ExchangeResult(own, previous.report, aggregate=previous.weights)
            self._background = None
            if previous is not None:
                self._on_report(previous.report)
            if solo is None:
                return await self._rounds.close(metrics)
            return replace(solo, weights=solo.weights or new_weights)

    async def catch_up_model(self) -> ExchangeResult | None:
        """Wait for the exchange in the background, and return its result; None if there is none.

        The model must not have been trained since the last call of ``run``, and must get the
        result's weights: the next call publishes the model as it is, as the first one does.
        A cancelled call may be repeated.
        """
        with self._rounds.exclusive_call(num_samples=0):
            self._trained_from = None if self._background is None else self._background.start
            result = await self._previous_result()
            self._background = None
            self._trained_from = None
            return result

    def on_last_aggregate(self, trained: Arrays) -> Arrays:
        """Add the progress of a call that has left its round open to the last aggregate."""
        if self._trained_from is None:
            return trained
        aggregate = self._rounds.start_weights()
        return apply_delayed_average(self._model, aggregate, self._trained_from, trained)

    async def drain(self) -> None:
        """Wait for the exchange in the background, if there is one, and report its result."""
        if (previous := await self._previous_result()) is not None:
            self._on_report(previous.report)
        await self._rounds.drain()

    def _start_in_background(self, start: Arrays, metrics: Mapping[str, float]) -> None:
        self._background = _Background(start, metrics)
        self._training = self._rounds.round + 1
        self._trained_from = None
        self._background.wait = self._start_task(partial(self._close, self._background))

    async def _close(self, background: _Background) -> None:
        with suppress(Exception):  # the user's next call tries again, and raises it
            await self._finish(background)

    async def _finish(self, background: _Background) -> None:
        background.result = await self._rounds.close(background.metrics)

    async def _previous_result(self) -> ExchangeResult | None:
        """Return the result of the previous round's exchange; None if there was none."""
        background = self._background
        if background is None or background.wait is None:
            return None
        await background.wait()
        if background.result is None:
            await self._finish(background)
        return background.result

    def _add_progress(self, previous: ExchangeResult | None, arrays: Arrays) -> dict[str, Array]:
        """Add this peer's training progress to the previous round's result, in new arrays."""
        if previous is None:
            return {name: np.array(array) for name, array in arrays.items()}
        assert self._background is not None
        assert previous.weights is not None  # a solo round never runs in the background
        return apply_delayed_average(self._model, previous.weights, self._background.start, arrays)


def choose_rounds(
    rounds: RoundRunner, start_task: StartTask, on_report: Callable[[RoundReport], object]
) -> RoundRunner | OverlappedRounds:
    """Return what the user's calls of ``exchange`` go to; the arguments are those of the class."""
    rounds.on_skip = on_report
    is_overlapped = rounds.context.plan.terms.overlap
    return OverlappedRounds(rounds, start_task, on_report) if is_overlapped else rounds
