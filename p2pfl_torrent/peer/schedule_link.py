"""What the schedules of `attach` and the callbacks need from a peer beyond its public methods."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeVar, cast

from p2pfl_torrent.core.errors import PeerStoppedError
from p2pfl_torrent.core.lifecycle.ending import Ending
from p2pfl_torrent.core.program.advice import Advice
from p2pfl_torrent.core.program.resumption import KeptTraining
from p2pfl_torrent.core.program.step_plan import PlanHistory
from p2pfl_torrent.core.round_report import RoundReport
from p2pfl_torrent.core.value_sums.origins import TrainerPhase
from p2pfl_torrent.learning.class_labels import has_private_head
from p2pfl_torrent.learning.corrections.corrected_steps import CorrectedSteps
from p2pfl_torrent.learning.state import Module
from p2pfl_torrent.learning.weight_sample import WeightSample
from p2pfl_torrent.peer.call_origins import CallOrigins
from p2pfl_torrent.peer.joining.site_return import Program
from p2pfl_torrent.peer.model.local_model import LocalModel
from p2pfl_torrent.peer.model.network_thread import NetworkThread
from p2pfl_torrent.peer.model.same_values import meanings
from p2pfl_torrent.peer.outputs.replaced_model import ReplacementWatch
from p2pfl_torrent.peer.peer_runner import PeerRunner
from p2pfl_torrent.peer.progress_output import ProgressOutput
from p2pfl_torrent.peer.restart import Restart
from p2pfl_torrent.store import StoreError
from p2pfl_torrent.store.restart_files import load_plans, save_plans

T = TypeVar("T")

SiteCall = Callable[[str, Callable[[], Any], Any], Any]
"""Runs a function at rank 0 and returns its result at every rank, as ``SiteRanks.call``."""


@dataclass(frozen=True, slots=True)
class SiteParts:
    """The parts of a `Peer`. In a site with several processes, only rank 0 has them."""

    model: LocalModel
    runner: PeerRunner
    restart: Restart
    output: ProgressOutput
    thread: NetworkThread


class ScheduleLink:
    """A schedule's access to a `Peer` or a `DistributedPeer`. It is not for users' programs.

    Every rank makes the same calls, and gets the same answers.

    Args:
        call: by default, the site has one process.
        steps: this rank's, if the site has several.

    Attributes:
        parts: None at ranks other than 0.
        leave: leaves the swarm in order. ``restore_weights`` still works afterwards.
        result_warnings: what the program's last line repeats. Only rank 0 prints it.
        reports: the schedule's list, for ``correct_report``.
    """

    def __init__(
        self,
        parts: SiteParts | None,
        origins: CallOrigins,
        leave: Callable[[], None],
        call: SiteCall = lambda name, function, kind: function(),
        steps: CorrectedSteps | None = None,
    ) -> None:
        self.parts = parts
        self._origins = origins
        self._call = call
        self._steps = steps if parts is None else parts.model.steps
        self.leave = leave
        self.reports: list[RoundReport] = []
        self.result_warnings = [] if parts is None else parts.runner.feed.warnings.about_result

    def set_phase(self, phase: TrainerPhase) -> None:
        """Record whether a schedule runs, which also tells the sums in its hooks from others."""
        self._origins.trainer = phase
        if self.parts is not None:
            self.parts.runner.member.set_schedule(is_running=phase is not TrainerPhase.ENDED)

    def set_advice(self, advice: Advice) -> None:
        """Word the peer's advice with these phrases from now on."""
        if self.parts is not None:
            self.parts.runner.feed.advice = advice

    def place_rounds(self) -> None:
        """Record that the schedule, and not the program, decides where rounds end."""
        if self.parts is not None:
            self.parts.model.copy_check.knows_rounds = False

    def expect_metrics_every(self, rounds: int) -> None:
        """As ``SwarmMember.expect_metrics_every``."""
        if self.parts is not None:
            self.parts.runner.member.expect_metrics_every(rounds)

    def check_round_length(self, steps: int) -> None:
        """As ``RoundWork.check_length``, and issue the warning."""
        if self.parts is not None:
            self.parts.runner.member.work.check_length(steps)
            self.parts.runner.feed.warnings.issue()

    def warn_of_whole_rounds(self, reason: str) -> None:
        """As ``RoundWork.warn``, and issue the warning."""
        if self.parts is not None:
            self.parts.runner.member.work.warn(reason)
            self.parts.runner.feed.warnings.issue()

    def compare_classes(self, classes: Mapping[Any, Any] | None) -> None:
        """Begin the ``ClassCheck``, unless the head is private, or the classes are agreed on."""
        if self.parts is None or not classes:
            return
        model, runner = self.parts.model, self.parts.runner
        if model.knows_data_classes or not runner.config.bittorrent.enable:
            return
        if not has_private_head(model.model, model.spec, len(classes)):
            for _, text in meanings(None, {"class_to_idx": classes}):
                runner.call_soon(runner.member.classes.begin, text, len(classes))

    def watch_final_model(self, model: Module) -> ReplacementWatch | None:
        """Begin to watch the model, once the peer has left; None where nothing is printed."""
        parts = self.parts
        if parts is None or not (parts.output.is_on and parts.runner.config.bittorrent.enable):
            return None
        spec = parts.model.spec
        trained = {each.name for each in spec.tensors}.difference(spec.frozen)
        return ReplacementWatch(WeightSample(model, trained).is_changed, self.result_warnings)

    def print(self, text: str) -> None:
        """Print a line at rank 0, if progress is shown."""
        if self.parts is not None:
            self.parts.output.print(text)

    def print_corrections(self) -> None:
        """Print the plan's lines on the corrections for unlike data, if any is in force."""
        if self.parts is not None:
            for line in self.parts.model.corrections.plan_lines():
                self.print(f"  {line}")

    def expect_checkpoint(self, round_of: Callable[[int, int, PlanHistory | None], int]) -> None:
        """Set ``Restart.checkpoint_round``, before joining.

        The function also gets the swarm's number of rounds, and the result of ``load_plans``.
        """
        if self.parts is not None:
            runner = self.parts.runner
            self.parts.restart.checkpoint_round = lambda round: round_of(
                round, runner.config.rounds, load_plans(runner.local.state_dir)
            )

    def expect_steps(self, steps: int) -> None:
        """As ``PeerRunner.expect_steps``."""
        if self.parts is not None:
            self.parts.runner.expect_steps(steps)

    def describe_program(self, samples: int | None, step: int) -> None:
        """Set ``PeerRunner.program``, before joining."""
        if self.parts is not None:
            self.parts.runner.program = Program(samples, step)

    def check_model(self) -> None:
        """Raise ConfigError if the model no longer has the tensors that the peer exchanges."""
        self._ask("attach", lambda parts: bool(parts.model.arrays()), bool)

    def use_optimizer(self, optimizer: object, *, trains: bool) -> None:
        """Correct the steps of a trainer's optimizers; with None, of those that the peer has."""
        is_new = self._steps is not None and self._steps.use(optimizer)

        def follow(parts: SiteParts) -> None:
            parts.model.check_optimizer(optimizer)
            parts.model.corrections.follow_optimizer(is_new=is_new, trains=trains)
            parts.runner.feed.warnings.issue()

        self._ask("attach", follow, None)

    def has_other_start(self) -> bool:
        """Whether the run began with a model that computes other outputs than this site's."""
        return self._ask("attach", lambda parts: parts.runner.has_other_start, bool)

    def has_trained(self) -> bool:
        """Whether an optimizer of the model has taken a step in this round, at rank 0."""
        return self.parts is not None and self.parts.model.watch.has_trained

    def at_first_rank(self, function: Callable[[], T], kind: Any) -> T:
        """Return at every rank what a function returns at rank 0; ``kind`` is its type."""
        return self._ask("step", lambda _: function(), kind)

    def kept_training(self) -> KeptTraining:
        """As ``Restart.kept_training``."""
        return self._ask("attach", lambda parts: parts.restart.kept_training(), KeptTraining)

    def has_unfinished(self, round: int) -> bool:
        """As ``Restart.has_unfinished``."""
        return self._ask("attach", lambda parts: parts.restart.has_unfinished(round), bool)

    def follows_checkpoint(self, round: int) -> bool:
        """As ``Restart.follows_checkpoint``."""
        return self._ask("attach", lambda parts: parts.restart.follows_checkpoint(round), bool)

    def give_up_round(self) -> Ending | None:
        """Load the last aggregate if the rounds end for lack of members, and return that ending."""

        def give_up(parts: SiteParts) -> Ending | None:
            member = parts.runner.member
            if member.ending is not None:
                parts.model.corrections.close()
                parts.model.reset(member.start_weights())
            return member.ending

        return self._ask("exchange", give_up, Ending | None)

    def resume_unfinished(self) -> None:
        """As ``Restart.resume_unfinished``."""
        self._ask("attach", lambda parts: parts.restart.resume_unfinished(), None)

    def load_plans(self) -> PlanHistory | None:
        """Return the plans of this site's earlier starts, if its state directory has any."""

        def load(parts: SiteParts) -> PlanHistory | None:
            state_dir = parts.runner.state_dir
            return None if state_dir is None else load_plans(state_dir)

        return self._ask("attach", load, PlanHistory | None)

    def save_plans(self, history: PlanHistory) -> None:
        """Keep the plans for the next start."""
        if (state_dir := self.state_dir) is not None:
            with suppress(StoreError):  # such as a full disk, which the peer reports
                save_plans(state_dir, history)

    @property
    def state_dir(self) -> Path | None:
        """The running peer's state directory, also a temporary one; None at a further rank."""
        return None if self.parts is None else self.parts.runner.state_dir

    def hold_reports(self, *, is_on: bool) -> None:
        """Choose whether a report without scores waits for ``release_report``."""
        if self.parts is not None:
            self.parts.runner.member.reports.waits_for_scores = is_on

    def release_report(self, report: RoundReport) -> None:
        """Print and log the last report, with the scores that it has by now."""
        if self.parts is not None:
            runner = self.parts.runner
            runner.call_soon(runner.member.reports.release, report)
            self.parts.output.show_round(report, is_complete=True)

    def correct_report(self, adopted: RoundReport | None) -> None:
        """Replace the last report with ``Departure.adopted``, if it is of that round."""
        if adopted is not None and self.reports and self.reports[-1].round == adopted.round:
            self.reports[-1] = adopted

    def interrupted_by(self, is_stopping: Callable[[], bool]) -> AbstractContextManager[None]:
        """As ``NetworkThread.interrupted_by``. Calls then raise PeerStoppedError at every rank."""
        return (
            nullcontext() if self.parts is None else self.parts.thread.interrupted_by(is_stopping)
        )

    def is_interrupted(self) -> bool:
        """Whether ``interrupted_by`` has stopped the peer; False if a rank has failed."""
        with suppress(PeerStoppedError):
            return self._ask("exchange", lambda parts: parts.thread.is_interrupted, bool)
        return False

    def set_away(self, *, is_away: bool) -> bool:
        """Choose whether the others wait for this site after it leaves; return rank 0's choice."""

        def choose(parts: SiteParts) -> bool:
            parts.thread.is_away = is_away or parts.thread.is_interrupted
            return parts.thread.is_away

        return self._ask("attach", choose, bool)

    def _ask(self, name: str, function: Callable[[SiteParts], T], kind: Any) -> T:
        def run() -> T:
            assert self.parts is not None, "only rank 0 runs this"
            return function(self.parts)

        return cast("T", self._call(name, run, kind))
