"""The schedule of a loop that, unlike a trainer, cannot be stopped and does not report its end."""

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

from p2pfl_torrent.config.open_keys import proposes_rounds
from p2pfl_torrent.core.errors import ConfigError, P2PFLError
from p2pfl_torrent.core.lifecycle.ending import Ending
from p2pfl_torrent.core.program.advice import Advice
from p2pfl_torrent.core.program.pauses import Forecast, epoch_ends, steps_of
from p2pfl_torrent.core.program.step_plan import StepPlan, Stops
from p2pfl_torrent.core.value_sums.origins import TrainerPhase
from p2pfl_torrent.integrations.caller_advice import advice_for_loop
from p2pfl_torrent.integrations.exchange_schedule import ExchangeSchedule
from p2pfl_torrent.integrations.loop_checks import ShortRoundCheck, ValidationCheck
from p2pfl_torrent.integrations.loop_pauses import LoopPauses
from p2pfl_torrent.integrations.loop_schedulers import LoopScheduler
from p2pfl_torrent.integrations.round_counts import check_plan
from p2pfl_torrent.integrations.training import Training
from p2pfl_torrent.peer import DistributedPeer, Peer
from p2pfl_torrent.peer.entry_point import PeerPlan
from p2pfl_torrent.peer.outputs.departures import STOP_TOGETHER, LoopEnded
from p2pfl_torrent.peer.outputs.error_output import uncaught_error
from p2pfl_torrent.peer.outputs.user_warnings import warn_user
from p2pfl_torrent.system.exit_code import unfinished_loops

UNDONE = (
    "{}, so site.step() undoes further training. To save that time, leave the loop when "
    "site.is_finished. To tune the model at this site, call site.close() first."
)
TOO_MANY_STEPS = (
    "The swarm's last round is over after {} calls of site.step(), but the loop goes on, and each "
    "call undoes further training. Set total_steps to the number of calls: the batches of all "
    "epochs, if a call follows each batch. To tune the model at this site, call site.close() first."
)
STEPS_LOST = (
    "The swarm's last round is over after {} calls of site.step(), but the loop trains on, and all "
    "of that training would be lost. Pass total_steps to attach at every site, and start a new "
    "run. It is the number of calls: the batches of all epochs, if a call follows each batch. If "
    "the run has the length that you want, leave the loop when site.is_finished. To tune the model "
    "at this site, call site.close() first."
)
SPARE_STEPS = 0.1  # of a stated length, which may have missed each epoch's last, short batch
SCHEDULER_LAGS = (
    "This site has missed rounds, and cannot tell how the loop would have stepped its scheduler in "
    "them, so its learning rate may lag behind the other sites'. Step it with each site.step(), or "
    "compute the rate from site.steps_done and do not pass the scheduler to attach."
)


