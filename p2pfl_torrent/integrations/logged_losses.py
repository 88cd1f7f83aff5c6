"""Reads the losses that Hugging Face's trainer logs, and keeps skipped steps out of them."""

from typing import Any


class LoggedLosses:
    """The mean loss of a round's steps, from the means that the trainer logs.

    The trainer divides its losses by how far ``global_step`` has advanced, skipped steps included.
    Its loggers run before this library's callback, so its own counters are corrected.

    Args:
        state: the ``TrainerState`` of the trainer.
        trainer: None if it is not known.
    """

    def __init__(self, state: Any, trainer: Any = None) -> None:
        counters = ("_globalstep_last_logged", "_total_loss_scalar")
        self._trainer: Any = trainer if all(hasattr(trainer, name) for name in counters) else None
        self._logged_at = state.global_step
        self._unlogged = self._round_steps = self._all_steps = self._skipped = 0
        self._round_sum = self._all_sum = self._padding = 0.0

    def count_step(self) -> None:
        """Count a step that was trained."""
        self._unlogged += 1

    def skip(self, steps: int) -> None:
        """Count steps that were skipped."""
        if self._trainer is not None:
            self._trainer._globalstep_last_logged += steps
            self._logged_at += steps
            self._skipped += steps
            self._pad_total()

    def add(self, mean: float, step: int) -> None:
        """Add the mean that the trainer has logged at a step."""
        total = mean * (step - self._logged_at)
        self._round_sum += total
        self._all_sum += total
        self._round_steps += self._unlogged
        self._all_steps += self._unlogged
        self._logged_at = step
        self._unlogged = 0
        self._pad_total()

    def take_mean(self) -> float | None:
        """Return the mean since the last call; None if nothing was logged."""
        mean = self._round_sum / self._round_steps if self._round_steps else None
        self._round_sum, self._round_steps = 0.0, 0
        return mean

    def _pad_total(self) -> None:
        """Let each skipped step count with the mean loss, so that ``train_loss`` is that mean."""
        if self._skipped and self._all_steps:
            padding = self._skipped * self._all_sum / self._all_steps
            self._trainer._total_loss_scalar += padding - self._padding
            self._padding = padding
