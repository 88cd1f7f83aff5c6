"""A callback for the ``Trainer`` of Hugging Face's transformers."""

import math
import os
from functools import partial
from typing import Any

from transformers import TrainerCallback, TrainerControl, TrainerState, TrainingArguments

from p2pfl_torrent.config import ConfigSources
from p2pfl_torrent.core.errors import ConfigError
from p2pfl_torrent.core.lifecycle.ending import Ending
from p2pfl_torrent.core.program.step_plan import StepPlan
from p2pfl_torrent.integrations.callback_arguments import PeerSource
from p2pfl_torrent.integrations.huggingface_flow import PlannedFlow
from p2pfl_torrent.integrations.logged_losses import LoggedLosses
from p2pfl_torrent.integrations.reference_models import (
    calling_trainer,
    is_reference_current,
    uses_reference,
)
from p2pfl_torrent.integrations.sample_counts import count_samples
from p2pfl_torrent.integrations.sigterm_watch import SigtermWatch
from p2pfl_torrent.integrations.trainer_schedule import TrainerSchedule
from p2pfl_torrent.integrations.training import Training
from p2pfl_torrent.learning.class_labels import classes_of_data
from p2pfl_torrent.learning.lr_schedules import advance_scheduler, follows_metric
from p2pfl_torrent.learning.state import Module
from p2pfl_torrent.peer import DistributedPeer, Peer
from p2pfl_torrent.peer.entry_point import Addresses, Deadline, given_arguments
from p2pfl_torrent.peer.model.local_model import Evaluate
from p2pfl_torrent.peer.outputs.user_warnings import warn_user

_TIMINGS = ("_runtime", "_per_second", "_preparation_time", "_compilation_time")
HOW_TO_SHARE = "Give the trainer an eval_strategy, and name a result of it, such as eval_loss"
FOLLOWS_METRIC = "its scheduler follows a metric within rounds. Validate at most once in a round"

STALE_REFERENCE = (
    "The run began with other weights than this program has loaded, but the trainer's reference "
    "model still has the program's. So it would compare the model with the wrong one. Let every "
    "site load the run's start weights before it creates the trainer: the first site's pretrained "
    "model, or the previous run's result, which `p2pfl-torrent export` writes."
)


