"""What the schedules of `attach` and the callbacks need from a peer beyond its public methods."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext, suppress
from pathlib import Path
from typing import Any, TypeVar, cast

import trio

from p2pfl_torrent.core.advice import Advice
from p2pfl_torrent.core.errors import PeerStoppedError
from p2pfl_torrent.core.lifecycle.ending import Ending
from p2pfl_torrent.core.resumption import KeptTraining
from p2pfl_torrent.core.round_report import RoundReport
from p2pfl_torrent.core.step_plan import PlanHistory
from p2pfl_torrent.core.value_sums.places import TrainerPhase
from p2pfl_torrent.learning.corrections.corrected_steps import CorrectedSteps
from p2pfl_torrent.learning.state import Module
from p2pfl_torrent.learning.weight_sample import WeightSample
from p2pfl_torrent.peer.peer_parts import PeerParts
from p2pfl_torrent.peer.sum_result import CallOrigins
from p2pfl_torrent.runlog.sources.replaced_model import ReplacementWatch
from p2pfl_torrent.store import StoreError
from p2pfl_torrent.store.restart_files import load_plans, save_plans

T = TypeVar("T")

SiteCall = Callable[[str, Callable[[], Any], Any], Any]
"""Runs a function at rank 0 and returns its result at every rank, as ``SiteRanks.call``."""


class ScheduleLink:
    """A schedule's access to a `Peer` or a `DistributedPeer`. It is not for users' programs.

    Every rank makes the same calls, and gets the same answers.

    Args:
        parts: None at ranks other than 0.
        call: by default, the site has one process.
        steps: this rank's, if the site has several.

    Attributes:
        leave: leaves the swarm in order. ``restore_weights`` still works afterwards.
        result_warnings: what the program's last line repeats. Only rank 0 prints it.
        reports: the schedule's list, for ``correct_report``.
    """

    def __init__(
        self,
        parts: PeerParts | None,
        origins: CallOrigins,
        leave: Callable[[], None],
        call: SiteCall = lambda name, function, kind: function(),
        steps: CorrectedSteps | None = None,
    ) -> None:
        self._parts = parts
        self._origins = origins
        self._call = call
        self._steps = steps if parts is None else parts.model.steps
        self.leave = leave
        self.reports: list[RoundReport] = []
        self.result_warnings = [] if parts is None else parts.inner.feed.warnings.about_result

    def set_phase(self, phase: TrainerPhase) -> None:
        """Record whether a schedule runs, which also tells the sums in its hooks from others."""
        self._origins.trainer = phase
        if self._parts is not None:
            self._parts.inner.member.has_schedule = phase is not TrainerPhase.ENDED

    def set_advice(self, advice: Advice) -> None:
        """Word the peer's advice with these phrases from now on."""
        if self._parts is not None:
            self._parts.inner.feed.advice = advice

    def expect_metrics_every(self, rounds: int) -> None:
        """As ``SwarmMember.expect_metrics_every``."""
        if self._parts is not None:
            self._parts.inner.member.expect_metrics_every(rounds)

    def set_end_loss(self, loss: float | None) -> None:
        """Set ``LossCheck.end_loss`` for the next exchange."""
        if self._parts is not None:
            self._parts.inner.losses.end_loss = loss

    def check_round_length(self, steps: int) -> None:
        """As ``RoundWork.check_length``, and issue the warning."""
        if self._parts is not None:
            self._parts.inner.work.check_length(steps)
            self._parts.inner.feed.warnings.issue()

    def warn_of_whole_rounds(self, reason: str) -> None:
        """As ``RoundWork.warn``, and issue the warning."""
        if self._parts is not None:
            self._parts.inner.work.warn(reason)
            self._parts.inner.feed.warnings.issue()

    def compare_classes(self, classes: Mapping[Any, Any] | None) -> None:
        """As ``PeerParts.compare_classes``, if there are any."""
        if self._parts is not None and classes:
            self._parts.compare_classes(classes)

    def watch_final_model(self, model: Module) -> ReplacementWatch | None:
        """Begin to watch the model, once the peer has left; None where nothing is printed."""
        parts = self._parts
        if parts is None or not (parts.output.is_on and parts.inner.config.bittorrent.enable):
            return None
        spec = parts.model.spec
        trained = {each.name for each in spec.tensors}.difference(spec.frozen)
        return ReplacementWatch(WeightSample(model, trained).is_changed, self.result_warnings)

    def print(self, text: str) -> None:
        """Print a line at rank 0, if progress is shown."""
        if self._parts is not None:
            self._parts.output.print(text)

    def print_corrections(self) -> None:
        """Print the plan's lines on the corrections for unlike data, if any is in force."""
        if self._parts is not None:
            for line in self._parts.model.corrections.plan_lines():
                self.print(f"  {line}")

    def expect_checkpoint(self, round_of: Callable[[int, int, PlanHistory | None], int]) -> None:
        """Set ``PeerParts.checkpoint_round``, before joining.

        The function also gets the swarm's number of rounds, and the result of ``load_plans``.
        """
        if self._parts is not None:
            inner = self._parts.inner
            self._parts.checkpoint_round = lambda round: round_of(
                round, inner.total_rounds, load_plans(inner.local.state_dir)
            )

    def check_model(self) -> None:
        """Raise ConfigError if the model no longer has the tensors that the peer exchanges."""
        self._ask("attach", lambda parts: bool(parts.model.arrays()), bool)

    def use_optimizer(self, optimizer: object, *, trains: bool) -> None:
        """Correct the steps of a trainer's optimizers; with None, of those that the peer has."""
        is_new = self._steps is not None and self._steps.use(optimizer)
        self._ask(
            "attach",
            lambda parts: parts.follow_optimizer(optimizer, is_new=is_new, trains=trains),
            None,
        )

    def has_other_start(self) -> bool:
        """As ``PeerParts.has_other_start``."""
        return self._ask("attach", lambda parts: parts.has_other_start, bool)

    def kept_training(self) -> KeptTraining:
        """As ``PeerParts.kept_training``."""
        return self._ask("attach", PeerParts.kept_training, KeptTraining)

    def has_unfinished(self, round: int) -> bool:
        """As ``PeerParts.has_unfinished``."""
        return self._ask("attach", lambda parts: parts.has_unfinished(round), bool)

    def follows_checkpoint(self, round: int) -> bool:
        """As ``PeerParts.follows_checkpoint``."""
        return self._ask("attach", lambda parts: parts.follows_checkpoint(round), bool)

    def give_up_round(self) -> Ending | None:
        """As ``PeerParts.give_up_round``."""
        return self._ask("exchange", PeerParts.give_up_round, Ending | None)

    def resume_unfinished(self) -> None:
        """As ``PeerParts.resume_unfinished``."""
        self._ask("attach", PeerParts.resume_unfinished, None)

    def load_plans(self) -> PlanHistory | None:
        """Return the plans of this site's earlier starts, if its state directory has any."""

        def load(parts: PeerParts) -> PlanHistory | None:
            state_dir = parts.inner.state_dir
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
        return None if self._parts is None else self._parts.inner.state_dir

    def hold_reports(self, *, is_on: bool) -> None:
        """Choose whether a report without scores waits for ``release_report``."""
        if self._parts is not None:
            self._parts.inner.holds_reports = is_on

    def release_report(self, report: RoundReport) -> None:
        """Print and log the last report, with the scores that it has by now."""
        if self._parts is not None and (token := self._parts.token()) is not None:
            with suppress(trio.RunFinishedError):
                token.run_sync_soon(self._parts.inner.release_report, report)
            self._parts.output.show_round(report, is_complete=True)

    def correct_report(self, adopted: RoundReport | None) -> None:
        """Replace the last report with ``ArrayPeer.adopted``, if it is of that round."""
        if adopted is not None and self.reports and self.reports[-1].round == adopted.round:
            self.reports[-1] = adopted

    def interrupted_by(self, is_stopping: Callable[[], bool]) -> AbstractContextManager[None]:
        """As ``Interruption.watch``. The peer's calls then raise PeerStoppedError at every rank."""
        return nullcontext() if self._parts is None else self._parts.interruption.watch(is_stopping)

    def is_interrupted(self) -> bool:
        """Whether ``interrupted_by`` has stopped the peer; False if a rank has failed."""
        with suppress(PeerStoppedError):
            return self._ask("exchange", lambda parts: parts.interruption.has_happened, bool)
        return False

    def set_away(self, *, is_away: bool) -> bool:
        """Choose whether the others wait for this site after it leaves; return rank 0's choice."""

        def choose(parts: PeerParts) -> bool:
            parts.interruption.is_away = is_away or parts.interruption.has_happened
            return parts.interruption.is_away

        return self._ask("attach", choose, bool)

    def _ask(self, name: str, function: Callable[[PeerParts], T], kind: Any) -> T:
        def run() -> T:
            assert self._parts is not None, "only rank 0 runs this"
            return function(self._parts)

        return cast("T", self._call(name, run, kind))
