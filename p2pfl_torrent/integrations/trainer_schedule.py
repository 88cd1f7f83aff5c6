"""Adds to the schedule what a trainer reports and a loop does not: its length, scores and end."""

import copy
import math
import signal
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import replace
from multiprocessing.context import get_spawning_popen
from typing import Any

from p2pfl_torrent.config import PeerConfig, SiteNames
from p2pfl_torrent.config.config_schema import FederateSection
from p2pfl_torrent.config.open_keys import ROUNDS, is_given
from p2pfl_torrent.core.errors import ConfigError, PeerStoppedError
from p2pfl_torrent.core.parsing.number_conversion import as_float
from p2pfl_torrent.core.program.advice import Advice
from p2pfl_torrent.core.program.step_plan import StepPlan
from p2pfl_torrent.integrations.callback_arguments import CallbackArguments, PeerSource
from p2pfl_torrent.integrations.caller_advice import advice_for_trainer
from p2pfl_torrent.integrations.exchange_schedule import ExchangeSchedule, hides_updates
from p2pfl_torrent.integrations.round_counts import (
    advised_rounds,
    check_plan,
    has_set_rounds,
    rounds_for_epochs,
    with_default_rounds,
)
from p2pfl_torrent.integrations.training import Training
from p2pfl_torrent.integrations.validation_rates import (
    describe_mismatch,
    rounds_between_validations,
)
from p2pfl_torrent.peer import DistributedPeer, Peer
from p2pfl_torrent.peer.entry_point import PeerPlan
from p2pfl_torrent.peer.node.stored_settings import stored_plan, stored_schedule_rules
from p2pfl_torrent.peer.outputs.departures import STOP_TOGETHER
from p2pfl_torrent.peer.outputs.user_warnings import warn_user

RESUME = "Resume it from its last checkpoint."
SAVED_COPY = (
    "This callback was saved with a model, without its swarm's settings: replace it by a new one, "
    "or remove it to train at this site alone."
)

SAVES_WITHIN_ROUNDS = (
    "  some checkpoints are saved within a round, and have this site's own training: use the final "
    "model, or save less often than rounds end"
)

MOST_LEAD = 2  # intervals of a validation or checkpoint, by which rounds may get ahead for its sake
LAST_ROUNDS = 3  # of an epoch, before whose ends the trainer is asked about its steps once more


