"""Keeps the validations and checkpoints of Hugging Face's trainer in place after short rounds."""

import math

from transformers import TrainerControl, TrainerState, TrainingArguments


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

    def count_step(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, skipped: int
    ) -> None:
        """Request what is planned for the last step, and for the ``skipped`` steps after it."""
        step = state.global_step

        def has_passed(interval: float) -> bool:
            return step >= state.max_steps or (interval > 0 and step % interval <= skipped)

        if skipped and args.eval_strategy == "steps" and step >= args.eval_delay:
            control.should_evaluate |= has_passed(state.eval_steps)
        if skipped and args.save_strategy == "steps":
            control.should_save |= has_passed(state.save_steps)
        self._is_shifted |= skipped > 0 and self._epoch < math.inf
        if self._is_shifted:
            state.epoch = step / self._epoch
            self._has_ended_epoch = has_passed(self._epoch)
        if self._has_ended_epoch:
            control.should_log |= args.logging_strategy == "epoch"
            control.should_evaluate |= (
                args.eval_strategy == "epoch" and state.epoch >= args.eval_delay
            )
            control.should_save |= args.save_strategy == "epoch"

    def end_pass(self, args: TrainingArguments, control: TrainerControl) -> None:
        """Cancel what the trainer would do at its loader's end, unless it stops within an epoch."""
        if self._is_shifted and (self._has_ended_epoch or not control.should_training_stop):
            control.should_evaluate &= args.eval_strategy != "epoch"
            control.should_save &= args.save_strategy != "epoch"
