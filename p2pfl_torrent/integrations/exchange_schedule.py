"""Decides when a trainer that runs its own loop exchanges the model."""

from __future__ import annotations

import atexit
import math
import os
import sys
import threading
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from p2pfl_torrent.config import ConfigSource, PeerConfig, combine_sources
from p2pfl_torrent.core.errors import ConfigError, PeerStoppedError, quoted
from p2pfl_torrent.core.round_report import RoundReport
from p2pfl_torrent.core.value_sums.origins import TrainerPhase
from p2pfl_torrent.integrations.program_end import ProgramEnd
from p2pfl_torrent.integrations.sample_counts import SampleCount
from p2pfl_torrent.learning.optimizers import Optimizers
from p2pfl_torrent.learning.rank_group import count_ranks
from p2pfl_torrent.learning.state import Module
from p2pfl_torrent.peer import DistributedPeer, Peer
from p2pfl_torrent.peer.outputs.departures import STOP_TOGETHER
from p2pfl_torrent.peer.outputs.user_warnings import warn_user
from p2pfl_torrent.peer.schedule_link import ScheduleLink
from p2pfl_torrent.wording import counted

PEER_OPTIONS = ("evaluate", "calibration", "on_address", "show_progress", "same")

_joined: dict[ExchangeSchedule, tuple[int, threading.Thread]] = {}
"""The schedules that run a peer of their own, each with its trainer's process and thread."""


@dataclass(frozen=True, slots=True)
class Training:
    """What a trainer is about to do.

    Attributes:
        samples: counts the samples that the site trains on now; None if they have no length.
        epoch: steps per epoch; infinite if the trainer does not know.
        total: steps after which the trainer stops; infinite if it has no limit.
        processes: number of processes that the trainer uses.
        step: steps that the trainer has done, according to the checkpoint that it has loaded.
        skip: advances the trainer's step and its schedule by so many steps.
    """

    model: Module
    samples: Callable[[], SampleCount | None]
    epoch: float
    total: float
    processes: int = 1
    step: int = 0
    skip: Callable[[int], object] = lambda steps: None
    optimizer: Optimizers | None = None
    uses_deepspeed: bool = False


