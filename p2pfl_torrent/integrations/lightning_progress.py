"""Advances Lightning's counters and schedulers past skipped batches. It has no method for that."""

import math
import sys
from collections.abc import Iterator
from contextlib import suppress
from functools import cache, partial
from typing import Any

from lightning.pytorch import Trainer
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.utilities.model_helpers import is_overridden
from lightning.pytorch.utilities.types import LRSchedulerConfig

from p2pfl_torrent.core.program.step_plan import StepPlan
from p2pfl_torrent.learning.lr_schedules import advance_scheduler, needs_argument
from p2pfl_torrent.peer.outputs.user_warnings import warn_user

RELOADED = (
    "The trainer reloads its loader, so short rounds use only its first batches. Shuffle the data, "
    "or remove federate.min_work."
)
OWN_SCHEDULE = (
    "The module steps its schedulers itself, so they may lag behind after short rounds. Step them "
    'in on_train_epoch_end, or after each batch with "interval": "step" in configure_optimizers. '
    "If step() takes a count, compute it from global_step or current_epoch."
)
FOLLOWS_METRIC = (
    "its scheduler follows a metric within rounds. Let Lightning step it only where a round ends"
)
UNKNOWN_EPOCHS = (
    "its scheduler goes by the epochs of a loader without a length. Set limit_train_batches to an "
    'epoch\'s batches, or use "interval": "step"'
)
SKIPPED_EPOCHS = (
    "A short round has skipped whole epochs, and their hooks. If your program acts in a certain "
    "epoch, as when it unfreezes layers, give each epoch a round or more."
)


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
        self._cut_at: int | None = None  # the global step at which the round was ended early
        self._warn_once = cache(warn_user)
        self._take_over_schedulers()

    def obstacle(self, plan: StepPlan) -> str:
        """Return ``Training.obstacle``: why short rounds would make a scheduler lag."""
        trainer = self._trainer
        if not trainer.lightning_module.automatic_optimization:
            return ""  # only the module knows when it steps them
        for config in trainer.lr_scheduler_configs:
            if config.interval == "epoch" and trainer.num_training_batches == math.inf:
                return UNKNOWN_EPOCHS
            if config.reduce_on_plateau and self._would_miss_steps(config, plan):
                return FOLLOWS_METRIC
        return ""

    def _would_miss_steps(self, config: LRSchedulerConfig, plan: StepPlan) -> bool:
        """Whether Lightning would step a scheduler less often in short rounds."""
        epoch = self._trainer.num_training_batches
        if config.interval == "epoch":  # a short round makes up for the end of one epoch
            return plan.repeats_within_round(config.frequency * epoch)
        due = (done + 1 for done in range(plan.total) if (done % epoch + 1) % config.frequency == 0)
        follows = not plan.steps_per_round and plan.can_follow(config.frequency)
        return not all(plan.ends_round(n) or (follows and self.plans_validation(n)) for n in due)

    def count_batch(self, done: int) -> None:
        """Count a batch that was trained after ``done`` others, skipped ones included."""
        self._advance_taken_over(done, done + 1)

    def _advance_taken_over(self, start: int, end: int) -> None:
        for config in self._trainer.lr_scheduler_configs:
            if id(config.scheduler) in self._taken_over:
                self._advance(config, self._epochs(start), self._epochs(end))

    def end_round_early(self, done: int, batches: int) -> None:
        """Skip the rest of a round after ``done`` batches. Call this in ``on_train_batch_end``.

        Unlike ``skip``, this moves the trainer on within its epoch, or to the epoch's end. So it
        validates, saves and calls its hooks after the round, as the other sites do.
        """
        trainer = self._trainer
        loop = trainer.fit_loop.epoch_loop
        self._cut_at = trainer.global_step
        start = loop.batch_progress.current.ready
        end = int(min(start + batches, trainer.num_training_batches))
        within = end - start
        _add(loop.batch_progress.current, within)
        _add(loop.batch_progress.total, within)
        self._skip_steps(start, end)
        self._advance_taken_over(done, done + within)
        if within and end == trainer.num_training_batches:
            loop.batch_progress.is_last_batch = True
            loop.update_lr_schedulers("epoch", update_plateau_schedulers=False)
        if trainer.num_training_batches < math.inf:
            _continue_loader(trainer.fit_loop._data_fetcher, within)
        epoch = trainer.current_epoch
        self.skip(done + within, batches - within)
        if any(map(self.plans_validation, range(done, done + batches + 1))):
            _validate_after_batch(loop)
        is_manual = not trainer.lightning_module.automatic_optimization
        configs = trainer.lr_scheduler_configs
        if is_manual and any(
            each.interval == "epoch" or not self._can_step(each) for each in configs
        ):
            self._warn_once(OWN_SCHEDULE)
        if getattr(trainer, "reload_dataloaders_every_n_epochs", 0):
            self._warn_once(RELOADED)
        if trainer.current_epoch > epoch:
            self._warn_once(SKIPPED_EPOCHS)

    def plans_validation(self, done: int) -> bool:
        """Whether a trainer that skips nothing validates after so many batches."""
        trainer = self._trainer
        interval = getattr(trainer, "val_check_batch", None)  # no number if it validates by time
        if not trainer.enable_validation or not isinstance(interval, int):
            return False
        if trainer.check_val_every_n_epoch is None:
            return done % interval == 0
        epoch, batch = divmod(done - 1, trainer.num_training_batches)
        return (epoch + 1) % trainer.check_val_every_n_epoch == 0 and (batch + 1) % interval == 0

    def step_after(self, batches: int) -> int:
        """Return the global step that the trainer gets by skipping so many batches."""
        trainer = self._trainer
        start = trainer.fit_loop.epoch_loop.batch_progress.current.ready
        steps = self._steps(start + batches) - self._steps(start)
        return trainer.global_step + steps * len(trainer.optimizers)

    def save_skipped_checkpoints(self) -> None:
        """Save the checkpoints by steps that a short round has skipped, after its exchange."""
        if self._cut_at is None:
            return
        trainer = self._trainer
        skipped = trainer.global_step - self._cut_at
        self._cut_at = None
        for saver in trainer.checkpoint_callbacks:
            if not isinstance(saver, ModelCheckpoint) or not saver._every_n_train_steps:
                continue
            if 0 < trainer.global_step % saver._every_n_train_steps <= skipped:
                metrics = saver._monitor_candidates(trainer)
                if saver.monitor is None or saver.monitor in metrics:
                    saver._save_topk_checkpoint(trainer, metrics)
                saver._save_last_checkpoint(trainer, metrics)

    def skip(self, done: int, batches: int) -> None:
        """Skip so many batches after ``done`` others."""
        trainer = self._trainer
        before = self.skipped
        self.skipped += batches
        # From the totals, so that the remainders of several skips add up.
        self._skip_steps(before, self.skipped)
        epochs = self._epochs(self.skipped) - self._epochs(before)
        _add(trainer.fit_loop.epoch_progress.current, epochs)
        _add(trainer.fit_loop.epoch_loop.batch_progress.total, batches)
        self._take_over_schedulers()
        for config in trainer.lr_scheduler_configs:
            if config.interval == "step":
                continue
            if trainer.lightning_module.automatic_optimization:
                self._advance(config, self._epochs(done), self._epochs(done + batches))
            else:  # the module steps it at the end of the loader's epochs
                self._advance(config, 0, epochs)

    def _skip_steps(self, start: int, end: int) -> None:
        """Count the optimizer steps between two numbers of batches, also in their schedulers."""
        trainer = self._trainer
        loop = trainer.fit_loop.epoch_loop
        steps = self._steps(end) - self._steps(start)
        optimizers = len(trainer.optimizers)
        loop.automatic_optimization.optim_progress.optimizer.step.total.completed += steps
        loop.manual_optimization.optim_step_progress.total.completed += steps * optimizers
        loop._batches_that_stepped += steps  # the step in logs
        for config in trainer.lr_scheduler_configs:
            if config.interval == "step":
                due = self._steps(end, config.frequency) - self._steps(start, config.frequency)
                self._step_scheduler(config, due)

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
        """Advance a scheduler that goes by epochs, from one number of epochs to another."""
        frequency = self._taken_over.get(id(config.scheduler), config.frequency)
        self._step_scheduler(config, end // frequency - start // frequency)

    def _step_scheduler(self, config: LRSchedulerConfig, count: int) -> None:
        if count and self._can_step(config):
            step = partial(self._trainer.lightning_module.lr_scheduler_step, config.scheduler, None)
            advance_scheduler(config.scheduler, count, step)

    def _can_step(self, config: LRSchedulerConfig) -> bool:
        has_hook = is_overridden("lr_scheduler_step", self._trainer.lightning_module)
        return has_hook or not needs_argument(config.scheduler)

    def _epochs(self, batches: int) -> int:
        return int(batches // self._trainer.num_training_batches)

    def _steps(self, batches: int, frequency: int = 1) -> int:
        """Return the optimizer steps in so many batches at which a scheduler is due.

        Lightning compares its frequency with a batch's number in the epoch, not with the steps.
        """
        epoch = self._trainer.num_training_batches
        period = math.lcm(self._trainer.accumulate_grad_batches, frequency)
        steps = int(batches % epoch) // period
        if epochs := self._epochs(batches):
            # An epoch's last batch always ends a step.
            has_extra_step = epoch % frequency == 0 and epoch % period != 0
            steps += epochs * (int(epoch) // period + has_extra_step)
        return steps


def _add(tracker: object, count: int) -> None:
    for counter in ("ready", "started", "processed", "completed"):
        setattr(tracker, counter, getattr(tracker, counter) + count)


def _validate_after_batch(loop: Any) -> None:
    def answer_once(*arguments: object) -> bool:
        del loop._should_check_val_fx
        return True

    loop._should_check_val_fx = answer_once


def _continue_loader(fetcher: Any, skipped: int) -> None:
    """Count batches as fetched, but keep them for later."""
    if not isinstance(fetcher.iterator, _EndlessLoader):
        fetcher.iterator = _EndlessLoader(fetcher.combined_loader, fetcher.fetched)
        fetcher.setup(fetcher.iterator)
    fetcher.fetched += skipped


class _EndlessLoader:
    """Wraps a ``CombinedLoader`` that is being read, so that an epoch begins with its next batch.

    A slow site that began each epoch anew would never see the last rows of an unshuffled loader.
    """

    def __init__(self, loader: Any, fetched: int) -> None:
        self._loader = loader
        self._fetched = fetched  # in the loader's current pass
        self._length = len(loader)
        self.reset = loader.reset

    def __len__(self) -> int:
        return self._length

    def __iter__(self) -> Iterator[Any]:
        return self

    def __next__(self) -> Any:
        self._fetched += 1
        if self._fetched <= self._length:  # the loader itself ignores limit_train_batches
            with suppress(StopIteration):
                return next(self._loader)
        self._fetched = 1
        return next(iter(self._loader))
