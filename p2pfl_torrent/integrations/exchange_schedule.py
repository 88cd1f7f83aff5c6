"""Decides when a loop or a trainer exchanges the model, and where it resumes."""

import atexit
import math
import os
import sys
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from pathlib import Path
from typing import Any

from p2pfl_torrent.config import PeerConfig
from p2pfl_torrent.config.open_keys import proposes_rounds, with_rounds
from p2pfl_torrent.core.errors import ConfigError, PeerStoppedError
from p2pfl_torrent.core.lifecycle.ending import Ending
from p2pfl_torrent.core.program.advice import Advice
from p2pfl_torrent.core.program.resumption import Weights, decide_resumption
from p2pfl_torrent.core.program.step_plan import PlanHistory, StepPlan
from p2pfl_torrent.core.round_report import RoundReport
from p2pfl_torrent.core.value_sums.origins import TrainerPhase
from p2pfl_torrent.integrations.plan_text import describe_plan, describe_resumption
from p2pfl_torrent.integrations.program_end import ProgramEnd
from p2pfl_torrent.integrations.round_counts import how_to_set_rounds
from p2pfl_torrent.integrations.training import Training, check_training
from p2pfl_torrent.peer import DistributedPeer, Peer
from p2pfl_torrent.peer.entry_point import PeerPlan
from p2pfl_torrent.peer.joining.site_return import Program
from p2pfl_torrent.peer.model.same_values import with_data_classes
from p2pfl_torrent.peer.output_link import OutputLink
from p2pfl_torrent.peer.outputs.departures import describe_open_round, how_to_export
from p2pfl_torrent.peer.outputs.replaced_model import ReplacementWatch
from p2pfl_torrent.peer.outputs.user_warnings import warn_user
from p2pfl_torrent.peer.restart_link import RestartLink
from p2pfl_torrent.peer.schedule_link import ScheduleLink
from p2pfl_torrent.wording import counted

SAVE_AGAIN = (
    "the last round has ended without a further step, so the checkpoint lacks its average: save "
    "the model after the training"
)

Loss = Callable[[], float | None]
"""Returns the mean loss of the steps since its last call."""

_joined: dict[ExchangeSchedule, tuple[int, threading.Thread]] = {}
"""The schedules that run a peer of their own, each with its trainer's process and thread."""


