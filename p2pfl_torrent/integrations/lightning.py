"""A callback for Lightning's ``Trainer``."""

import math
import os
from functools import partial
from typing import Any

from lightning.pytorch import Callback, LightningModule, Trainer
from lightning.pytorch.callbacks import BaseFinetuning, Timer
from lightning.pytorch.strategies import DeepSpeedStrategy

from p2pfl_torrent.config import ConfigSources
from p2pfl_torrent.core.errors import ConfigError
from p2pfl_torrent.core.lifecycle.ending import Ending
from p2pfl_torrent.core.round_report import RoundReport
from p2pfl_torrent.integrations.callback_arguments import PeerSource
from p2pfl_torrent.integrations.forked_reports import ForkedReports
from p2pfl_torrent.integrations.lightning_flow import LightningFlow, batches_in
from p2pfl_torrent.integrations.lightning_progress import LightningProgress
from p2pfl_torrent.integrations.sample_counts import SampleCount, count_samples
from p2pfl_torrent.integrations.trainer_schedule import RESUME, TrainerSchedule
from p2pfl_torrent.integrations.training import Training
from p2pfl_torrent.learning.class_labels import classes_of_data
from p2pfl_torrent.learning.running_loss import RunningLoss
from p2pfl_torrent.peer import DistributedPeer, Peer
from p2pfl_torrent.peer.entry_point import Addresses, Deadline, given_arguments
from p2pfl_torrent.peer.model.local_model import Evaluate
from p2pfl_torrent.peer.outputs.user_warnings import warn_user

RAISE_MAX_TIME = (
    "Lightning's max_time is used up, and its checkpoints count the time of all starts together. "
    "Raise max_time (or the Timer's duration), and resume from the last checkpoint."
)
HOW_TO_SHARE = "Log it in validation_step, and let val_check_interval end with a round"


