"""Asks Lightning's trainer whether it is about to validate or save."""

import math
from typing import Any

from lightning.pytorch import Trainer
from lightning.pytorch.callbacks import ModelCheckpoint

from p2pfl_torrent.integrations.lightning_progress import LightningProgress
from p2pfl_torrent.integrations.trainer_schedule import TrainerSchedule


class LightningFlow:
    """Ends a round before each validation and checkpoint that goes by steps or epochs."""

    def __init__(
        self, trainer: Trainer, progress: LightningProgress, schedule: TrainerSchedule
    ) -> None:
        self._trainer = trainer
        self._progress = progress
        self._schedule = schedule
        self._savers = [
            each for each in trainer.checkpoint_callbacks if isinstance(each, ModelCheckpoint)
        ]
        self._batch_start = self._round_start = trainer.global_step  # their global steps
        self._skips_optimizer = False  # whether the module itself has left out a batch's step

    @property
    def is_trained(self) -> bool:
        """Whether an optimizer has taken a step in this round."""
        return self._trainer.global_step > self._round_start

    def begin_batch(self) -> None:
        """Note the global step, which may rise in this batch by any number."""
        self._batch_start = self._trainer.global_step
        if self._schedule.is_between_rounds:
            self._round_start = self._batch_start

    def end_batch(self) -> int:
        """As ``TrainerSchedule.end_round_if_due``."""
        trainer = self._trainer
        is_accumulating = trainer.fit_loop.epoch_loop._should_accumulate()
        self._skips_optimizer |= trainer.global_step == self._batch_start and not is_accumulating
        return self._schedule.end_round_if_due(may_skip=not is_accumulating)

    def interval_at(self, done: int, ahead: int) -> float:
        """Implement ``Training.interval_at``."""
        if self._schedule.hides_updates and (self._skips_optimizer or not self.is_trained):
            return 0  # this round, or a short one after it, could be without training
        trainer = self._trainer
        loop = trainer.fit_loop.epoch_loop
        epoch: float = loop.batch_progress.current.ready  # its batches, if it ends now
        if ahead:
            done += ahead
            validates = self._progress.plans_validation(done)
            before = self._progress.step_after(ahead - 1)
            step = self._progress.step_after(ahead)
            epoch = trainer.num_training_batches
            ended_epoch = 0 if done % epoch else int(done // epoch)
        else:
            validates = self._validates()
            before = self._batch_start
            step = trainer.global_step
            ended_epoch = trainer.current_epoch + 1 if loop._num_ready_batches_reached() else 0
        intervals = [self._validation_interval(epoch) if validates else 0]
        for saver in self._savers:
            steps = saver._every_n_train_steps
            if steps and step > before and step % steps == 0:
                intervals.append(done * steps / step)
            epochs = saver._every_n_epochs
            if epochs and ended_epoch and ended_epoch % epochs == 0:
                if validates or saver._should_save_on_train_epoch_end(trainer):
                    intervals.append(epochs * epoch)
        return max(intervals)

    def _validates(self) -> bool:
        """Whether a validation follows this batch, other than by time or because of a stop."""
        trainer: Any = self._trainer
        if trainer._val_check_time_interval is not None:
            return False
        loop = trainer.fit_loop
        should_stop = trainer.should_stop
        trainer.should_stop = False
        validates: bool = loop.epoch_loop._should_check_val_fx(loop._data_fetcher)
        trainer.should_stop = should_stop
        return validates

    def _validation_interval(self, epoch: float) -> float:
        """Return roughly the batches between two validations, if an epoch has so many."""
        trainer = self._trainer
        batches = getattr(trainer, "val_check_batch", None)  # no number if it validates by time
        if not trainer.enable_validation or not batches:
            return math.inf
        if batches == trainer.num_training_batches:
            return epoch * (trainer.check_val_every_n_epoch or 1)
        return float(batches)


def batches_in(trainer: Trainer, steps: float) -> float:
    """Return the batches of so many optimizer steps. An epoch's last step may have fewer."""
    epoch = trainer.num_training_batches
    parts = trainer.accumulate_grad_batches
    if math.inf in (epoch, steps) or not epoch:
        return steps * parts
    epochs, rest = divmod(steps, math.ceil(epoch / parts))
    return epochs * epoch + rest * parts