class LoopSchedule(ExchangeSchedule):
    """Ends the last round with the loop's last step, and leaves the swarm in that step.

    A peer may adopt the others' final model while it leaves, so it must leave before the program
    saves its last checkpoint.

    Args:
        peer: a peer that has joined, or the plan of one to run until the last round.
        steps_per_round, total_steps, num_samples, epochs: as ``attach``.
        knows_rounds: whether the program itself has said when to average.
        has_checkpoints: whether the program has passed ``steps_done``.

    Raises:
        ConfigError: the loop does not fit the swarm's rounds.
    """

    def __init__(
        self,
        peer: Peer | DistributedPeer | PeerPlan,
        steps_per_round: int | None,
        total_steps: int | None,
        num_samples: int,
        *,
        epochs: int | None,
        knows_rounds: bool,
        has_checkpoints: bool,
        schedulers: list[Any],
    ) -> None:
        rounds = peer.config.federate.total_round_num
        total = total_steps or rounds * (steps_per_round or 1)
        super().__init__(peer.config if isinstance(peer, PeerPlan) else peer, num_samples)
        self._peer_plan = peer if isinstance(peer, PeerPlan) else None
        self._plan = StepPlan(total, rounds, steps_per_round, num_samples)
        check_plan(self._plan, "loop", "raise total_steps")
        self._has_total = total_steps is not None
        has_length = self._has_total or steps_per_round is not None
        self._most_calls = total * (1 + SPARE_STEPS) if has_length else total
        self._has_left = self._has_undone = False
        self._has_checkpoints = has_checkpoints
        self._has_raised = False  # for being stranded
        self._calls = 0  # of `step`
        self._given_schedulers = schedulers
        self._schedulers = [LoopScheduler(each, self._plan) for each in schedulers]
        self._has_shortened = False
        self._has_warned_of_lag = False
        self.short_round_check = ShortRoundCheck()
        self._is_unaware = not knows_rounds and total > rounds
        self._validation: ValidationCheck | None = None
        self._has_warned_of_validation = False
        self._epochs = epochs
        self._has_set_rounds = not proposes_rounds(peer.config)
        self._pauses: LoopPauses | None = None
        self._stops: Stops = ()  # those that the plan follows
        self._means = 0  # calls of `Site.mean` since the last step
        self._usual_means = 0  # between two steps, when there last were any
        self._token = object()  # in `unfinished_loops`

    def advance_schedulers(self, steps: int) -> None:
        """Advance the loop's schedulers past the steps of missed rounds."""
        for scheduler in self._schedulers:
            scheduler.miss(max(0, steps))

    def trust_validation(self) -> None:
        """Record that the program knows where its rounds end."""
        self._validation = None
        if self._pauses is not None:
            self._pauses.trust()

    @property
    def has_peer(self) -> bool:
        """False after ``close``, which a later schedule in the same thread calls too."""
        return self._peer is not None

    @property
    def is_in_swarm(self) -> bool:
        """Whether this schedule has not left the swarm."""
        return self.has_peer and not self._has_left

    @property
    def awaits_restart(self) -> bool:
        """Whether the loop is stranded, and must not run to its end as if the run were finished."""
        return self.ending is Ending.STRANDED

    @property
    def _has_missed_its_steps(self) -> bool:
        """Whether the loop should have gone back from its checkpoint's step, and took no step."""
        return not self._calls and self._first_step < self._training.step

    def _make_plan(self) -> StepPlan:
        return self._plan

    def _known_stops(self) -> list[int]:
        return epoch_ends(self._plan.total, self._epochs or 1)

    def _take_rounds(self, rounds: int) -> None:
        super()._take_rounds(rounds)
        self._schedulers = [LoopScheduler(each, self._plan) for each in self._given_schedulers]

    def _advice(self) -> Advice:
        return advice_for_loop(self._plan, has_total=self._has_total, joins=self._joins)

    def _step_to_resume(self, round: int) -> int:
        """Go back to the round's start if the loop has counted on to its end without the swarm."""
        plan = self._plan
        step = self._checkpoint_step(round)
        is_same_plan = self._stored is not None and self._stored.current == plan
        if not (is_same_plan and step >= plan.total and round < plan.rounds):
            return step
        if self._restart.has_unfinished(
            plan.rounds
        ):  # with overlap, the loop has really got so far
            return step
        start = plan.end_of(round - 1)
        warn_user(
            f"The checkpoint is ahead of the swarm: it counts {step} of {plan.total} steps, but "
            f"round {round} of {plan.rounds} is still open. This site continues after step "
            f"{start}. Set the loop's counter and its scheduler to site.steps_done, or start it "
            f"again from a checkpoint of step {start} or earlier, or without one."
        )
        return start

    def _check_changed_total(self) -> None:
        """Warn if it is unknown whether the loop has more epochs now, or more steps in each."""
        if self._stored is None or self._history.is_resized or self._plan.steps_per_round:
            return
        old = self._stored.current
        step = self._training.step
        converted = step * self._plan.total // old.total
        if old.rounds == self._plan.rounds and converted != step == self.step_count:
            warn_user(
                f"total_steps has changed from {old.total} to {self._plan.total}, so this site "
                f"expects {self._plan.total - step} more steps. If its epochs have changed their "
                f"length and not their number, start it again with steps_done={converted}."
            )

    def _check_late_start(self, round: int) -> None:
        if self.step_count >= self.planned_steps:
            raise ConfigError(
                f"The loop begins after step {self.step_count} of {self.planned_steps}, but the "
                f"swarm is only in round {round}: count this run's steps from 0, or start with the "
                "storage.state_dir of the run that the checkpoint is from."
            )
        advice = "To continue a run after all sites have stopped, give each a storage.state_dir."
        if self._stored is not None:
            advice = (
                "To train all steps, start it again from a checkpoint of step "
                f"{self._plan.end_of(round)} or earlier, or without one."
            )
        warn_user(
            f"The loop begins after step {self.step_count}, but the swarm is only in round "
            f"{round}, so this site's rounds are shorter until the swarm has caught up. {advice}"
        )

    def begin(self, training: Training) -> None:
        super().begin(training)
        self._link.set_phase(TrainerPhase.NONE)  # the calling line identifies a sum
        if not self.is_over:
            self._check_changed_total()
        unfinished_loops.add(self._token)
        if self.config.bittorrent.enable and not self.is_over:
            self._validation = ValidationCheck(
                training.model, checks_within_rounds=self._is_unaware
            )
            self._watch_pauses()
        self._leave_if_over()

    def _watch_pauses(self) -> None:
        link = self._link
        plan = self._plan
        if (
            not link.is_first_rank or self.config.federate.overlap
        ):  # then only the last model is common
            return
        is_even = self._has_set_rounds and plan.total % plan.rounds == 0
        self._pauses = LoopPauses(
            self._training.model,
            lambda: not self.is_between_rounds or link.has_trained(),
            Forecast(self.step_count, keeps_even_ends=is_even),
            can_move_ends=self._can_move_ends,
            guesses_epoch=not (self._epochs or plan.ends),
        )

    @property
    def _can_move_ends(self) -> bool:
        """Whether rounds follow the loop. Short rounds would shift its count against the plan."""
        plan = self._plan
        federate = self.config.federate
        is_divided = plan.steps_per_round is None and plan.total > plan.rounds > 1
        is_plain = self.config.bittorrent.enable and federate.min_work == 1 and not federate.overlap
        return is_divided and is_plain

    def _follow_pauses(self) -> None:
        """Record what the loop has done since its last step, and move the ends of rounds to fit.

        Ends move only at a round's first step, where the ranks agree on rank 0's forecast.
        """
        pauses = self._pauses
        plan = self._plan
        if pauses is not None and (warning := pauses.begin_step(self.step_count, plan)):
            # A loop that can resume may well mean to save its checkpoints within rounds.
            self._warn_of_validation(warning, is_meant=self._has_checkpoints)
        if not (self._can_move_ends and self._is_at_planned_start):
            return
        forecast = partial(pauses.stops, self.step_count, plan) if pauses else tuple
        stops: Stops = self._link.at_first_rank(forecast, Stops)
        if stops != self._stops:
            self._stops = stops
            self._move_ends(steps_of(stops, plan.total))

    def _warn_of_validation(self, warning: str, *, is_meant: bool = False) -> None:
        if self._has_warned_of_validation:
            return
        self._has_warned_of_validation = True
        if is_meant:
            self._output.print(warning)
        else:
            self._warn_of_result(warning)

    def step(self, loss: Callable[[], float | None]) -> bool:
        self._calls += 1
        if not self.is_over:
            self._usual_means = self._means or self._usual_means
            self._means = 0
        if self.awaits_restart:
            self.peer.restore_weights()
            self._raise_if_stranded()
        if self.is_over:
            is_undone = self.config.bittorrent.enable and self.peer.restore_weights()
            # Without the checkpoint's steps, since a resumed loop may repeat a part of an epoch.
            if is_undone and self._calls > self._most_calls and self.ending is Ending.FINISHED:
                raise ConfigError(STEPS_LOST.format(self.planned_steps))
            if is_undone and self._first_step + self._calls > self.planned_steps:
                self._warn_of_result(TOO_MANY_STEPS.format(self.planned_steps))
            elif is_undone and not self._has_undone:
                self._has_undone = True
                cause = "Too few sites are left"
                if self.ending is Ending.FINISHED:
                    cause = "The swarm's last round is over"
                warn_user(UNDONE.format(cause))
            return True
        self._follow_pauses()
        self._watch_schedulers()
        if self.may_shorten:
            self._shorten()
        check = self._validation
        if check is not None and (warning := check.check_step(ends_round=self.is_last_step)):
            self._validation = None
            self._warn_of_validation(warning)
        super().step(loss)
        if self._pauses is not None:
            self._pauses.end_step()
        self._leave_if_over()
        # A loop with checkpoints saves this step first, and gets the error in its next call.
        if not self._has_checkpoints or self.step_count >= self.planned_steps:
            self._raise_if_stranded()
        return self.is_over

    def _raise_if_stranded(self) -> None:
        if (error := self.stranding_error()) is not None:
            self._has_raised = True
            self.allow_early_end()
            raise error

    def _watch_schedulers(self) -> None:
        for scheduler in self._schedulers:
            scheduler.record_step(begins_round=self.is_between_rounds)
            if self.may_shorten and (reason := scheduler.obstacle):
                if self._has_shortened:
                    reason += ". After the short rounds so far, its learning rate may lag"
                self._keep_whole_rounds(reason)
            if scheduler.lags and not self._has_warned_of_lag:
                self._has_warned_of_lag = True
                warn_user(SCHEDULER_LAGS)

    def _may_skip(self, steps: int) -> bool:
        return all(each.may_skip(self.step_count + 1, steps) for each in self._schedulers)

    def _shorten(self) -> None:
        if warning := self.short_round_check.check_step(has_shortened=self._has_shortened):
            self._warn_of_result(warning)
        if skipped := self.shorten_if_due():
            self._has_shortened = True
            for scheduler in self._schedulers:
                scheduler.skip(skipped)

    def _release_optimizer(self) -> None:
        super()._release_optimizer()
        if self.ending is Ending.FINISHED:
            for scheduler in self._schedulers:
                scheduler.finish()
        self._schedulers = []
        self._given_schedulers = []
        if self._pauses is not None:
            self._pauses.close()
            self._pauses = None

    def _leave_if_over(self) -> None:
        if self.is_over:
            self._release_optimizer()
            if not (self.ending is Ending.FINISHED and self._means < self._usual_means):
                self._leave()
            if not self.awaits_restart:
                self.allow_early_end()

    def count_mean(self) -> None:
        """Record a call of ``Site.mean``. The site leaves after the last validation's last one."""
        self._means += 1
        self._leave_if_over()

    def _leave_if_finished(self) -> None:
        """Leave in order if the site has only stayed for calls of ``Site.mean``."""
        if self.has_peer and self.ending is Ending.FINISHED:
            self._leave()

    def allow_early_end(self) -> None:
        """Leave the exit code to the program, which knows where its loop has ended."""
        unfinished_loops.discard(self._token)

    def abandon(self) -> None:
        self.allow_early_end()
        self._leave_if_finished()
        super().abandon()

    def _leave(self) -> None:
        """Leave a swarm that this schedule has joined, but keep the peer for its final weights."""
        if not self._joins or self._has_left:
            return
        self._has_left = True
        self._unregister()
        self._link.leave()
        self._watch_final_model(self.peer)

    def end(self, error: BaseException | None) -> None:
        """Leave in order, with a warning if rounds are left; at once if there is an error."""
        try:
            if self.has_peer and not self.is_over:
                self._warn_of_early_end()
                is_orderly = isinstance(error, StopIteration | None)
                if is_orderly and not self._has_missed_its_steps:
                    self._leave()
            elif error is None:
                self._leave_if_finished()
        finally:
            self.close()
            self.allow_tuning()
        if error is None and not self._has_raised:
            self._raise_if_stranded()

    def close(self, cause: BaseException | None = None) -> None:
        if self.has_peer:
            self._release_optimizer()
        if self._has_left and isinstance(self._peer, Peer):
            self._peer = None  # a second exit would undo the site's own tuning if there is noise
        super().close(cause)

    def _close_at_exit(self, cause: BaseException) -> None:
        if self.is_over:
            with suppress(P2PFLError, RuntimeError):  # the ranks or the threads may have ended
                self._leave_if_finished()
            self.close(cause)
            return
        is_mistaken = isinstance(cause, LoopEnded) and self._has_missed_its_steps
        self.close(SystemExit() if is_mistaken else cause)  # so that the others wait for it
        if uncaught_error() is None:  # an error tells the user enough
            self._warn_of_early_end()

    def _warn_of_early_end(self) -> None:
        advice = (
            f"Start it again to continue. {STOP_TOGETHER} If the loop is complete, correct "
            "total_steps, and call site.step() after each step. The exit code is not 0 unless the "
            "program calls site.close()."
        )
        if self._has_missed_its_steps:
            advice = (
                "Its checkpoint is ahead of the swarm. Start it again without that checkpoint, or "
                f"let the loop begin after step {self._first_step}."
            )
        elif self.reports and self.reports[-1].solo and self.config.bittorrent.enable:
            advice = "Too few sites were left to average with: start all sites again."
        self._warn_of_result(
            f"The loop has ended after step {self.step_count} of {self.planned_steps}, in round "
            f"{self._round} of {self.config.federate.total_round_num}, so its model and "
            f"checkpoints are not the swarm's final model. {advice}"
        )