class LightningCallback(Callback):
    """Exchanges the model after each round, and stops the training after the swarm's last one::

        Trainer(max_epochs=20, callbacks=[LightningCallback(config=files)]).fit(module, loader)

    Args: as ``HuggingFaceCallback``, but ``steps_per_round`` counts batches. If it gets a peer
        that has only a part of the module, only that part is exchanged.

    Attributes:
        reports: the reports of all rounds so far.

    Raises:
        ConfigError: when the training begins, if the trainer's settings do not fit the swarm's.
    """

    def __init__(
        self,
        peer: PeerSource = None,
        *,
        steps_per_round: int | None = None,
        num_samples: int | None = None,
        address: Addresses | None = None,
        peers: int | None = None,
        rounds: int | None = None,
        topology: str | None = None,
        importance: str | None = None,
        deadline: Deadline = ...,
        state_dir: str | os.PathLike[str] | None = None,
        site: str | None = None,
        listen: Addresses | None = None,
        config: ConfigSources | None = None,
        evaluate: Evaluate | None = None,
        **options: Any,
    ) -> None:
        options |= given_arguments(
            address=address, peers=peers, rounds=rounds, topology=topology, importance=importance,
            deadline=deadline, state_dir=state_dir, listen=listen, config=config, evaluate=evaluate,
            site=site,
        )  # fmt: skip
        self._schedule = TrainerSchedule(
            peer, steps_per_round, num_samples, options, LightningCallback
        )
        self._forked = ForkedReports()
        self._loss = RunningLoss()
        self._loaded_batches: int | None = None
        self._loaded_skips = 0
        self._epoch = 0  # its batches, if the rounds follow the epochs; also from a checkpoint
        self._has_fixed_rounds = steps_per_round is not None
        self._metrics_before: dict[str, Any] = {}  # the trainer's, when a validation began
        self._progress: LightningProgress | None = None
        self._flow: LightningFlow  # while the trainer trains
        self._is_training = False

    @property
    def reports(self) -> list[RoundReport]:
        """The reports of all rounds so far, also if the strategy has trained in other processes."""
        self._forked.take(self._schedule.reports)
        return self._schedule.reports

    @property
    def peer(self) -> Peer | DistributedPeer:
        """The peer while the trainer runs, with which other hooks can call ``sum``."""
        return self._schedule.peer

    def close(self) -> None:
        """Call this before you tune the final model, or the program's last line warns of that."""
        self._schedule.close()
        self._schedule.allow_tuning()

    def __getstate__(self) -> dict[str, Any]:
        """Leave out the trainer, and the module's methods that Lightning has added."""
        self._forked.take(self._schedule.reports)
        state = {name: each for name, each in vars(self).items() if name not in ("log", "log_dict")}
        return state | {"_progress": None, "_flow": None, "_is_training": False}

    def state_dict(self) -> dict[str, Any]:
        """Return the number of batches so far, for the trainer's checkpoints."""
        skipped = 0 if self._progress is None else self._progress.skipped
        return {"batches": self._schedule.step_count, "skipped": skipped, "epoch": self._epoch}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Take the number of batches from a checkpoint."""
        self._loaded_batches = state_dict["batches"]
        self._loaded_skips = state_dict.get("skipped", 0)
        self._epoch = state_dict.get("epoch", 0)

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Check the trainer's settings, and bring it to the swarm's current round."""
        epoch = trainer.num_training_batches
        epochs = math.inf if trainer.max_epochs in (None, -1) else trainer.max_epochs
        steps = math.inf if trainer.max_steps == -1 else trainer.max_steps
        total = min(epochs * epoch, batches_in(trainer, steps))
        is_by_epochs = 0 < epoch < math.inf and total == epochs * epoch
        done = self._batches_done(trainer, is_by_epochs=is_by_epochs)
        if trainer.ckpt_path and trainer.should_stop and done < total and _is_out_of_time(trainer):
            raise ConfigError(f"This trainer can take no step. {RAISE_MAX_TIME}")
        skipped = self._loaded_skips if trainer.ckpt_path else 0
        progress = self._progress = LightningProgress(trainer, skipped)
        self._flow = LightningFlow(trainer, progress, self._schedule)
        training = Training(
            pl_module,
            partial(_count_samples, trainer),
            epoch=epoch,
            total=total,
            processes=trainer.world_size,
            step=done,
            skip=partial(self._skip, progress),
            optimizer=list(trainer.optimizers) or None,
            uses_deepspeed=isinstance(trainer.strategy, DeepSpeedStrategy),
            counts_epochs=is_by_epochs,
            converts_steps=True,
            validates=trainer.enable_validation,
            validation_steps=_validation_steps(trainer),
            interval_at=self._flow.interval_at,
            accumulation=trainer.accumulate_grad_batches,
            how_to_share=HOW_TO_SHARE,
            is_stopping=partial(self._is_stopping, trainer),
            classes=classes_of_data(trainer.train_dataloader),
            obstacle=progress.obstacle,
            unfreezes=any(isinstance(each, BaseFinetuning) for each in _callbacks(trainer)),
        )
        self._loss = RunningLoss()
        self._schedule.begin(training)
        needed = self._schedule.planned_steps
        if (count := len(trainer.optimizers)) > 1 and needed <= steps < count * needed:
            warn_user(
                f"max_steps counts the steps of all {count} optimizers, so the trainer may stop "
                f"before the {needed} batches of the swarm's rounds: set max_steps=-1."
            )
        self._is_training = True
        if self._schedule.is_over:
            _stop(trainer)

    def _batches_done(self, trainer: Trainer, *, is_by_epochs: bool) -> int:
        """Return the batches so far, as if all earlier epochs had had today's length."""
        batches = self._loaded_batches
        saved_epoch = self._epoch
        self._loaded_batches = None
        follows_epochs = is_by_epochs and not self._has_fixed_rounds
        self._epoch = int(trainer.num_training_batches) if follows_epochs else 0
        if not (trainer.ckpt_path and batches):
            return trainer.fit_loop.epoch_loop.batch_progress.total.ready
        if not (saved_epoch and self._epoch):
            return batches
        epochs, rest = divmod(batches, saved_epoch)
        return epochs * self._epoch + min(rest, self._epoch)

    def _is_stopping(self, trainer: Trainer) -> bool:
        has_rounds_left = self._is_training and not self._schedule.is_over
        return trainer.received_sigterm or (has_rounds_left and _is_out_of_time(trainer))

    def on_train_batch_start(
        self, trainer: Trainer, pl_module: LightningModule, batch: Any, batch_idx: int
    ) -> None:
        """Report the last round, now that its validation is over."""
        self._schedule.release_report()
        self._flow.begin_batch()

    def _skip(self, progress: LightningProgress, batches: int) -> None:
        progress.skip(self._schedule.step_count, batches)

    def on_train_batch_end(
        self,
        trainer: Trainer,
        pl_module: LightningModule,
        outputs: Any,
        batch: Any,
        batch_idx: int,
    ) -> None:
        """Exchange the model at the end of a round."""
        loss = outputs.get("loss") if isinstance(outputs, dict) else outputs
        if loss is not None:
            loss = trainer.accumulate_grad_batches * loss  # Lightning has divided it
            self._loss.add(loss)
        if self._progress is not None:
            done = self._schedule.step_count
            self._progress.count_batch(done)
            if skipped := self._flow.end_batch():
                self._progress.end_round_early(done + 1, skipped)
        sum_ranks = partial(trainer.strategy.reduce, reduce_op="sum")
        if self._schedule.step(
            partial(self._loss.take_mean, trainer.strategy.root_device, sum_ranks)
        ):
            _stop(trainer)
        if self._progress is not None:
            self._progress.save_skipped_checkpoints()

    def on_train_epoch_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Note where the trainer stops, if rounds are left."""
        is_early = trainer.should_stop and self._schedule.ending is not Ending.FINISHED
        if is_early and self._progress is not None:
            self._progress.record_stop()

    def on_save_checkpoint(
        self, trainer: Trainer, pl_module: LightningModule, checkpoint: dict[str, Any]
    ) -> None:
        """Let a trainer that has stopped within an epoch resume with the rest of it."""
        if self._progress is not None:
            self._progress.keep_epoch_open(checkpoint)
        if self._is_training and self._flow.is_trained:
            self._schedule.check_checkpoint()

    def on_validation_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Note the metrics so far, to tell those of the validation from them."""
        self._metrics_before = dict(trainer.callback_metrics) if self._is_training else {}
        self.on_test_start(trainer, pl_module)

    def on_validation_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Keep the results as the last round's scores, and as metrics to share in this round."""
        if self._is_training and not trainer.sanity_checking:
            metrics = trainer.callback_metrics
            new = [name for name in metrics if metrics[name] is not self._metrics_before.get(name)]
            self._schedule.add_scores({name: metrics[name] for name in new})
            self._schedule.evaluated(metrics)
            if any(getattr(each, "monitor", None) for each in trainer.checkpoint_callbacks):
                self._schedule.check_best_checkpoint()

    def on_fit_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Make sure that the model is the swarm's, and leave if this callback has joined.

        Callbacks that average weights have written the model by now.
        """
        if not self._is_training:  # the checkpoint had no step left to train
            self.on_train_start(trainer, pl_module)
        self._is_training = False
        is_out_of_time = _is_out_of_time(trainer)
        self._schedule.end(
            is_stopped=trainer.received_sigterm or is_out_of_time,
            how_to_resume=RAISE_MAX_TIME if is_out_of_time else RESUME,
        )

    def on_train_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Leave the reports for the program, if the strategy has forked or spawned this process."""
        if trainer.is_global_zero:
            self._forked.give(self._schedule.reports)

    def on_exception(
        self, trainer: Trainer, pl_module: LightningModule, exception: BaseException
    ) -> None:
        """Leave the swarm at once, if this callback has joined it."""
        self._is_training = False
        self._schedule.close(exception)

    def on_test_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Warn if the trainer has loaded a checkpoint, such as its best, over the final model."""
        if trainer.ckpt_path and self._schedule.is_over and not self._is_training:
            warn_user(
                f"The trainer has loaded {trainer.ckpt_path}, so the model may no longer be the "
                "swarm's final one. To keep that, pass the model to the trainer, and no ckpt_path."
            )

    on_predict_start = on_test_start


def _count_samples(trainer: Trainer) -> SampleCount | None:
    loader, batches = trainer.train_dataloader, trainer.num_training_batches
    copies = getattr(trainer, "distributed_sampler_kwargs", None) or {}
    return count_samples(loader, ranks=copies.get("num_replicas", 1), batches=batches)


def _validation_steps(trainer: Trainer) -> float:
    """Return ``Training.validation_steps``."""
    batches = getattr(trainer, "val_check_batch", None)  # no number if it validates by time
    if not trainer.enable_validation or not isinstance(batches, int):
        return math.inf
    epochs = trainer.check_val_every_n_epoch
    if epochs is None or (epochs == 1 and trainer.num_training_batches % batches == 0):
        return batches
    return epochs * batches if batches == trainer.num_training_batches else math.inf


def _callbacks(trainer: Trainer) -> list[Callback]:
    return list(getattr(trainer, "callbacks", ()))


def _is_out_of_time(trainer: Trainer) -> bool:
    """Whether ``max_time`` is over, and no minimum keeps the trainer going."""
    timers = [each for each in _callbacks(trainer) if isinstance(each, Timer)]
    has_epochs = trainer.current_epoch >= (trainer.min_epochs or 0)
    has_steps = trainer.global_step >= (trainer.min_steps or 0)
    seconds = (timer.time_remaining() for timer in timers)
    return has_epochs and has_steps and any(left is not None and left <= 0 for left in seconds)


def _stop(trainer: Trainer) -> None:
    trainer.should_stop = True
    trainer.fit_loop.min_epochs = trainer.fit_loop.epoch_loop.min_steps = 0  # or it trains on
