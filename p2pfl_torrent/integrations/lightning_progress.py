"""Advances Lightning's counters and schedulers past skipped batches. It has no method for that."""

from __future__ import annotations

import math
import sys
from functools import partial
from typing import Any

from lightning.pytorch import Trainer
from lightning.pytorch.utilities.types import LRSchedulerConfig

from p2pfl_torrent.learning.lr_schedules import advance_scheduler


class LightningProgress:
    """Keeps a trainer's step and learning rate at those of a site that has skipped nothing.

    After a part of an epoch was skipped, the site's loader ends at other batches than the swarm's
    epochs do. From then on, this class steps the schedulers that go by epochs.

    Attributes:
        skipped: batches so far, with those from before a checkpoint.
    """

    def __init__(self, trainer: Trainer, skipped: int) -> None:
        self.skipped = skipped
        self._trainer = trainer
        self._taken_over: dict[int, int] = {}  # each scheduler's frequency, by its id
        self._open_epoch: dict[str, Any] | None = None  # the counters of epochs at a stop
        self._take_over_schedulers()

    def count_batch(self, done: int) -> None:
        """Count a batch that was trained after ``done`` others, skipped ones included."""
        for config in self._trainer.lr_scheduler_configs:
            if id(config.scheduler) in self._taken_over:
                self._advance(config, self._epochs(done), self._epochs(done + 1))

    def skip(self, done: int, batches: int) -> None:
        """Skip so many batches after ``done`` others."""
        trainer, before = self._trainer, self.skipped
        self.skipped += batches
        # From the totals, so that the remainders of several skips add up.
        steps = self._steps(self.skipped) - self._steps(before)
        epochs = self._epochs(self.skipped) - self._epochs(before)
        loop, optimizers = trainer.fit_loop.epoch_loop, len(trainer.optimizers)
        loop.automatic_optimization.optim_progress.optimizer.step.total.completed += steps
        loop.manual_optimization.optim_step_progress.total.completed += steps * optimizers
        loop._batches_that_stepped += steps  # the step in logs
        progress, total = trainer.fit_loop.epoch_progress.current, loop.batch_progress.total
        for counter in ("ready", "started", "processed", "completed"):
            setattr(progress, counter, getattr(progress, counter) + epochs)
            setattr(total, counter, getattr(total, counter) + batches)
        self._take_over_schedulers()
        for config in trainer.lr_scheduler_configs:
            if config.interval == "step":
                self._advance(config, self._steps(before), self._steps(self.skipped))
            elif trainer.lightning_module.automatic_optimization:
                self._advance(config, self._epochs(done), self._epochs(done + batches))
            else:  # the module steps it at the end of the loader's epochs
                self._advance(config, 0, epochs)

    def record_stop(self) -> None:
        """Remember an epoch that a stop has cut short. Call this in ``on_train_epoch_end``."""
        loop = self._trainer.fit_loop
        batches = loop.epoch_loop.batch_progress
        if batches.current.ready < self._trainer.num_training_batches and not batches.is_last_batch:
            self._open_epoch = loop.epoch_progress.state_dict()
            for counters in self._open_epoch.values():
                counters["processed"] -= 1

    def keep_epoch_open(self, checkpoint: dict[str, Any]) -> None:
        """Make a checkpoint resume within that epoch.

        Lightning would begin the next one, and so run out of batches before the last round.
        """
        if self._open_epoch is not None and "loops" in checkpoint:
            checkpoint["loops"]["fit_loop"]["epoch_progress"] = self._open_epoch

    def _take_over_schedulers(self) -> None:
        trainer, epoch = self._trainer, self._trainer.num_training_batches
        is_shifted = 0 < epoch < math.inf and self.skipped % epoch
        if is_shifted and trainer.lightning_module.automatic_optimization:
            for config in trainer.lr_scheduler_configs:
                if config.interval == "epoch" and not config.reduce_on_plateau:
                    self._taken_over.setdefault(id(config.scheduler), config.frequency)
                    config.frequency = sys.maxsize  # so that Lightning never steps it

    def _advance(self, config: LRSchedulerConfig, start: int, end: int) -> None:
        frequency = self._taken_over.get(id(config.scheduler), config.frequency)
        if count := end // frequency - start // frequency:
            step = partial(self._trainer.lightning_module.lr_scheduler_step, config.scheduler, None)
            advance_scheduler(config.scheduler, count, step)

    def _epochs(self, batches: int) -> int:
        return int(batches // self._trainer.num_training_batches)

    def _steps(self, batches: int) -> int:
        epoch, parts = self._trainer.num_training_batches, self._trainer.accumulate_grad_batches
        epochs = self._epochs(batches)
        return int(batches % epoch) // parts + (epochs and epochs * math.ceil(epoch / parts))