class ExchangeSchedule(ABC):
    """Divides a trainer's steps into rounds, and exchanges the model at the end of each.

    Rounds end where the `StepPlan` says, if the trainer plans steps for all rounds.

    Args:
        peer: a peer that has joined, or the configuration of one to run during the training.
        num_samples: the update's weight in the average; None for the size of the training set.

    Attributes:
        reports: the reports of all rounds so far.
        step_count: the trainer's steps, with those that it has skipped.
        ending: why this site's rounds have ended; None while they go on.
        may_shorten: whether ``federate.min_work`` lets this site end rounds early.
    """

    def __init__(self, peer: Peer | DistributedPeer | PeerConfig, num_samples: int | None) -> None:
        self._joins = isinstance(peer, PeerConfig)
        self.config = peer if isinstance(peer, PeerConfig) else peer.config
        self._peer = None if isinstance(peer, PeerConfig) else peer
        self._peer_plan: PeerPlan | None = None  # set by `_make_plan` at the latest
        self._num_samples = num_samples
        self._training: Training  # from `begin` on
        self._plan: StepPlan
        self._rounds: Iterator[int]
        self._state_dir: Path | None = None  # the peer's, also a temporary one
        self._stored: PlanHistory | None = None  # from before this start
        self._round = self._round_begin = self._round_end = 0
        self._first_step = 0  # the checkpoint's, in the current plan
        self._kept_steps = 0  # of the current round, from before a restart
        self._is_reported = False  # whether the peer has the progress of the step to be counted
        self._evaluated: dict[str, float] = {}
        self._has_finished_before = False
        self._has_own_training = False  # whether the model had any when the round began
        self._has_unshared = False  # whether an exchange of this round would share that training
        self._may_repeat = True  # whether the program can train a round again that stays open
        self._result_warnings: list[str] = []
        self._final_model: ReplacementWatch | None = None
        self.reports: list[RoundReport] = []
        self.step_count = 0
        self.ending: Ending | None = None
        self.may_shorten = False

    @property
    def is_over(self) -> bool:
        """Whether this site's rounds have ended in any way, so that training should stop."""
        return self.ending is not None

    @property
    def peer(self) -> Peer | DistributedPeer:
        """The peer, once the training has begun; PeerStoppedError before and after it."""
        if self._peer is None:
            raise PeerStoppedError(
                "This callback has a peer only while the trainer trains. For calls before or after "
                "that, join in a with block, and give the callback that peer."
            )
        return self._peer

    @property
    def _link(self) -> ScheduleLink:
        return self.peer.schedule_link

    @property
    def _output(self) -> OutputLink:
        return self.peer.output_link

    @property
    def _restart(self) -> RestartLink:
        return self.peer.restart_link

    # --- the beginning -----------------------------------------------------------------------

    def begin(self, training: Training) -> None:
        """Join the swarm if need be, and bring the model and the trainer to the current round.

        Raises:
            ConfigError: the trainer's settings do not fit the swarm's.
        """
        self._training = training
        self.step_count = training.step
        self.ending = None
        self._has_own_training = False
        self._has_unshared = False
        self._round = 0
        check_training(training, None if self._joins else self._peer)
        self._plan = self._make_plan()
        self.may_shorten = self.config.federate.min_work < 1 and self.config.bittorrent.enable
        if self._joins:
            self._join()
        else:
            self._stored = self._restart.load_plans()
        self._place_ends()
        self._state_dir = self._restart.state_dir
        places_rounds = self._plan.steps_per_round is None and self._plan.total > self._plan.rounds
        self._output.begin(self._advice(), self.reports)
        self._link.begin(places_rounds=places_rounds)
        self._link.compare_classes(training.classes)
        self._result_warnings = self._output.result_warnings
        try:
            self._link.use_optimizer(training.optimizer, trains=self._num_samples != 0)
            if self.may_shorten and self._num_samples != 0:
                self._link.check_round_length(self._plan.end_of(1))
                if reason := training.obstacle(self._plan):
                    self._keep_whole_rounds(reason)
            self._rounds = self.peer.rounds()
            with self._waiting(self.peer):
                self._resume()
            self._has_finished_before = self.is_over
        except BaseException:
            self.close()
            raise

    @abstractmethod
    def _make_plan(self) -> StepPlan:
        """Return the plan for ``_training``; ConfigError if that does not fit the rounds."""

    @abstractmethod
    def _known_stops(self) -> Sequence[int]:
        """Return the steps after which the program is known to validate or save."""

    def _place_ends(self) -> None:
        """Let rounds end at ``_known_stops``, or where they did before a restart."""
        plan = self._plan
        stored = None if self._stored is None else self._stored.current
        if stored is not None and replace(stored, samples=plan.samples, epoch=plan.epoch) == plan:
            self._plan = replace(stored, samples=plan.samples, epoch=plan.epoch)
        else:
            self._plan = self._stated_plan()

    def _stated_plan(self) -> StepPlan:
        """Return the plan that follows from what the program has stated, with no end moved."""
        plan = replace(self._plan, ends=(), pauses=(), has_spare=False)
        stops = self._known_stops()
        is_uneven = bool(stops) or plan.total < plan.rounds
        return plan.with_stops(stops) if is_uneven and plan.steps_per_round is None else plan

    def _follow(self, plan: StepPlan) -> None:
        """Take a plan whose rounds end elsewhere, and keep it for a restart."""
        if plan is not self._plan:
            self._plan = plan
            self._restart.save_plans(self._history)

    def _end_round_at(self, step: int, stops: Collection[int], *, adds_spare: bool) -> bool:
        """Let the current round end with this step, unless no round would be left for the rest.

        Args:
            step: the last one that was counted, or the next. All ranks must pass the same.
            stops: the steps that must go on ending a round.
            adds_spare: whether to keep a round in reserve for such a step near the end.
        """
        if self._plan.round_of(step) == self._round and not self._plan.ends_round(step):
            if (plan := self._plan.with_end(step, stops)) is None:
                return False
            self._follow(plan.with_spare_round(self._round, stops) if adds_spare else plan)
        elif self._round == self._plan.rounds and step < self._round_end:
            return False
        self._round_end = step
        return True

    @abstractmethod
    def _advice(self) -> Advice:
        """Return the phrases with which the peer's advice fits this caller."""

    @abstractmethod
    def _check_late_start(self, round: int) -> None:
        """Check a trainer that does not begin within the steps of the swarm's round."""

    def _waiting(self, peer: Peer | DistributedPeer) -> AbstractContextManager[None]:
        """Return the context of calls in which the peer may wait for long."""
        return nullcontext()

    def _resume(self) -> None:
        """Continue from the checkpoint if there is one, in the swarm's current round."""
        start = self.peer.statistics()
        self._first_step = self._step_to_resume(start.round)
        self._skip(self._first_step - self.step_count)
        self._begin_round()
        if self.is_over:
            self._undo_loading()
        else:
            self._resume_round()
        if start.round > self._plan.rounds:
            self._check_added_steps()
        else:
            self._check_added_rounds(start.round)
        if not self.is_over:
            self._print_plan()

    def _resume_round(self) -> None:
        """Carry out what ``decide_resumption`` returns for the current round."""
        step = self._first_step
        round = self._round
        resumption = decide_resumption(
            self._plan,
            step,
            round,
            self._restart.kept_training(),
            is_restart=self._stored is not None,
        )
        if resumption.is_ahead or self._training.total < self.planned_steps:
            self._check_late_start(round)
        self._has_own_training = resumption.weights is not Weights.START
        self._has_unshared = self._has_own_training
        if resumption.weights is Weights.START:
            self._undo_loading()
        elif resumption.weights is Weights.STORED:
            self._restart.resume_unfinished()
        else:
            self._kept_steps = step - self._plan.end_of(round - 1)
        if resumption.loses_training:
            warn_user(
                f"This site continues from the weights with which round {round} starts, so "
                f"it lacks the training of steps {self._plan.end_of(round - 1) + 1} to "
                f"{step}. To train the whole round, keep the site's state_dir, and "
                "start from a checkpoint that was saved between two rounds."
            )
        self._restart.save_plans(self._history)
        if resumption.exchanges:
            self._end_round(lambda: None)
            if self.ending is Ending.FINISHED:
                self._output.print(SAVE_AGAIN)
            elif not self.is_over and round < self._round <= self._plan.round_of(step):
                self._resume_round()

    @property
    def _history(self) -> PlanHistory:
        if self._stored is None:
            return PlanHistory(self._plan)
        return self._stored.followed_by(self._plan, self._training.step)

    def _checkpoint_round(self, round: int, rounds: int, stored: PlanHistory | None) -> int:
        """Return the round of the checkpoint's step, while the peer joins the swarm's round."""
        self._stored = stored
        self._take_rounds(rounds)
        self._place_ends()
        return self._plan.round_of(self._checkpoint_step(round))

    def _checkpoint_step(self, round: int) -> int:
        """Return the checkpoint's step in the current plan, if the swarm is in this round."""
        return self._history.place(self._training.step, round)

    def _step_to_resume(self, round: int) -> int:
        """As ``_checkpoint_step``, but called once, at every rank, when the peer has joined."""
        return self._checkpoint_step(round)

    def _check_added_steps(self) -> None:
        """Warn if a finished run is resumed with more steps, but with no more rounds."""
        plan = self._plan
        done = plan.total
        if self._stored is None and self._restart.follows_checkpoint(plan.rounds + 1):
            done = self._training.step
        elif self._stored is not None and not self._history.is_resized:
            done = self._stored.current.total
        if done < plan.total:
            message = (
                f"This run has ended after step {done}, so steps {done + 1} to {plan.total} belong "
                "to no round, and will not count. To train them, "
                f"{how_to_set_rounds(math.ceil(plan.rounds * plan.total / done))}."
            )
            self._output.print(message)  # many programs hide warnings
            self._result_warnings.append(message)

    def _check_added_rounds(self, round: int) -> None:
        """Warn if a finished run is resumed with more rounds, but with no more steps."""
        if self._stored is None:
            return
        old = self._stored.current
        if round > old.rounds and self._first_step >= self._plan.total == old.total:
            lengthen = self._advice().lengthen_training
            message = (
                f"This site had done all its {old.total} steps, so it has trained nothing after "
                f"round {old.rounds}. To train on, raise `rounds` again{lengthen}."
            )
            self._output.print(message)  # many programs hide warnings
            self._result_warnings.append(message)

    @property
    def _knows_steps(self) -> bool:
        """False if the plan counts each epoch as one step, for lack of an estimate."""
        return True

    @property
    def _position(self) -> str:
        """How far the program has come, for a message."""
        return f"step {self.step_count} of {self.planned_steps}"

    def _print_plan(self) -> None:
        plan = self._plan
        if self._knows_steps:
            lines = describe_plan(plan, self.config, may_shorten=self.may_shorten)
        else:
            lines = [f"plan: {counted(plan.total, 'epoch')} in {counted(plan.rounds, 'round')}"]
        lines += [f"  {line}" for line in self._output.describe_corrections()]
        lines += describe_resumption(
            self._round,
            range(self.step_count + 1, self._round_end + 1),
            saved_step=self._training.step,
            first_step=self._first_step,
            is_restart=self._stored is not None,
            knows_steps=self._knows_steps,
        )
        for line in lines:
            self._output.print(line)

    def _warn_of_result(self, message: str) -> None:
        """Warn once that the result may not be the swarm's model, and again in the last line."""
        if message not in self._result_warnings:
            self._result_warnings.append(message)
            warn_user(message)

    def stranding_error(self) -> PeerStoppedError | None:
        """Return the error for a run that is unfinished because other sites have stayed away."""
        if self.ending is not Ending.STRANDED:
            return None
        round = self.reports[-1].round
        message = (
            f"This site has stopped after {self._position}, because other sites have stayed away "
            f"in round {round} of {self._plan.rounds}. To resume, start all sites again, with "
            "their checkpoints if they have any."
        )
        if round == 1:
            return PeerStoppedError(f"{message} No round has an average yet.")
        if self._state_dir is None:  # the first rank has it
            return PeerStoppedError(message)
        is_temporary = not self.config.storage.state_dir
        average = f"the average of round {round - 1}"
        advice = how_to_export(average, self._state_dir, is_temporary=is_temporary)
        return PeerStoppedError(f"{message} {advice}")

    def _count_samples(self) -> int:
        if self._num_samples is not None:
            return self._num_samples
        if (found := self._training.samples()) is None:
            raise ConfigError(
                "The training set has no length: pass num_samples=... to the callback."
            )
        if found.doubt and self.config.bittorrent.enable:
            raise ConfigError(
                f"The callback cannot count this site's samples, because {found.doubt}. Their "
                "number is the site's weight in the average: pass num_samples=... to the callback."
            )
        return found.count

    def _missed_steps(self, round: int) -> int:
        """Return the steps to skip: none if past rounds only end later in an extended training."""
        missed = self._plan.end_of(round - 1) - self.step_count
        if self._stored is None:  # then only a short last round can have become longer
            is_extended = missed < (self._plan.steps_per_round or math.inf)
        else:
            is_extended = not self._history.is_resized
        return (
            0 if missed > 0 and is_extended and self._restart.follows_checkpoint(round) else missed
        )

    def _skip(self, steps: int) -> None:
        if steps:
            self._training.skip(steps)
            self.step_count += steps

    def _join(self) -> None:
        if self._peer is not None and self._peer.model is self._training.model:
            # The trainer begins again after an error, for instance with a smaller batch.
            if proposes_rounds(self.config):
                self._take_rounds(self._peer.config.rounds)
            return
        self.close()
        _close_abandoned()
        assert self._peer_plan is not None
        options = self._peer_plan.options
        same = with_data_classes(options.get("same"), self._training.classes)
        peer = replace(self._peer_plan, options={**options, "same": same}).make_peer()
        found = self._training.samples() if self._num_samples is None else None
        samples = self._num_samples if found is None else found.count
        program = Program(samples, self._training.step)
        peer.restart_link.describe_program(program, self._plan.total, self._checkpoint_round)
        with self._waiting(peer):
            self._peer = peer.__enter__()
        self._take_rounds(peer.config.rounds)
        _joined[self] = os.getpid(), threading.current_thread()
        # Not every trainer tells its callbacks of an error.
        atexit.register(self._at_exit, os.getpid(), ProgramEnd())
        self._stored = peer.restart_link.load_plans()  # now at every rank

    def _take_rounds(self, rounds: int) -> None:
        """Divide the steps among the swarm's rounds, which may not be those that were proposed."""
        self._plan = replace(self._plan, rounds=rounds)
        self.config = with_rounds(self.config, rounds)

    def _undo_loading(self) -> None:
        """Undo what was loaded into the model since the peer joined."""
        is_new = self._round == 1 and not self._training.step
        if is_new and not self._joins:
            return  # the program may have loaded pretrained weights, and nothing is lost
        if self.peer.restore_weights() and not self._training.step and not self._joins:
            warn_user(
                "The model was changed after the peer had joined, so the swarm's weights were "
                "loaded again. Load other weights before you create the peer."
            )

    def _next_drawn_round(self) -> int | None:
        """Return the next round in which this site trains, and sit out those before it.

        If there is none, it sets ``ending``.
        """
        while (round := next(self._rounds, None)) is not None:
            if self.peer.is_drawn and self._plan.has_steps(round):
                return round
            self._sit_out()
            if self.is_over:
                return None
        self.ending = Ending.FINISHED
        return None

    def _begin_round(self) -> None:
        """Skip the steps of rounds that were missed, and decide at which step this round ends.

        The swarm decides the round, but the trainer stops at its own last step. The rounds must
        therefore end where the plan says, so that the last step also ends the last round.
        """
        round = self._next_drawn_round()
        total = self._training.total
        # A round is repeated if it has stayed open for lack of members.
        is_repeated = round == self._round
        self._round = round or 0
        self._kept_steps = 0
        self._evaluated = {}
        if round is None:
            return
        plans_all = total >= self.planned_steps
        planned_end = self._plan.end_of(round)
        end: float = self.step_count + self._plan.end_of(1)  # after a round of the usual length
        if plans_all and self.step_count < planned_end:
            # The usual case. Skipping also brings the learning rate to where the others have it.
            self._skip(max(0, self._missed_steps(round)))
            end = planned_end
        elif not is_repeated:
            # The site is ahead of the plan, or its trainer has fewer steps than the plan. This
            # round is shortened, so that the later ones keep their steps.
            later_steps = self.planned_steps - planned_end
            end = min(end, total - later_steps)
        end = min(end, total)
        self._round_begin = self.step_count
        # Only ``step`` notices that a round is due, so the end must lie ahead.
        self._round_end = max(int(end), self.step_count + 1)

    # --- rounds ------------------------------------------------------------------------------

    @property
    def is_between_rounds(self) -> bool:
        """Whether a round has begun, and none of its steps is done."""
        return not self.is_over and self.step_count == self._round_begin

    @property
    def shares_validation(self) -> bool:
        """Whether a validation would be shared now. All sites must score the same rounds."""
        is_due = (self._round - 1) % self.config.federate.evaluate_every == 0
        return self.is_between_rounds and is_due

    @property
    def has_aggregate(self) -> bool:
        """Whether the model is the swarm's, without training that only this site has."""
        return (self.is_over or self.is_between_rounds) and not self._has_own_training

    @property
    def planned_steps(self) -> int:
        """The steps of all rounds."""
        return self._plan.total

    @property
    def is_last_step(self) -> bool:
        """Whether the next call of ``step`` ends a round."""
        return not self.is_over and self.step_count + 1 >= self._round_end

    def shorten_if_due(self) -> int:
        """Make the step that ``step`` is about to count the round's last, if the round is due.

        Returns:
            The number of steps that this skips. The caller must advance its trainer by them.
        """
        if not self.may_shorten or self.is_over:
            return 0
        begin = self._round_begin - self._kept_steps
        self.peer.progress(self.step_count + 1 - begin, self._round_end - begin)
        self._is_reported = True
        if self.is_last_step or not self.peer.is_due:
            return 0
        skipped = self._round_end - self.step_count - 1
        if not self._may_skip(skipped):
            return 0
        self.step_count += skipped
        return skipped

    def _keep_whole_rounds(self, reason: str) -> None:
        """Take all steps from now on, and warn of the reason."""
        self.may_shorten = False
        self._link.warn_of_whole_rounds(reason)

    def _may_skip(self, steps: int) -> bool:
        """Whether the trainer can skip so many steps now. All ranks must get the same answer."""
        return True

    def step(self, loss: Loss) -> bool:
        """Count one step. Returns ``is_over``.

        Args:
            loss: called at the end of a round, for its report.
        """
        if self.is_over:
            if self._has_finished_before:  # a trainer may take a step before it can be stopped
                self.peer.restore_weights()
            return True
        self.step_count += 1
        if not self._is_reported:
            begin = self._round_begin
            self.peer.progress(self.step_count - begin, self._round_end - begin)
        self._is_reported = False
        self._end_round_if_due(loss)
        return self.is_over

    def _end_round_if_due(self, loss: Loss) -> None:
        is_last = self.step_count == self._training.total
        if self.step_count >= self._round_end:
            self._end_round(loss)
            if is_last:
                self._finish_rounds(loss)

    def _finish_rounds(self, loss: Loss) -> None:
        """Exchange the rounds for which a repeated round or a restart has left no steps."""
        while not self.is_over:
            round = self._round
            self._end_round(loss)
            if self._round == round and not self.is_over:
                self.ending = Ending.STRANDED

    def _end_round(self, loss: Loss, *, is_trained: bool = True) -> None:
        value = loss()
        metrics = self._evaluated | ({} if value is None else {"loss": value})
        report = self._exchange(self._count_samples(), metrics) if is_trained else self._sit_out()
        self._go_on_after(report, is_underway=self.config.federate.overlap)

    def _go_on_after(self, report: RoundReport, *, is_underway: bool) -> None:
        """Begin the next round, and record what the model has beside the swarm's weights."""
        is_solo = self._is_solo(report)
        is_open = is_solo and report.next_round == report.round
        self._has_unshared = is_open and not hides_updates(self.config)
        if not self.is_over:
            self._begin_round()
        if self.ending is None:
            self._has_own_training = is_solo or (is_underway and self.config.bittorrent.enable)
        else:
            self._has_own_training = is_solo and self.ending is Ending.FINISHED

    def _sit_out(self) -> RoundReport:
        return self._exchange(0, {})

    def _exchange(self, samples: int, metrics: Mapping[str, float]) -> RoundReport:
        return self._review(self.peer.exchange(samples, metrics))

    def _review(self, report: RoundReport) -> RoundReport:
        """Keep a report, and set ``ending`` if its round stays open for lack of members."""
        self.reports.append(report)
        if self._is_solo(report) and report.next_round == report.round:
            has_steps = self._may_repeat and self.step_count < self._training.total
            self.ending = self._link.give_up_round(can_repeat=has_steps)
        if self.ending is not None:
            warning = describe_open_round(self.ending, report.round, self._plan.rounds)
            if not self.config.storage.state_dir:  # nothing records that the round is still open
                warning += " This site has no state directory, so start it without a checkpoint."
            self._warn_of_result(warning)
        return report

    def _is_solo(self, report: RoundReport) -> bool:
        if not self.config.bittorrent.enable:
            return False
        return report.solo or (report.alone and report.members == 1)

    def evaluated(self, metrics: Mapping[str, Any]) -> None:
        """Keep the shared metrics of a validation, if it was due and of the swarm's model."""
        if self.shares_validation:
            shared = self.config.federate.shared_metrics
            self._evaluated |= {name: metrics[name] for name in shared if name in metrics}

    # --- the end -----------------------------------------------------------------------------

    def close(self, cause: BaseException | None = None) -> None:
        """Leave the swarm at once, if this schedule has joined it and not left.

        Args:
            cause: by default the exception that is being handled, or else a stop.
        """
        self._unregister()
        if self._peer is not None:
            self._link.set_phase(TrainerPhase.ENDED)
        if self._joins and self._peer is not None:
            peer, self._peer = self._peer, None
            cause = cause or sys.exc_info()[1] or SystemExit()
            peer.__exit__(type(cause), cause, None)

    def _watch_final_model(self, peer: Peer | DistributedPeer) -> None:
        if self.ending is Ending.FINISHED:
            self._final_model = peer.output_link.watch_final_model(peer.model)

    def allow_tuning(self) -> None:
        """Record that the program changes the model on purpose from now on."""
        if self._final_model is not None:
            self._final_model.end()

    def _release_optimizer(self) -> None:
        """Keep no optimizer alive after the training, also not through its scheduler."""
        self._peer_plan = None
        self._training = replace(self._training, optimizer=None, skip=lambda steps: None)

    def _at_exit(self, process: int, end: ProgramEnd) -> None:
        if process == os.getpid():  # a forked child would wait for a thread that it lacks
            self._close_at_exit(end.cause())

    def _close_at_exit(self, cause: BaseException) -> None:
        self.close(cause)

    def abandon(self) -> None:
        """Close this schedule, since the program has begun another one in its place."""
        self.close()

    def _unregister(self) -> None:
        atexit.unregister(self._at_exit)
        _joined.pop(self, None)


def hides_updates(config: PeerConfig) -> bool:
    """Whether updates get masks or noise, so that none may be without training."""
    return config.federate.secure_sums or config.privacy.noise_multiplier > 0


def _close_abandoned() -> None:
    """Close the peers of trainers that an error has ended, as in a notebook's interrupted cell."""
    for schedule, (process, thread) in list(_joined.items()):
        has_ended = thread is threading.current_thread() or not thread.is_alive()
        if has_ended and process == os.getpid():  # a forked child has only a copy of the peer
            schedule.abandon()
