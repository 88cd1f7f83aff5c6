"""The schedule of a loop that, unlike a trainer, cannot be stopped and does not report its end."""

from contextlib import suppress
from dataclasses import replace
from functools import cache, partial
from typing import Any

from p2pfl_torrent.config.open_keys import proposes_rounds
from p2pfl_torrent.core.errors import ConfigError, P2PFLError
from p2pfl_torrent.core.lifecycle.ending import Ending
from p2pfl_torrent.core.program.advice import Advice
from p2pfl_torrent.core.program.pauses import (
    Forecast,
    Pause,
    epoch_ends,
    epoch_in,
    guess_epoch,
    steps_of,
)
from p2pfl_torrent.core.program.step_plan import StepPlan, Stops
from p2pfl_torrent.core.program.sync_calls import SPARE_STEPS
from p2pfl_torrent.core.value_sums.origins import TrainerPhase
from p2pfl_torrent.integrations.caller_advice import advice_for_loop
from p2pfl_torrent.integrations.exchange_schedule import ExchangeSchedule, Loss
from p2pfl_torrent.integrations.loop_checks import ValidationCheck
from p2pfl_torrent.integrations.loop_schedulers import LoopScheduler
from p2pfl_torrent.integrations.round_counts import check_plan
from p2pfl_torrent.integrations.training import Training
from p2pfl_torrent.learning.pause_watch import PauseWatch
from p2pfl_torrent.learning.ranks.rank_group import count_ranks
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
SAVED_WITHIN_ROUND = (
    "The program has saved the model near step {}, within a round, so that file has this site's "
    "own training, and is not the swarm's model."
)
OVERLOOKED = (
    "This site has ended a round early, so its loop now validates within a round, and scores this "
    "site's own training. Pass epochs= and sync=True to attach, and call site.sync() after each "
    "epoch: see docs/how-to/deadline.md."
)
MISCOUNTED = 0.05  # of the steps; a loop that lacks no more has probably skipped some batches
STOPPED = (
    "This site has stopped after round {} of {}, with the swarm's model of that round. Any site "
    "that trains on does so without it."
)
SCHEDULER_LAGS = (
    "This site has missed rounds, and cannot tell how the loop would have stepped its scheduler in "
    "them, so its learning rate may lag behind the other sites'. Step it with each site.step(), or "
    "compute the rate from site.steps_done and do not pass the scheduler to attach."
)