class TrainerSchedule(ExchangeSchedule):
    """The schedule of a callback.

    Args:
        peer, steps_per_round, num_samples, options: the callback's arguments.
        caller: the callback's class, which errors name.

    Attributes:
        is_interrupted: whether the trainer's stop has ended a wait. The peer has then left.
    """

    def __init__(
        self,
        peer: PeerSource,
        steps_per_round: int | None,
        num_samples: int | None,
        options: Mapping[str, Any] | None = None,
        caller: type = Peer,
    ) -> None:
        self._arguments: CallbackArguments | None = None
        if not isinstance(peer, (Peer, DistributedPeer)):
            self._arguments = CallbackArguments(caller, peer, options or {})
            super().__init__(self._arguments.config, num_samples)
        elif options:
            raise ConfigError(
                f"This callback got a peer, so it takes no {min(options)}: pass that to the peer."
            )
        else:
            super().__init__(peer, num_samples)
        self._steps_per_round = steps_per_round
        self._follows_trainer = False  # whether the last round ends with the trainer's last step
        self._awaits_scores = False
        self._has_saved_within_round = False
        self.is_interrupted = False

    # --- copies ------------------------------------------------------------------------------

    def __getstate__(self) -> dict[str, Any]:
        """Return the state for a framework that pickles its callbacks with the model.

        Such files are passed on, so they get no addresses or PeerIds once the training has begun.
        """
        arguments = self._arguments
        if get_spawning_popen() is not None and arguments is not None:  # for a worker process
            return self._unused_state(arguments) | {"reports": self.reports}
        is_used = arguments is None or arguments.usage.has_trained or bool(self.reports)
        return self._unused_state(None if is_used else arguments)

    def __deepcopy__(self, memo: dict[int, Any]) -> TrainerSchedule:
        if not self._joins:
            return TrainerSchedule(self.peer, self._steps_per_round, self._num_samples)
        duplicate = TrainerSchedule.__new__(TrainerSchedule)
        vars(duplicate).update(self._unused_state(copy.deepcopy(self._arguments, memo)))
        return duplicate

    def _unused_state(self, arguments: CallbackArguments | None) -> dict[str, Any]:
        quiet = {"show_progress": False}
        blank = TrainerSchedule(PeerConfig(), self._steps_per_round, self._num_samples, quiet)
        return vars(blank) | {"_arguments": arguments, "config": PeerConfig()}

    @property
    def given_config(self) -> PeerConfig:
        """The configuration as far as it is known without the trainer, also in a copy."""
        return self.config if self._arguments is None else self._arguments.config

    # --- the beginning -----------------------------------------------------------------------

    def begin(self, training: Training) -> None:
        """As in the base class; SystemExit if the job is stopped before the site can train."""
        if self._arguments is not None:
            self._arguments.note_training()
        elif self._joins:
            raise ConfigError(SAVED_COPY)
        self.is_interrupted = self._awaits_scores = self._has_saved_within_round = False
        try:
            super().begin(training)
        except PeerStoppedError:
            if not training.is_stopping():
                raise
            # The trainer would take a step, and could save weights that are not the swarm's.
            raise SystemExit(128 + signal.SIGTERM) from None
        self.peer.stop_link.set_away(is_away=False)
        self._output.hold_reports(is_on=training.validates)
        if not self.is_over:
            self._check_validations()

    def _check_validations(self) -> None:
        """Warn if ``federate.evaluate_every`` does not fit the trainer's own validations."""
        training = self._training
        steps = training.validation_steps
        even = replace(self._plan, ends=())  # validations must be equally many rounds apart
        mismatch = describe_mismatch(
            even, steps, self.config.federate, adds_validations=training.adds_validations
        )
        if mismatch is None:
            return
        if not training.adds_validations:  # or the peer would warn of the same cause again
            self._link.expect_metrics_every(rounds_between_validations(even, steps))
        warn_user(SiteNames(self.config).in_text(mismatch))

    def _advice(self) -> Advice:
        return advice_for_trainer(self._training.how_to_share, joins=self._joins)

    def _make_plan(self) -> StepPlan:
        training = self._training
        steps = self._steps_per_round
        self._follows_trainer = 1 <= training.total < math.inf and not self._may_stop_trainer()
        if steps is not None or not self._follows_trainer:
            steps = _round_length(training.epoch if steps is None else steps)
        epoch = int(training.epoch) if training.counts_epochs and steps is None else None
        if self._arguments is not None:
            peer_plan = self._arguments.plan_peer(
                training.model, training.optimizer, unfreezes=training.unfreezes
            )
            if self._follows_trainer and epoch is not None:
                peer_plan = self._with_rounds_for_epochs(peer_plan, epoch)
            elif self._follows_trainer:
                peer_plan = with_default_rounds(peer_plan, int(training.total), steps)
            self._peer_plan = peer_plan
            self.config = peer_plan.config
        rounds = self.config.federate.total_round_num
        if self._follows_trainer or steps is None:
            plan = StepPlan(int(training.total), rounds, steps, self._count_samples(), epoch)
            check_plan(plan, "trainer", "let it train longer")
            return plan
        return StepPlan(rounds * steps, rounds, steps, self._count_samples())

    def _with_rounds_for_epochs(self, plan: PeerPlan, epoch: int) -> PeerPlan:
        """Return the plan with several rounds for each epoch, unless the user has set a number."""
        if has_set_rounds(plan):
            return plan
        config = plan.config
        total = int(self._training.total)
        epochs = math.ceil(total / epoch)
        if rounds := _extended_rounds(config, epochs):
            return plan.with_rounds(rounds, is_proposal=False)
        if config.privacy.noise_multiplier > 0:
            return plan.with_rounds(advised_rounds(epochs, has_noise=True), is_proposal=True)
        if _counts_rounds(config.federate):
            return plan.with_rounds(epochs, is_proposal=False)
        rounds = rounds_for_epochs(total // self._training.accumulation, epochs)
        return plan.with_rounds(rounds, is_proposal=True)

    def _known_stops(self) -> Sequence[int]:
        plan = self._plan
        return range(plan.epoch, plan.total, plan.epoch) if plan.epoch else ()

    def _may_stop_trainer(self) -> bool:
        """Whether the rounds may end before a trainer that has a limit, instead of covering it."""
        if self._arguments is not None and not self._arguments.has_single_config:
            return False
        config = self.given_config
        steps = self._steps_per_round
        if steps is not None and is_given(config, ROUNDS):  # the program has planned both
            return config.rounds * steps < self._training.total
        return stored_schedule_rules(config).may_stop_trainer

    def _check_late_start(self, round: int) -> None:
        left = self._training.total - self.step_count
        needed = self.planned_steps - self._plan.end_of(round - 1)
        if self._follows_trainer:
            raise ConfigError(
                f"The trainer's checkpoint is from step {self.step_count} of {self.planned_steps}, "
                f"but the swarm is only in round {round}: start without the checkpoint, or with "
                "the data and the state_dir with which it was saved."
            )
        if left < needed:
            fewer = ", or lower `rounds`"
            raise _too_short(left, self._plan.rounds - round + 1, needed, fewer)

    def _missed_steps(self, round: int) -> int:
        if self._follows_trainer:
            return super()._missed_steps(round)
        return self._plan.end_of(round - 1) - self.step_count

    def _checkpoint_step(self, round: int) -> int:
        """A trainer can skip steps, but cannot go back."""
        step = self._training.step
        return step if self._training.converts_steps else max(step, super()._checkpoint_step(round))

    def _waiting(self, peer: Peer | DistributedPeer) -> AbstractContextManager[None]:
        return peer.stop_link.interrupted_by(self._training.is_stopping)

    # --- rounds ------------------------------------------------------------------------------

    @property
    def _epoch_ends(self) -> Sequence[int]:
        """The steps that end the same round at all sites, if each epoch has a round."""
        return self._known_stops() if self._plan.can_follow(self._plan.epoch or 0) else ()

    def _next_drawn_round(self) -> int | None:
        if (round := super()._next_drawn_round()) is not None:
            self._keep_rounds(round, self.step_count)  # before the site skips any steps
        return round

    def _keep_rounds(self, round: int, done: int) -> None:
        """Postpone ends in this round's epoch, so that its validations and checkpoints find one.

        Its last round is not free for them, since that must end with the epoch at all sites.

        Args:
            done: the trainer's steps, of which the last may be yet to be counted.
        """
        plan = self._plan
        epoch = self._epoch_ends[0] if self._epoch_ends else plan.total
        start = (plan.end_of(round) - 1) // epoch * epoch
        last = plan.round_of(min(start + epoch, plan.total))
        first = plan.round_of(max(start, self.step_count) + 1)
        is_new = self._round < plan.round_of(start + 1)
        if plan.steps_per_round or first > min(round, last - 1):
            return
        if not (is_new or last - round <= LAST_ROUNDS):
            return
        steps = self._rare_steps(done, range(max(start, done) + 1, plan.end_of(last)))
        if self.hides_updates and self._training.accumulation > 1:
            first = last - 1  # only the round that ends an epoch is sure to step the optimizer
        elif len(steps) > last - first:  # they cannot all have a round
            first = max(first, last - LAST_ROUNDS)
        if steps:
            self._follow(plan.with_room_for(steps, range(first, last)))

    def _rare_steps(self, done: int, steps: range) -> list[int]:
        """Return those later steps that have a validation or checkpoint of a rare kind."""
        return [n for n in steps if self._is_rare(self._training.interval_at(done, n - done))]

    def _is_rare(self, interval: float) -> bool:
        """Whether there are enough rounds to end one at this interval."""
        return self._plan.can_follow(round(min(interval, self._plan.total)))

    def end_round_if_due(self, *, may_skip: bool = True) -> int:
        """Let the next ``step`` end the round, if the trainer then validates or saves, or is slow.

        Args:
            may_skip: whether a short round may end with this step.

        Returns:
            The number of steps that this skips. The caller must advance its trainer by them.
        """
        if self.is_over or self.is_interrupted:
            return 0
        done = self.step_count + 1
        if done == self._round_end == self._plan.end_of(self._round):
            self._keep_rounds(self._round, done)  # a module may step its optimizers irregularly
            self._round_end = self._plan.end_of(self._round)
        self._end_round_for(done, 0)
        skipped = self.shorten_if_due() if may_skip else 0
        for ahead in range(1, skipped):  # the other sites may end the round at a skipped step
            if self._end_round_for(done, ahead):
                self.step_count -= skipped - ahead
                return ahead
        return skipped

    def _end_round_for(self, done: int, ahead: int) -> bool:
        """Let the round end at a validation or checkpoint if it can. Returns whether it does.

        The answer depends on no earlier call, so it is the same after a restart.
        """
        plan = self._plan
        step = done + ahead
        end = self._round_end
        if plan.steps_per_round or step >= end or plan.round_of(step) != self._round:
            return False
        if not (interval := self._training.interval_at(done, ahead)):
            return False
        if self._is_rare(interval):
            # An epoch's end comes here only if missed rounds have shifted the site's loader.
            is_free = end not in self._epoch_ends or not interval % self._training.epoch
            lead = self._round * plan.total / plan.rounds - step
            is_due = lead < MOST_LEAD * interval  # several kinds together may need more rounds
        else:  # a round's last one moves its end, unless a rarer one may need that end
            is_free = not plan.has_spare and end not in self._known_stops()
            is_due = end - step < interval and not self._rare_steps(done, range(step + 1, end + 1))
        if not (is_free and is_due):
            return False
        # The trainer cannot tell ahead where a loader without a length ends.
        adds_spare = self._training.epoch == math.inf and self._is_rare(interval)
        return self._end_round_at(step, self._epoch_ends, adds_spare=adds_spare)

    @property
    def hides_updates(self) -> bool:
        """Whether updates get masks or noise, as far as is known before the training."""
        return hides_updates(self.given_config)

    def step(self, loss: Callable[[], float | None]) -> bool:
        if self.is_interrupted:
            return True
        self.release_report()
        if not self.is_last_step:
            return super().step(loss)
        try:
            with self._waiting(self.peer):
                super().step(loss)
        except PeerStoppedError:
            if not self.peer.stop_link.is_interrupted():
                raise
        self.is_interrupted = self.peer.stop_link.is_interrupted()
        if self._training.validates and not self.is_interrupted:
            report = self.reports[-1]  # the scores of `evaluate` take precedence
            self._awaits_scores = not (report.scores_before or report.scores_after)
        return self.is_over or self.is_interrupted

    @property
    def needs_final_scores(self) -> bool:
        """Whether the trainer should validate now, even if that is not due."""
        return self.is_over and self._awaits_scores and self._follows_trainer

    def add_scores(self, results: Mapping[str, Any]) -> None:
        """Add a validation's results to the last round's report, if they are of its model."""
        if self._awaits_scores and self.has_aggregate:
            report = self.reports[-1]
            values = {name: as_float(value) for name, value in results.items()}
            scores = {name: value for name, value in values.items() if value is not None}
            self.reports[-1] = replace(report, scores_after={**report.scores_after, **scores})

    def release_report(self) -> None:
        """Print and log the last round's report, which no further validation can add to."""
        if self._awaits_scores and self._peer is not None:
            self._output.release_report(self.reports[-1])
        self._awaits_scores = False

    def check_checkpoint(self) -> None:
        """Print a line the first time that the trainer saves within a round, unless it stops."""
        if self.is_over or self.is_between_rounds or self._has_saved_within_round:
            return
        if self.config.bittorrent.enable and not self._training.is_stopping():
            self._has_saved_within_round = True
            self._output.print(SAVES_WITHIN_ROUNDS)

    def check_best_checkpoint(self) -> None:
        """Warn if a validation that chooses the best checkpoint is not of the swarm's model."""
        federate = self.config.federate
        is_misplaced = federate.overlap or not self.is_between_rounds
        if is_misplaced and self.config.bittorrent.enable and not self.is_over:
            advice = "Let the steps between two validations be a multiple of a round's steps."
            self._warn_of_result(
                "The trainer validates this site's own training, so its best checkpoint may not be "
                "one of the swarm's models. "
                + ("With federate.overlap, use the final model." if federate.overlap else advice)
            )

    # --- the end -----------------------------------------------------------------------------

    def end(self, *, is_stopped: bool = False, how_to_resume: str = RESUME) -> None:
        """Make sure that the model is the swarm's or warn; leave if this schedule has joined.

        Args:
            is_stopped: whether a signal or a time limit has ended the trainer.
            how_to_resume: the advice after such a stop.

        Raises:
            PeerStoppedError: the site is stranded.
        """
        try:
            self.release_report()
            is_away = self.peer.stop_link.set_away(is_away=is_stopped and not self.is_over)
            if not self.is_over:
                self._warn_of_early_end(how_to_resume, is_away=is_away)
            elif not is_away and self.peer.restore_weights():
                self._warn_of_result(
                    "The trainer changed the model after the last round, for instance by weight "
                    "averaging, so the swarm's final weights were loaded again. The trainer's "
                    "checkpoints may hold other weights: save the model after the training."
                )
            if self._joins:
                peer = self.peer
                self._peer = None
                with self._waiting(peer):
                    peer.__exit__(None, None, None)
                self._watch_final_model(peer)
        finally:
            self.close()
            self._release_optimizer()
        if (error := self.stranding_error()) is not None:  # the trainer has saved its checkpoint
            raise error

    def _warn_of_early_end(self, how_to_resume: str, *, is_away: bool) -> None:
        advice = STOP_TOGETHER
        if is_away:
            advice = how_to_resume
        elif self.step_count >= self._training.total:
            advice = "Repeated rounds have used its steps: start it again, with more steps."
        self._warn_of_result(
            f"The trainer stopped in round {self._round} of {self._plan.rounds}, so its model is "
            f"not the swarm's final one. {advice}"
        )

    def close(self, cause: BaseException | None = None) -> None:
        self.release_report()
        if self._peer is not None:
            self._output.hold_reports(is_on=False)
        super().close(cause)


def _counts_rounds(federate: FederateSection) -> bool:
    """Whether settings that count rounds refer to the trainer's validations, and so to epochs."""
    shares_validation = bool(set(federate.shared_metrics) - {"loss"})
    return shares_validation or federate.patience > 0


def _extended_rounds(config: PeerConfig, epochs: int) -> int:
    """Return the rounds of a stored run whose epochs have changed their number; 0 for others."""
    plan = stored_plan(config)
    if plan is None or not plan.epoch:
        return 0
    before = math.ceil(plan.total / plan.epoch)
    in_epoch, rest = divmod(plan.rounds, before)
    return 0 if rest or before == epochs else in_epoch * epochs


def _round_length(steps: float) -> int:
    if not 1 <= steps < math.inf:
        raise ConfigError(
            "A round has no known length: pass steps_per_round=... (1 or more) to the callback."
        )
    return int(steps)


def _too_short(steps: float, rounds: int, needed: int, other_advice: str) -> ConfigError:
    return ConfigError(
        f"The trainer would stop after {steps:g} steps, but the swarm's {rounds} rounds take "
        f"{needed}: let it train longer{other_advice}. It stops after the last round."
    )
