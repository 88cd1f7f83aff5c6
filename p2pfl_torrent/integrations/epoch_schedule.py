"""The schedule of a loop that ends each epoch with ``site.sync``."""

from dataclasses import replace

from p2pfl_torrent.core.errors import ConfigError
from p2pfl_torrent.core.lifecycle.ending import Ending
from p2pfl_torrent.core.program.epoch_plan import EpochPlan
from p2pfl_torrent.core.program.pauses import Pause
from p2pfl_torrent.core.program.step_plan import PlanHistory, StepPlan
from p2pfl_torrent.core.value_sums.origins import Origin
from p2pfl_torrent.integrations.exchange_schedule import Loss
from p2pfl_torrent.integrations.round_counts import how_to_set_rounds
from p2pfl_torrent.integrations.sync_schedule import SyncSchedule

ONCE = "With sync=True, call site.sync() once after each epoch, before you validate or save."
NO_OTHER_CALL = "A validation or save right after that, or before the first epoch, needs no call."
TOO_OFTEN = f"site.sync() was called once too often for epochs={{}}. {ONCE} {NO_OTHER_CALL}"
LONGEST_EPOCH = 10  # times the estimate; the loop has then forgotten the call


class EpochSchedule(SyncSchedule):
    """Leaves each epoch's last round open, until the loop reports the epoch's end.

    ``step_count`` is the loop's place in the plan, and returns to the plan with each epoch.
    """

    _epoch = 1  # the one that the loop's next call ends
    _calls_left = 0
    _surplus = 0  # of the loop's own count over ``step_count``
    _saved_steps = 0  # by this epoch's short rounds
    _counts: tuple[int, ...] = ()  # as in `PlanHistory`
    _is_replay = False  # whether the loop repeats the epoch that the swarm has just ended
    _has_paused_at_end = False  # whether it has validated or saved where this epoch should end
    _last_caller: Origin | None = None
    _was_empty = False  # whether the last call has ended an epoch without a step
    how_to_count = ONCE
    how_to_save = "Save it after the epoch's site.sync()."

    @property
    def _epochs(self) -> EpochPlan:
        return EpochPlan(self._num_epochs, self._plan.rounds, self._plan.total)

    @property
    def steps_done(self) -> int:
        return self.step_count + self._surplus

    @property
    def _knows_steps(self) -> bool:
        return self._plan.total > self._num_epochs  # otherwise total_steps was left out

    @property
    def _position(self) -> str:
        return f"step {self.steps_done}, in epoch {self._epoch} of {self._num_epochs}"

    @property
    def _can_move_ends(self) -> bool:
        return False

    @property
    def _is_nearly_done(self) -> bool:
        return self._epoch >= self._num_epochs and super()._is_nearly_done

    @property
    def _history(self) -> PlanHistory:
        return replace(super()._history, epoch_counts=self._counts)

    # --- the beginning -----------------------------------------------------------------------

    def _make_plan(self) -> StepPlan:
        return self._stated_plan()

    def _stated_plan(self) -> StepPlan:
        epochs = self._epochs
        if epochs.rounds < epochs.epochs:
            raise ConfigError(
                f"With sync=True, each of the {epochs.epochs} epochs needs a round, but the run "
                f"has only {epochs.rounds}: {how_to_set_rounds(epochs.epochs)}. With noise, each "
                "round spends privacy, so you may prefer to count several passes as one epoch."
            )
        return replace(self._plan, ends=epochs.ends())

    def _checkpoint_step(self, round: int) -> int:
        counts = () if self._stored is None else self._stored.epoch_counts
        return self._epochs.place(self._training.step, counts, round, self._training.epochs_done)

    def _step_to_resume(self, round: int) -> int:
        step = self._checkpoint_step(round)
        self._epoch = self._training.epochs_done + 1
        self._calls_left = self._num_epochs - self._training.epochs_done
        self._counts = () if self._stored is None else self._stored.epoch_counts
        if not self._history.is_resized:  # or else the loop's count is converted
            self._surplus = self.step_count - step
            self.step_count = step
        return step

    # --- rounds ------------------------------------------------------------------------------

    def _begin_round(self) -> None:
        """Unlike the base class, sit out no round here: the loop may need this round's model."""
        is_first = not self._round
        self._round = next(self._rounds, 0)
        self._kept_steps = 0
        self._evaluated = {}
        if not self._round:
            self.ending = Ending.FINISHED
            return
        if is_first:
            # The others may still wait for this site's score of that epoch.
            has_just_ended = self._round == self._epochs.last_round(self._epoch) + 1
            self._is_replay = has_just_ended and self._is_awaited()
            self._follow_swarm()
        self._place_round()

    def _follow_swarm(self) -> None:
        """Skip the epochs that the swarm has passed. The loop's calls for them follow the run."""
        epochs = self._epochs
        current = epochs.of_round(self._round)
        if current > self._epoch and not self._is_replay:
            self._skip(epochs.last_step(current - 1) - epochs.last_step(self._epoch - 1))
            self._epoch = current

    def _place_round(self) -> None:
        done = self.step_count + self._saved_steps
        length = self._epochs.round_length(self._round, self._epoch, done)
        self._round_begin = self.step_count
        self._round_end = self.step_count + length

    @property
    def _is_held(self) -> bool:
        """Whether only ``sync`` ends the current round."""
        epochs = self._epochs
        epoch = max(self._epoch, epochs.of_round(self._round))
        return self._is_replay or self._round == epochs.last_round(epoch)

    def _end_round_if_due(self, loss: Loss) -> None:
        self._check_epoch_length()
        while not (self.is_over or self._is_held):
            if self.step_count < self._round_end and self.peer.is_drawn:
                return
            self._end_round(loss, is_trained=self.is_trained)

    def _shorten(self) -> None:
        """End a round early without skipping steps, since the loop may use its whole loader."""
        done = self.step_count + 1
        self.peer.progress(done - self._round_begin, self._round_end - self._round_begin)
        self._is_reported = True
        if self.peer.is_due and not self._is_held:
            self._saved_steps += self._round_end - done
            self._round_end = done

    def _note_pause(self, pause: Pause) -> None:
        self._has_paused_at_end |= self.step_count == self._epochs.last_step(self._epoch)

    def _check_epoch_length(self) -> None:
        first = self._epochs.last_step(self._epoch - 1)
        planned = self._epochs.last_step(self._epoch) - first
        steps = self.step_count - first
        most = planned * (2 if self._has_paused_at_end else LONGEST_EPOCH)
        if self._knows_steps and steps > most:
            raise ConfigError(
                f"Epoch {self._epoch} should have about {planned} steps, but has had {steps} "
                f"without a call of site.sync(). {ONCE} If the epochs are so long, raise "
                "total_steps."
            )

    # --- the loop's calls --------------------------------------------------------------------

    def _has_uncounted_training(self) -> bool:
        """A loop may leave out ``step``, and its optimizer may be none of torch's."""
        if self._calls == self._synced_at and self._num_samples != 0:
            return self._link.is_model_changed()
        return super()._has_uncounted_training()

    @property
    def _is_empty(self) -> bool:
        """Whether the loop has not trained since its last call."""
        has_steps = self._calls > self._synced_at or self.is_trained
        is_within = not self.is_over and self.step_count > self._epochs.last_step(self._epoch - 1)
        return not (has_steps or is_within)

    def _count_call(self) -> bool:
        """Each call in the run ends an epoch. The program's lines only show a call too many."""
        caller = self._link.caller()
        is_empty = self._is_empty
        is_elsewhere = caller != self._last_caller
        if is_empty and is_elsewhere and self.is_over:
            return False
        # An epoch without a step ends at the same line as the epochs before and after it.
        is_extra = is_elsewhere and self._last_caller is not None and (is_empty or self._was_empty)
        if is_extra or self._calls_left < 1:
            raise ConfigError(TOO_OFTEN.format(self._num_epochs))
        self._last_caller = caller
        self._was_empty = is_empty
        self._calls_left -= 1
        return True

    def _end_rounds_for_sync(self, loss: Loss) -> None:
        epochs = self._epochs
        end = epochs.last_step(self._epoch)
        if self.may_shorten and (self._saved_steps or self.peer.is_due):
            self._skip(max(0, end - self.step_count))
        self._record_count()
        if self._is_replay:
            loss()
            self.peer.restore_weights()
            self.peer.progress(0, self._round_end - self._round_begin)
        else:
            self._end_epoch(loss)
        self._surplus += self.step_count - end
        self.step_count = end
        self._epoch += 1
        self._saved_steps = 0
        self._is_replay = False
        self._has_paused_at_end = False
        if not self.is_over:
            self._follow_swarm()
            self._place_round()

    def _end_epoch(self, loss: Loss) -> None:
        first = len(self.reports)
        self._end_rounds(self._epochs.last_round(self._epoch), loss)
        reports = self.reports[first:]
        is_idle = bool(reports) and all(report.is_idle for report in reports)
        if is_idle and self._was_empty and self._num_samples:
            raise ConfigError(TOO_OFTEN.format(self._num_epochs))  # no site has had a batch

    def _record_count(self) -> None:
        """Store the loop's count at this epoch's end, before any checkpoint of the next has it."""
        earlier = self._epochs.own_counts(self._counts, self._epoch - 1)[1:]
        self._counts = (*earlier, self.steps_done)
        self._restart.save_plans(self._history)

    def _how_to_avoid_empty_rounds(self) -> str:
        if self._was_empty:
            return f"Each epoch needs a step. {ONCE} {NO_OTHER_CALL}"
        return (
            f"Lower total_steps to what the loop does at least, or "
            f"{how_to_set_rounds(self._num_epochs)}, so that each epoch is one round."
        )

    def _check_undone_step(self) -> None:
        if self._calls_left:
            self._warn_of_undoing()
        else:
            self._warn_of_result(
                f"The swarm's last round is over after {self._num_epochs} calls of site.sync(), "
                "but the loop goes on, and each site.step() undoes further training. Correct "
                "epochs=. To tune the model at this site, call site.close() first."
            )

    @property
    def can_meet(self) -> bool:
        epochs = self._epochs
        return self.is_over or self._round - 1 == epochs.last_round(self._epoch - 1)

    def realign(self, loss: Loss) -> bool:
        if self.is_trained:
            raise ConfigError(f"site.mean was called before the epoch's site.sync(). {ONCE}")
        return False