class LoopSchedule(ExchangeSchedule):
    """Ends the last round with the loop's last step, and settles the final model in that step.

    A peer may still adopt the others' final model then, so that must precede the program's last
    checkpoint. The peer stays connected afterwards, for means of that model.

    Args:
        peer: a peer that has joined, or the plan of one to run until the last round.
        steps_per_round, total_steps, num_samples, epochs: as ``attach``.
        knows_rounds: whether the program itself has said when to average.
        has_checkpoints: whether the program has passed ``steps_done``.

    Raises:
        ConfigError: the loop does not fit the swarm's rounds.
    """

    how_to_count = (
        "If the loop is complete, correct total_steps, and call site.step() also for a batch that "
        "it skips. Or pass epochs= and sync=True to attach, and call site.sync() after each epoch."
    )
    how_to_save = "Call site.sync() before each validation and each save."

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
        self._has_left = False
        self._is_settled = False
        self._has_undone = False
        self._has_checkpoints = has_checkpoints
        self._has_raised = False  # for being stranded
        self._calls = 0  # of `step`
        self._given_schedulers = schedulers
        self._schedulers = [LoopScheduler(each, self._plan) for each in schedulers]
        self._has_shortened = False
        self._warn_once = cache(warn_user)
        self._is_unaware = not knows_rounds and total > rounds
        self._validation: ValidationCheck | None = None
        self._has_warned_of_validation = False
        self._num_epochs = epochs or 1
        self._has_epochs = epochs is not None
        self._has_set_rounds = not proposes_rounds(peer.config)
        self._watch: PauseWatch | None = None  # only at rank 0
        self._forecast: Forecast  # from `begin` on
        self._is_trusted = False  # whether the loop asks where its rounds end
        self._stops: Stops = ()  # those that the plan follows
        self._synced_at = 0  # the calls of `step` before the last one of `sync`
        self._is_told = False  # whether `sync` has ended a round, so that nothing is guessed
        self._has_skipped = False
        self._token = object()  # in `unfinished_loops`

    def advance_schedulers(self, steps: int) -> None:
        """Advance the loop's schedulers past the steps of missed rounds."""
        self._has_skipped = True
        for scheduler in self._schedulers:
            scheduler.miss(max(0, steps))

    def trust_validation(self) -> None:
        """Record that the program knows where its rounds end."""
        self._validation = None
        self._is_trusted = True
        self._forecast.trust()

    @property
    def steps_done(self) -> int:
        """The count that the loop gets."""
        return self.step_count

    @property
    def last_round(self) -> int:
        """The last round that has ended, while the run goes on."""
        return self._round - 1

    @property
    def is_trained(self) -> bool:
        """Whether the model has training that this site has yet to share."""
        return not self.is_over and (self.step_count > self._round_begin or self._has_unshared)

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
        return epoch_ends(self._plan.total, self._num_epochs)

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

    def _missed_steps(self, round: int) -> int:
        """After a restart, skip only whole epochs, since a loop over epochs begins one anew.

        The steps up to the epoch's end then share the rounds up to its end.
        """
        missed = super()._missed_steps(round)
        is_restart = missed > 0 and not (self._calls or self.reports)
        if not is_restart or self.may_shorten or self.config.federate.sample:
            return missed
        plan = self._plan
        period = plan.total // self._num_epochs if self._has_epochs else epoch_in(plan.pauses)
        stop = min(each for each in self._pause_steps() if plan.round_of(each) >= round)
        if not 0 < period < plan.total or not missed % period:
            return missed
        missed -= missed % period
        self._plan = plan.shared(round, self.step_count + missed, stop)
        return missed

    def _pause_steps(self) -> list[int]:
        """Return the ends of rounds at which the loop is expected to validate, with the last."""
        plan = self._plan
        steps = {*self._known_stops(), *steps_of(plan.pauses, plan.total), plan.total}
        return sorted(filter(plan.ends_round, steps))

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
                "state_dir of the run that the checkpoint is from."
            )
        advice = "To continue a run after all sites have stopped, give each a state_dir."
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
        self._is_told = self._plan.has_spare
        is_even = self._has_set_rounds and self._plan.total % self._plan.rounds == 0
        self._forecast = Forecast(self.step_count, keeps_even_ends=is_even)
        unfinished_loops.add(self._token)
        if self.config.bittorrent.enable and not self.is_over:
            self._validation = ValidationCheck(
                training.model, checks_within_rounds=self._is_unaware
            )
            self._watch_pauses()
        self._leave_if_over()

    def _watch_pauses(self) -> None:
        link = self._link
        if link.is_first_rank and not self.config.federate.overlap:
            self._watch = PauseWatch(
                self._training.model,
                lambda: not self.is_between_rounds or link.has_trained(),
                sees_passes=self._can_move_ends or self._has_epochs or self.may_shorten,
            )

    @property
    def _can_move_ends(self) -> bool:
        """Whether rounds follow the loop. Short rounds would shift its count against the plan."""
        plan = self._plan
        federate = self.config.federate
        is_divided = plan.steps_per_round is None and plan.total > plan.rounds > 1
        is_plain = self.config.bittorrent.enable and federate.min_work == 1 and not federate.overlap
        return is_divided and is_plain and not self._is_told

    def _follow_pauses(self) -> None:
        """Record what the loop has done since its last step, and move the ends of rounds to fit.

        Ends move only at a round's first step, where the ranks agree on rank 0's forecast.
        """
        plan = self._plan
        if self._watch is not None and self._calls == 1:
            is_unknown = self._can_move_ends and not (self._has_epochs or plan.ends)
            lengths = self._watch.epoch_lengths(plan.samples if is_unknown else None, count_ranks())
            self._forecast.epoch = guess_epoch(lengths, plan)
        self._take_pauses()
        planned = plan.end_of(self._round - 1), plan.end_of(self._round)
        if not self._can_move_ends or (self.step_count, self._round_end) != planned:
            return
        forecast = partial(self._forecast.stops, self.step_count, plan)
        if (stops := self._link.at_first_rank(forecast, Stops)) != self._stops:
            self._stops = stops
            steps = [*self._known_stops(), *steps_of(stops, plan.total)]
            self._follow(replace(plan, pauses=stops).with_stops(steps, self._round))
            self._round_end = self._plan.end_of(self._round)

    def _take_pauses(self) -> None:
        """Record what the loop has done since its last call, and stop watching it."""
        pauses = () if self._watch is None else self._watch.take()
        if self._watch is None or self._is_trusted:
            return
        for pause in pauses:
            self._note_pause(pause)
        if self._watch.has_saved_own:
            warning = f"{SAVED_WITHIN_ROUND.format(self.steps_done)} {self.how_to_save}"
            # A loop that can resume may well mean to save its checkpoints within rounds.
            self._warn_of_validation(warning, is_meant=self._has_checkpoints)

    def _note_pause(self, pause: Pause) -> None:
        """Record that the loop has validated or saved after its last step."""
        self._forecast.record(pause, self.step_count, self._plan)
        if pause is Pause.VALIDATION and self._has_shortened and not self.is_between_rounds:
            self._warn_of_result(OVERLOOKED)

    def _return_to_loop(self) -> None:
        """Watch the loop until its next call, or leave if the rounds are over."""
        if self._watch is not None and not self._is_trusted:
            self._watch.resume()
        self._leave_if_over()

    def _warn_of_validation(self, warning: str, *, is_meant: bool = False) -> None:
        if self._has_warned_of_validation:
            return
        self._has_warned_of_validation = True
        if is_meant:
            self._output.print(warning)
        else:
            self._warn_of_result(warning)

    def step(self, loss: Loss) -> bool:
        self._calls += 1
        if self.awaits_restart:
            self.peer.restore_weights()
            self._raise_if_stranded()
        if self.is_over:
            if self.config.bittorrent.enable and self.peer.restore_weights():
                self._check_undone_step()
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
        self._return_to_loop()
        # A loop with checkpoints saves this step first, and gets the error in its next call.
        if not self._has_checkpoints or self.step_count >= self.planned_steps:
            self._raise_if_stranded()
        return self.is_over

    def _check_undone_step(self) -> None:
        # Without the checkpoint's steps, since a resumed loop may repeat a part of an epoch.
        if self._calls > self._most_calls and self.ending is Ending.FINISHED:
            raise ConfigError(STEPS_LOST.format(self.planned_steps))
        if self._first_step + self._calls > self.planned_steps:
            self._warn_of_result(TOO_MANY_STEPS.format(self.planned_steps))
        else:
            self._warn_of_undoing()

    def _warn_of_undoing(self) -> None:
        if not self._has_undone:
            self._has_undone = True
            cause = "Too few sites are left"
            if self.ending is Ending.FINISHED:
                cause = "The swarm's last round is over"
            warn_user(UNDONE.format(cause))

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
            if scheduler.lags:
                self._warn_once(SCHEDULER_LAGS)

    def _may_skip(self, steps: int) -> bool:
        return all(each.may_skip(self.step_count + 1, steps) for each in self._schedulers)

    def _shorten(self) -> None:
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
        if self._watch is not None:
            self._watch.close()
            self._watch = None

    def _leave_if_over(self) -> None:
        if not self.is_over or self._is_settled or self._has_left:
            return
        self._release_optimizer()
        if self.ending is Ending.FINISHED and self._joins:
            self._unregister()
            self._has_left = True  # also if this raises
            self._is_settled = self._link.calls.settle()
            self._has_left = not self._is_settled
            self._watch_final_model(self.peer)
            self._link.leave_with(self)
        else:
            self._leave()
        if not self.awaits_restart:
            self.allow_early_end()

    def allow_early_end(self) -> None:
        """Leave the exit code to the program, which knows where its loop has ended."""
        unfinished_loops.discard(self._token)

    def abandon(self) -> None:
        self.allow_early_end()
        super().abandon()

    def _leave(self) -> None:
        """Leave a swarm that this schedule has joined, but keep the peer for its final weights."""
        if not self._joins or self._has_left:
            return
        self._has_left = True
        self._unregister()
        self._link.calls.leave()
        self._watch_final_model(self.peer)

    def end(self, error: BaseException | None, *, is_meant: bool = False) -> None:
        """Leave in order, with a warning if rounds are left; at once if there is an error.

        Args:
            is_meant: whether the program knows that its loop may have ended early.
        """
        try:
            is_orderly = isinstance(error, StopIteration | None) and not self._has_missed_its_steps
            if self.has_peer and not self.is_over and is_orderly:
                self._stop_early(is_meant=is_meant)
            elif self.has_peer and not self.is_over:
                self._warn_of_early_end()
        finally:
            self.close()
            self.allow_tuning()
        if error is None and not self._has_raised:
            self._raise_if_stranded()

    def _stop_early(self, *, is_meant: bool) -> None:
        has_chosen = self._synced_at == self._calls or self.step_count in self._pause_steps()
        is_common = bool(self.reports) and self.has_aggregate
        if is_meant and is_common and (has_chosen or not self._is_nearly_done):
            self._leave()
            self._output.note_farewell(STOPPED.format(self.last_round, self._plan.rounds))
            return
        self._warn_of_early_end()
        self._hand_in()
        self._leave()

    @property
    def _is_nearly_done(self) -> bool:
        return self.step_count >= (1 - MISCOUNTED) * self.planned_steps

    def _hand_in(self) -> None:
        """End the rounds for which a miscounted loop has no steps, as far as others need that."""
        if not (self._is_nearly_done and self.config.bittorrent.enable):
            return
        self._take_pauses()
        self._may_repeat = False
        while not self.is_over:
            facts = self._link.swarm_facts("close")
            spare_sites = facts.running - facts.needed
            if spare_sites < 0 or (spare_sites and not self.is_trained):
                return
            self._end_round(lambda: None, is_trained=self.is_trained)

    def close(self, cause: BaseException | None = None) -> None:
        if self.has_peer:
            self._release_optimizer()
        if self._has_left and isinstance(self._peer, Peer):
            self._peer = None  # a second exit would undo the site's own tuning if there is noise
        super().close(cause)

    def _close_at_exit(self, cause: BaseException) -> None:
        if self.is_over:
            self.close(cause)
            return
        has_ended = isinstance(cause, LoopEnded)
        if uncaught_error() is None:  # an error tells the user enough
            self._warn_of_early_end()
        if has_ended and self._is_nearly_done:
            with suppress(P2PFLError, RuntimeError):  # the ranks or the threads may have ended
                self._hand_in()
                self._leave()
        # The others should wait for a site whose checkpoint is at fault.
        self.close(SystemExit() if has_ended and self._has_missed_its_steps else cause)

    def _warn_of_early_end(self) -> None:
        advice = (
            f"{self.how_to_count} The exit code is not 0 unless the program calls site.close()."
        )
        if not self._is_nearly_done:
            advice = f"Start it again to continue. {STOP_TOGETHER} {advice}"
        if self._has_missed_its_steps:
            advice = (
                "Its checkpoint is ahead of the swarm. Start it again without that checkpoint, or "
                f"let the loop begin after step {self._first_step}."
            )
        elif self.reports and self.reports[-1].solo and self.config.bittorrent.enable:
            advice = "Too few sites were left to average with: start all sites again."
        self._warn_of_result(
            f"The loop has ended after {self._position}, in round {self._round} of "
            f"{self._plan.rounds}, so its model and checkpoints are not the swarm's final model. "
            + advice
        )