class ExchangeSchedule:
    """Divides a trainer's steps into rounds, and exchanges the model at the end of each.

    Round r ends at step r times the steps of a round, if the trainer plans steps for all rounds.

    Args:
        peer: a peer that has joined, or the configuration of one to run during the training.
        steps_per_round: None for an epoch.
        num_samples: the update's weight in the average; None for the size of the training set.
        options: arguments for the peer that is made from a configuration.

    Attributes:
        reports: the reports of all rounds so far.
        step_count: the trainer's steps, with those that it has skipped.
        is_over: whether the swarm's last round is over, so that training should stop.
    """

    def __init__(
        self,
        peer: Peer | DistributedPeer | ConfigSource,
        steps_per_round: int | None,
        num_samples: int | None,
        options: Mapping[str, Any] | None = None,
    ) -> None:
        if isinstance(peer, (str, os.PathLike, Mapping)):
            peer = combine_sources(peer)
        self._joins = isinstance(peer, PeerConfig)
        if not self._joins and not isinstance(peer, (Peer, DistributedPeer)):
            raise ConfigError(f"The callback got {quoted(peer)}: give it a PeerConfig or a Peer.")
        self._options = dict(options or {})
        for name in self._options:
            if not self._joins or name not in PEER_OPTIONS:
                raise ConfigError(
                    f"This callback takes no {name}: give it to a Peer, and pass that."
                )
        self.config = peer if isinstance(peer, PeerConfig) else peer.config
        self._peer = None if isinstance(peer, PeerConfig) else peer
        self._steps_per_round = steps_per_round
        self._num_samples = num_samples
        self._training: Training  # from `begin` on
        self._rounds: Iterator[int]
        self._has_doubted = False
        self._round = self._round_begin = self._round_end = 0
        self._steps = steps_per_round or 1
        self._evaluated: dict[str, float] = {}
        self._has_finished_before = False
        self._has_own_training = False  # whether the model had any when the round began
        self._result_warnings: list[str] = []
        self.reports: list[RoundReport] = []
        self.step_count = 0
        self.is_over = False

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

    # --- the beginning -----------------------------------------------------------------------

    def begin(self, training: Training) -> None:
        """Join the swarm if need be, and bring the model and the trainer to the current round.

        Raises:
            ConfigError: the trainer's settings do not fit the swarm's.
        """
        self._training, self.step_count = training, training.step
        self._check_trainer()
        self._measure_round()
        if self._joins:
            self._check_steps_left(1, training.total)
            self._join()
        self._link.set_phase(TrainerPhase.RUNNING)
        self._result_warnings = self._link.result_warnings
        try:
            self.peer.schedule_link.use_optimizer(training.optimizer)
            self._rounds = self.peer.rounds()
            self._begin_round(is_first=True)
            self._has_finished_before = self.is_over
            self._restore_start()
            if not self.is_over:
                self._print_plan()
        except BaseException:
            self.close()
            raise

    def _print_plan(self) -> None:
        rounds, steps = self.config.federate.total_round_num, self.planned_steps
        first, last = self._steps_until(1), steps - self._steps_until(rounds - 1)
        self._link.print(
            f"plan: {counted(steps, 'step')} in {counted(rounds, 'round')} of "
            f"{'' if first == last else 'up to '}{counted(max(first, last), 'step')}"
        )
        if self.config.bittorrent.enable and (self.config.federate.overlap or steps > rounds):
            which = "the last round" if self.config.federate.overlap else "a round"
            self._link.print(f"  the model is the swarm's only at the end of {which}")
        if self.step_count:
            skipped = self.step_count - self._training.step
            self._link.print(
                f"  continues with steps {self.step_count + 1} to {self._round_end} in round "
                f"{self._round}" + (f", and skips {counted(skipped, 'step')}" if skipped else "")
            )

    def _warn_of_result(self, message: str) -> None:
        """Warn once that the result may not be the swarm's model, and again in the last line."""
        if message not in self._result_warnings:
            self._result_warnings.append(message)
            warn_user(message)

    def _check_trainer(self) -> None:
        training, peer = self._training, self._peer
        if training.uses_deepspeed:
            problem = "DeepSpeed keeps copies of the weights, which undo each average: use FSDP2."
            if self._joins:
                raise ConfigError(problem)
            warn_user(problem)
        if self._joins and training.processes != count_ranks():
            raise ConfigError(
                f"The trainer uses {training.processes} processes, but torch.distributed has "
                f"{count_ranks()}: train with DDP or FSDP2 on all ranks, or in one process."
            )
        if self._joins or peer is None:
            return
        if training.processes > 1 and isinstance(peer, Peer):
            raise ConfigError(
                f"The trainer uses {training.processes} processes, but a Peer needs a single one: "
                "give the callback the configuration instead."
            )
        if not any(part is peer.model for part in training.model.modules()):
            raise ConfigError(
                "The trainer trains another model than the peer exchanges: pass the same to both."
            )
        if isinstance(peer, Peer):
            try:
                self._link.check_model()
            except ConfigError as error:
                raise ConfigError(
                    f"{error} The model was rebuilt after the peer was created, for instance with "
                    "an adapter: give the callback the configuration instead."
                ) from None

    def _measure_round(self) -> None:
        training = self._training
        steps = training.epoch if self._steps_per_round is None else self._steps_per_round
        if not 1 <= steps < math.inf:
            raise ConfigError(
                "A round has no known length: pass steps_per_round=... (1 or more) to the callback."
            )
        self._steps = int(steps)
        self._count_samples()

    def _count_samples(self) -> int:
        if self._num_samples is not None:
            return self._num_samples
        if (found := self._training.samples()) is None:
            raise ConfigError(
                "The training set has no length: pass num_samples=... to the callback."
            )
        if found.doubt and not self._has_doubted:
            self._has_doubted = True
            warn_user(
                f"This site counts with {found.count} samples, which may be wrong, because "
                f"{found.doubt}: pass num_samples=... to the callback."
            )
        return found.count

    def _check_steps_left(self, round: int, steps: float) -> None:
        rounds = self.config.federate.total_round_num - round + 1
        if steps < (needed := self.planned_steps - self._steps_until(round - 1)):
            raise ConfigError(
                f"The trainer would stop after {steps:g} steps, but the swarm's {rounds} rounds "
                f"take {needed}: let it train longer. It stops after the last round."
            )

    def _check_late_start(self, round: int) -> None:
        """Check a trainer that does not begin within the steps of the swarm's round."""
        self._check_steps_left(round, self._training.total - self.step_count)

    def _steps_until(self, round: int) -> int:
        """Return the steps of all rounds up to and including this one."""
        return round * self._steps

    def _missed_steps(self, round: int) -> int:
        return self._steps_until(round - 1) - self.step_count

    def _join(self) -> None:
        if self._peer is not None and self._peer.model is self._training.model:
            return  # the trainer begins again after an error, for instance with a smaller batch
        self.close()
        _close_abandoned()
        self._peer = self._make_peer().__enter__()
        _joined[self] = os.getpid(), threading.current_thread()
        # Not every trainer tells its callbacks of an error.
        atexit.register(self._at_exit, os.getpid(), ProgramEnd())

    def _make_peer(self) -> Peer | DistributedPeer:
        config = self.config
        if config.chunk.frozen == "auto":
            config = config.with_values(chunk__frozen="compare")
        return DistributedPeer(
            config, self._training.model, optimizer=self._training.optimizer, **self._options
        )

    def _restore_start(self) -> None:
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
        """Return the next round in which this site trains, and sit out those before it."""
        while (round := next(self._rounds, None)) is not None and not self.peer.is_drawn:
            self.reports.append(self.peer.exchange(0))
        return round

    def _begin_round(self, *, is_first: bool = False) -> None:
        """Skip the steps of rounds that were missed, and decide at which step this round ends."""
        round, steps, total = self._next_drawn_round(), self._steps, self._training.total
        is_repeated = round == self._round and not is_first
        self.is_over, self._round = round is None, round or 0
        self._evaluated = {}
        if round is None:
            return
        plans_all, planned_end = total >= self.planned_steps, self._steps_until(round)
        end: float = self.step_count + steps
        if plans_all and self.step_count < planned_end:
            if (missed := self._missed_steps(round)) > 0:
                self._training.skip(missed)
                self.step_count += missed
            end = planned_end
        elif not is_repeated:
            # With federate.overlap, a restart can be one round behind its checkpoint.
            if is_first and not (plans_all and self.step_count < self._steps_until(round + 1)):
                self._check_late_start(round)
            later_steps = self.planned_steps - planned_end
            end = min(end, total - later_steps)
        self._round_begin, self._round_end = self.step_count, max(int(end), self.step_count + 1)

    # --- rounds ------------------------------------------------------------------------------

    @property
    def is_between_rounds(self) -> bool:
        """Whether a round has begun, and none of its steps is done."""
        return not self.is_over and self.step_count == self._round_begin

    @property
    def has_aggregate(self) -> bool:
        """Whether the model is the swarm's, without training that only this site has."""
        return (self.is_over or self.is_between_rounds) and not self._has_own_training

    @property
    def planned_steps(self) -> int:
        """The steps of all rounds."""
        return self._steps_until(self.config.federate.total_round_num)

    @property
    def is_last_step(self) -> bool:
        """Whether the next call of ``step`` ends a round."""
        return not self.is_over and self.step_count + 1 >= self._round_end

    def step(self, loss: Callable[[], float | None]) -> bool:
        """Count one step. Returns True if the swarm's last round is over, so training should stop.

        Args:
            loss: called at the end of a round, for its report.
        """
        if self.is_over:
            if self._has_finished_before:  # a trainer may take a step before it can be stopped
                self.peer.restore_weights()
            return True
        self.step_count += 1
        self.peer.progress(self.step_count - self._round_begin, self._round_end - self._round_begin)
        if self.step_count >= self._round_end:
            self._end_round(loss)
        return self.is_over

    def _end_round(self, loss: Callable[[], float | None]) -> None:
        value = loss()
        metrics = self._evaluated | ({} if value is None else {"loss": value})
        self.reports.append(report := self.peer.exchange(self._count_samples(), metrics))
        is_shared, federate = self.config.bittorrent.enable, self.config.federate
        is_solo = is_shared and (report.solo or (report.alone and report.members == 1))
        if is_solo and report.next_round == report.round and self._link.give_up_round():
            self.is_over, self._has_own_training = True, False
            model = f"the model of round {report.round - 1}, which may lack their updates"
            self._warn_of_result(
                "Other sites have ended their training, so this site has discarded its own of "
                f"round {report.round} of {federate.total_round_num}, and ends with "
                f"{model if report.round > 1 else 'the start weights'}. "
                f"{STOP_TOGETHER} To go on, start all sites again."
            )
            return
        self._begin_round()
        self._has_own_training = is_solo or (is_shared and federate.overlap and not self.is_over)
        if is_solo and self.is_over:  # the peer has warned of this round
            self._result_warnings.append("Too few sites were left to average the last round.")

    def check_best_checkpoint(self) -> None:
        """Warn if a validation that chooses the best checkpoint is not of the swarm's model."""
        federate = self.config.federate
        is_misplaced = federate.overlap or not self.is_between_rounds
        if is_misplaced and self.config.bittorrent.enable and not self.is_over:
            advice = "Validate only after a multiple of steps_per_round, by default an epoch."
            self._warn_of_result(
                "The trainer validates this site's own training, so its best checkpoint may not be "
                "one of the swarm's models. "
                + ("With federate.overlap, use the final model." if federate.overlap else advice)
            )

    def evaluated(self, metrics: Mapping[str, Any]) -> None:
        """Keep the shared metrics of a validation, if it was of the swarm's model."""
        if self.is_between_rounds:
            shared = self.config.federate.shared_metrics
            self._evaluated |= {name: metrics[name] for name in shared if name in metrics}

    # --- the end -----------------------------------------------------------------------------

    def end(self) -> None:
        """Make sure that the model is the swarm's or warn; leave if this schedule has joined."""
        try:
            if not self.is_over:
                advice = STOP_TOGETHER
                if self.step_count >= self._training.total:
                    advice = "Repeated rounds have used its steps: start it again, with more steps."
                self._warn_of_result(
                    f"The trainer stopped in round {self._round} of "
                    f"{self.config.federate.total_round_num}, so its model is not the swarm's "
                    f"final one. {advice}"
                )
            elif self.peer.restore_weights():
                self._warn_of_result(
                    "The trainer changed the model after the last round, for instance by weight "
                    "averaging, so the swarm's final weights were loaded again. The trainer's "
                    "checkpoints may hold other weights: save the model after the training."
                )
            if self._joins:
                peer, self._peer = self.peer, None
                peer.__exit__(None, None, None)
        finally:
            self.close()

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

    def _at_exit(self, process: int, end: ProgramEnd) -> None:
        if process == os.getpid():  # a forked child would wait for a thread that it lacks
            self._close_at_exit(end.cause())

    def _close_at_exit(self, cause: BaseException) -> None:
        self.close(cause)

    def _unregister(self) -> None:
        atexit.unregister(self._at_exit)
        _joined.pop(self, None)


def _close_abandoned() -> None:
    """Close the peers of trainers that an error has ended, as in a notebook's interrupted cell."""
    for schedule, (process, thread) in list(_joined.items()):
        has_ended = thread is threading.current_thread() or not thread.is_alive()
        if has_ended and process == os.getpid():  # a forked child has only a copy of the peer
            schedule.close()
