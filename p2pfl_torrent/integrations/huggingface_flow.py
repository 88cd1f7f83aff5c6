"""Asks Hugging Face's trainer when it validates and saves, and keeps that after short rounds."""

import copy
import math

from transformers import DefaultFlowCallback, TrainerControl, TrainerState, TrainingArguments


class PlannedFlow:
    """Lets the trainer validate and save at the steps at which the other sites do.

    After a short round, the loader goes on with its next batch, so that the site sees all its rows.
    Its passes then no longer end with the planned epochs.

    Args:
        epoch: steps per epoch; infinite for a stream.
    """

    def __init__(self, epoch: float) -> None:
        self._epoch = epoch
        self._is_shifted = False
        self._has_ended_epoch = False  # a planned one, with the last step

    def intervals(self, args: TrainingArguments, state: TrainerState) -> tuple[float, float]:
        """Return the steps between two validations, and between two checkpoints; or infinity."""
        # Unlike the arguments, the state's numbers are never a share of all steps.
        validations = {"steps": state.eval_steps, "epoch": self._epoch}
        checkpoints = {"steps": state.save_steps, "epoch": self._epoch}
        return (
            validations.get(args.eval_strategy, math.inf),
            checkpoints.get(args.save_strategy, math.inf),
        )

    def scheduled(
        self, args: TrainingArguments, state: TrainerState, ahead: int = 0
    ) -> TrainerControl:
        """Return what the trainer's schedule requests after the last step, or another one.

        The trainer's own flags will not do, since other callbacks set them by time or at one rank.
        """
        state = copy.copy(state)
        state.global_step += ahead
        if self._is_shifted or ahead:
            state.epoch = state.global_step / self._epoch
        flow = DefaultFlowCallback()
        control = TrainerControl()
        flow.on_step_end(args, state, control)
        is_last = self._is_shifted and state.global_step >= state.max_steps
        if is_last or (state.epoch and float(state.epoch).is_integer()):
            flow.on_epoch_end(args, state, control)
        return control

    def interval_at(
        self, args: TrainingArguments, state: TrainerState, done: int, ahead: int
    ) -> float:
        """Implement ``Training.interval_at``."""
        control = self.scheduled(args, state, ahead)
        validations, checkpoints = self.intervals(args, state)
        return max(
            validations if control.should_evaluate else 0, checkpoints if control.should_save else 0
        )

    def count_step(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, skipped: int
    ) -> None:
        """Request what is planned for the last step, and for the ``skipped`` steps after it."""
        step = state.global_step
        self._is_shifted |= skipped > 0 and self._epoch < math.inf
        if self._is_shifted:
            state.epoch = step / self._epoch
            self._has_ended_epoch = step >= state.max_steps or step % self._epoch <= skipped
        if self._is_shifted or skipped:
            for ahead in range(-skipped, 1):
                planned = self.scheduled(args, state, ahead)
                control.should_log |= planned.should_log
                control.should_evaluate |= planned.should_evaluate
                control.should_save |= planned.should_save

    def end_pass(self, args: TrainingArguments, control: TrainerControl) -> None:
        """Cancel what the trainer would do at its loader's end, unless it stops within an epoch."""
        if self._is_shifted and (self._has_ended_epoch or not control.should_training_stop):
            control.should_evaluate &= args.eval_strategy != "epoch"
            control.should_save &= args.save_strategy != "epoch"