class HuggingFaceCallback(TrainerCallback):
    """Exchanges the model after each round, and stops the training after the swarm's last one::

        trainer.add_callback(HuggingFaceCallback(config=["swarm.yaml", "site-north.yaml"]))
        trainer.train()

    Unlike `attach`, it gets the model, the optimizer and the steps from the trainer. It joins
    when the training begins, and leaves when it ends. All ranks are one peer, and frozen parameters
    are not exchanged. A site that has missed rounds skips to the current step and learning rate.

    Args:
        peer: another peer's address, a configuration, a list of files, or a peer that has joined.
        steps_per_round: optimizer steps per round. By default, the sites agree on the number of
            rounds as with `attach`, and rounds end where the trainer validates or saves.
        num_samples: the update's weight in the average; None for the size of the training set.
        address, peers, rounds, topology, importance, deadline, state_dir, listen: as `join`.
        config, evaluate, options: as `join`.

    Attributes:
        reports: the reports of all rounds so far.

    Raises:
        ConfigError: when the training begins, if the trainer's settings do not fit the swarm's.
    """

    _is_stepping = False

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
            peer, steps_per_round, num_samples, options, HuggingFaceCallback
        )
        self.reports = self._schedule.reports
        self._losses = LoggedLosses(TrainerState())
        self._awaits_loss = False  # whether a round's last step is done, and not counted yet
        self._flow = PlannedFlow(math.inf)
        self._sigterm = SigtermWatch()
        self._is_training = False

    def __getstate__(self) -> dict[str, Any]:
        """Leave out the trainer, and the reports, which name the members."""
        return vars(self) | {
            "reports": [],
            "_losses": LoggedLosses(TrainerState()),
            "_sigterm": SigtermWatch(),
            "_is_training": False,
        }

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state)
        self.reports = self._schedule.reports

    @property
    def peer(self) -> Peer | DistributedPeer:
        """The peer while the trainer runs, with which other hooks can call ``sum``."""
        return self._schedule.peer

    def close(self) -> None:
        """Leave the swarm after ``train`` has raised an error.

        Otherwise the peer leaves when another callback joins in this thread, or the program ends.
        Also call this before you tune the final model, or the program's last line warns of that.
        """
        self._sigterm.close()
        self._schedule.close()
        self._schedule.allow_tuning()

    def on_train_begin(
        self,
        args: TrainingArguments,
        state: TrainerState,
        control: TrainerControl,
        **kwargs: Any,
    ) -> None:
        """Check the trainer's settings, and bring it to the swarm's current round."""
        if args.load_best_model_at_end:
            raise ConfigError(
                "load_best_model_at_end would replace the swarm's model with one of this peer's "
                "checkpoints: set it to False. federate.best_metric keeps the swarm's best model."
            )
        loader = kwargs["train_dataloader"]
        try:
            epoch: float = math.ceil(len(loader) / args.gradient_accumulation_steps)
        except TypeError:  # a stream
            epoch = math.inf
        self._losses = LoggedLosses(state, calling_trainer())
        self._awaits_loss = False
        self._flow = PlannedFlow(epoch)
        self._sigterm.start()
        validation_steps, _ = self._flow.intervals(args, state)
        training = Training(
            kwargs["model"],
            partial(count_samples, loader),
            epoch=epoch,
            total=state.max_steps,
            processes=args.world_size,
            step=state.global_step,
            skip=partial(_skip, state, kwargs["lr_scheduler"], self._losses),
            optimizer=kwargs["optimizer"],
            uses_deepspeed=bool(args.deepspeed or getattr(args, "deepspeed_plugin", None)),
            counts_epochs=args.max_steps <= 0,
            validates=args.eval_strategy != "no",
            validation_steps=validation_steps,
            interval_at=partial(self._flow.interval_at, args, state),
            adds_validations=_shares_validations(self._schedule),
            how_to_share=HOW_TO_SHARE,
            is_stopping=partial(self._is_stopping, args),
            classes=classes_of_data(loader),
            obstacle=partial(_obstacle, follows_metric(kwargs["lr_scheduler"]), validation_steps),
        )
        self._schedule.begin(training)
        self._is_training = True
        control.should_training_stop |= self._schedule.is_over
        if not training.step and not self._schedule.is_over:  # a checkpoint has later weights
            self._check_reference(training.model)

    def _check_reference(self, model: Module) -> None:
        """Refuse a reference model that is a copy from before joining changed the model."""
        trainer = calling_trainer()
        is_changed = uses_reference(trainer) and self.peer.schedule_link.has_other_start()
        if not is_changed or is_reference_current(trainer, model):
            return
        if (
            self._schedule.step_count
        ):  # the model has later weights, so the comparison shows nothing
            warn_user(STALE_REFERENCE)
            return
        error = ConfigError(STALE_REFERENCE)
        self._schedule.close(error)  # the trainer reports no errors to its callbacks
        self._sigterm.close()
        raise error

    def _is_stopping(self, args: TrainingArguments) -> bool:
        """Whether SIGTERM will end the trainer. A handler of the program's own may let it go on."""
        return getattr(args, "enable_jit_checkpoint", False) and self._sigterm.poll()

    def on_step_end(
        self,
        args: TrainingArguments,
        state: TrainerState,
        control: TrainerControl,
        **kwargs: Any,
    ) -> None:
        """Count a step. A round's last one counts when the trainer has logged its loss."""
        self._losses.count_step()
        if skipped := self._schedule.end_round_if_due():
            _skip(state, kwargs["lr_scheduler"], self._losses, skipped)
        self._flow.count_step(args, state, control, skipped)
        if self._schedule.is_last_step:
            self._awaits_loss = control.should_log = True
        else:
            self._step(args, state, control)

    def _end_round(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl
    ) -> None:
        if self._awaits_loss:
            self._awaits_loss = False
            self._step(args, state, control)

    def _step(self, args: TrainingArguments, state: TrainerState, control: TrainerControl) -> None:
        """Exchange the model at the end of a round, and validate the result if that is shared."""
        schedule = self._schedule
        should_evaluate = control.should_evaluate
        self._is_stepping = True
        try:
            is_over = schedule.step(self._losses.take_mean)
        finally:
            self._is_stepping = False
        control.should_evaluate = should_evaluate  # the trainer's evaluate() clears it
        if is_over:
            control.should_training_stop = True
            if args.eval_strategy != "epoch":  # which validates after any stop
                control.should_evaluate |= schedule.needs_final_scores
            if schedule.is_interrupted:  # the job has seconds left to save the round's training
                control.should_evaluate = False
                control.should_save = True
            elif schedule.ending is Ending.STRANDED and args.save_strategy == "steps":
                control.should_save = True  # an older checkpoint would have an older optimizer
        elif (
            schedule.is_between_rounds and control.should_training_stop and self._is_stopping(args)
        ):
            # The trainer has saved before this step. If it skipped the step when it resumes, its
            # epochs and validations would no longer end with the rounds.
            control.should_save = True
        elif schedule.shares_validation and args.eval_strategy != "no":
            is_scheduled = self._flow.scheduled(args, state).should_evaluate
            control.should_evaluate |= _shares_validations(schedule) and not is_scheduled

    def on_epoch_end(
        self,
        args: TrainingArguments,
        state: TrainerState,
        control: TrainerControl,
        **kwargs: Any,
    ) -> None:
        """Neither validate nor save at the loader's end, if short rounds have shifted it."""
        self._flow.end_pass(args, control)

    def on_evaluate(
        self,
        args: TrainingArguments,
        state: TrainerState,
        control: TrainerControl,
        metrics: dict[str, float] | None = None,
        **kwargs: Any,
    ) -> None:
        """Keep the results as the last round's scores, and as metrics to share in this round."""
        if self._is_stepping:  # the argument `evaluate` has called the trainer
            return
        metrics = metrics or {}
        names = [
            name for name in metrics if name.startswith("eval_") and not name.endswith(_TIMINGS)
        ]
        self._schedule.add_scores({name: metrics[name] for name in names})
        self._schedule.evaluated(metrics)
        if self._is_training and args.metric_for_best_model and args.save_strategy != "no":
            self._schedule.check_best_checkpoint()

    def on_save(
        self,
        args: TrainingArguments,
        state: TrainerState,
        control: TrainerControl,
        **kwargs: Any,
    ) -> None:
        """Tell the user once if a checkpoint has the site's own training."""
        if self._is_training:
            self._schedule.check_checkpoint()

    def on_log(
        self,
        args: TrainingArguments,
        state: TrainerState,
        control: TrainerControl,
        logs: dict[str, float] | None = None,
        **kwargs: Any,
    ) -> None:
        """Add the loss to that of the round, and end the round after its last step."""
        if logs and "loss" in logs:
            self._losses.add(float(logs["loss"]), state.global_step)
        self._end_round(args, state, control)

    def on_step_begin(
        self,
        args: TrainingArguments,
        state: TrainerState,
        control: TrainerControl,
        **kwargs: Any,
    ) -> None:
        """End the round if the trainer has not logged after its last step."""
        self._end_round(args, state, control)
        self._schedule.release_report()

    def on_train_end(
        self,
        args: TrainingArguments,
        state: TrainerState,
        control: TrainerControl,
        **kwargs: Any,
    ) -> None:
        """Make sure that the model is the swarm's, and leave if this callback has joined."""
        self._end_round(args, state, control)
        self._is_training = False
        try:
            self._schedule.end(is_stopped=self._sigterm.poll())
        finally:
            self._sigterm.close()


def _shares_validations(schedule: TrainerSchedule) -> bool:
    return any(name.startswith("eval_") for name in schedule.given_config.federate.shared_metrics)


def _obstacle(steps_by_metric: bool, validation_steps: float, plan: StepPlan) -> str:
    """Return ``Training.obstacle``. A short round makes up for only one validation."""
    is_frequent = validation_steps * plan.rounds < plan.total
    return FOLLOWS_METRIC if steps_by_metric and is_frequent else ""


def _skip(state: TrainerState, scheduler: Any, losses: LoggedLosses, steps: int) -> None:
    state.global_step += steps
    losses.skip(steps)
    advance_scheduler(scheduler, steps)
