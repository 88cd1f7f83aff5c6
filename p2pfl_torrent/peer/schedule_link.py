"""What the schedules of `attach` and the callbacks need from a peer beyond its public methods."""

from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext, suppress
from typing import Any

from p2pfl_torrent.core.errors import PeerStoppedError
from p2pfl_torrent.core.lifecycle.ending import Ending
from p2pfl_torrent.core.program.advice import Advice
from p2pfl_torrent.core.round_report import RoundReport
from p2pfl_torrent.core.value_sums.origins import TrainerPhase
from p2pfl_torrent.learning.corrections.corrected_steps import CorrectedSteps
from p2pfl_torrent.learning.state import Module
from p2pfl_torrent.learning.weight_sample import WeightSample
from p2pfl_torrent.peer.call_origins import CallOrigins
from p2pfl_torrent.peer.model.same_values import meanings
from p2pfl_torrent.peer.outputs.replaced_model import ReplacementWatch
from p2pfl_torrent.peer.outputs.user_warnings import UserWarnings
from p2pfl_torrent.peer.site_parts import SiteCall, SiteParts, ask_first_rank, call_directly


class ScheduleLink:
    """A schedule's access to a running `Peer` or `DistributedPeer`. Not for users' programs.

    Every rank makes the same calls, and gets the same answers. See also `RestartLink`.

    Args:
        parts: None at ranks other than 0.
        steps: this rank's, if the site has several.

    Attributes:
        leave: leaves the swarm in order. ``restore_weights`` still works afterwards.
        is_first_rank: whether this process runs the peer.
        result_warnings: what the program's last line repeats. Only rank 0 prints it.
    """

    def __init__(
        self,
        parts: SiteParts | None,
        origins: CallOrigins,
        leave: Callable[[], None],
        call: SiteCall = call_directly,
        steps: CorrectedSteps | None = None,
    ) -> None:
        self._parts = parts
        self._origins = origins
        self._call = call
        self._steps = steps if parts is None else parts.model.steps
        self._warnings = UserWarnings() if parts is None else parts.feed.warnings
        self._reports: list[RoundReport] = []
        self.leave = leave
        self.is_first_rank = parts is not None
        self.result_warnings = self._warnings.about_result

    def begin(self, advice: Advice, reports: list[RoundReport], *, places_rounds: bool) -> None:
        """Record that a schedule drives the rounds from now on.

        Args:
            reports: the schedule's list, for ``correct_report``.
            places_rounds: whether the schedule, and not the program, decides where rounds end.
        """
        self._reports = reports
        self.set_phase(TrainerPhase.RUNNING)
        self.set_advice(advice)
        if places_rounds and self._parts is not None:
            self._parts.model.note_placed_rounds()

    def set_phase(self, phase: TrainerPhase) -> None:
        """Record whether a schedule runs, which also tells the sums in its hooks from others."""
        self._origins.trainer = phase
        if self._parts is not None:
            self._parts.member.set_schedule(is_running=phase is not TrainerPhase.ENDED)

    def set_advice(self, advice: Advice) -> None:
        """Word the peer's advice with these phrases from now on."""
        if self._parts is not None:
            self._parts.feed.set_advice(advice)

    def expect_metrics_every(self, rounds: int) -> None:
        """As ``SwarmMember.expect_metrics_every``."""
        if self._parts is not None:
            self._parts.member.expect_metrics_every(rounds)

    def check_round_length(self, steps: int) -> None:
        """As ``RoundWork.check_length``, and issue the warning."""
        if self._parts is not None:
            self._parts.member.check_round_length(steps)
            self._warnings.issue()

    def warn_of_whole_rounds(self, reason: str) -> None:
        """As ``RoundWork.warn``, and issue the warning."""
        if self._parts is not None:
            self._parts.member.warn_of_whole_rounds(reason)
            self._warnings.issue()

    def compare_classes(self, classes: Mapping[Any, Any] | None) -> None:
        """Begin the ``ClassCheck``, unless the head is private, or the classes are agreed on."""
        if self._parts is None or not classes:
            return
        parts = self._parts
        config = parts.runner.config
        if config.bittorrent.enable and parts.model.needs_class_check(len(classes)):
            for _, text in meanings(None, {"class_to_idx": classes}):
                parts.runner.call_soon(parts.member.compare_classes, text, len(classes))

    def watch_final_model(self, model: Module) -> ReplacementWatch | None:
        """Begin to watch the model, once the peer has left; None where nothing is printed."""
        parts = self._parts
        if parts is None or not (parts.output.is_on and parts.runner.config.bittorrent.enable):
            return None
        spec = parts.model.spec
        trained = {each.name for each in spec.tensors}.difference(spec.frozen)
        return ReplacementWatch(WeightSample(model, trained).is_changed, self.result_warnings)

    def print(self, text: str) -> None:
        """Print a line at rank 0, if progress is shown."""
        if self._parts is not None:
            self._parts.output.print(text)

    def describe_corrections(self) -> list[str]:
        """As ``LocalModel.describe_corrections``; nothing at a further rank."""
        return [] if self._parts is None else self._parts.model.describe_corrections()

    def check_model(self) -> None:
        """Raise ConfigError if the model no longer has the tensors that the peer exchanges."""
        self._ask("attach", lambda parts: bool(parts.model.arrays()), bool)

    def use_optimizer(self, optimizer: object, *, trains: bool) -> None:
        """Correct the steps of a trainer's optimizers; with None, of those that the peer has."""
        is_new = self._steps is not None and self._steps.use(optimizer)

        def follow(parts: SiteParts) -> None:
            parts.model.follow_optimizer(optimizer, is_new=is_new, trains=trains)
            self._warnings.issue()

        self._ask("attach", follow, None)

    def has_other_start(self) -> bool:
        """Whether the run began with a model that computes other outputs than this site's."""
        return self._ask("attach", lambda parts: parts.runner.has_other_start, bool)

    def has_trained(self) -> bool:
        """Whether an optimizer of the model has taken a step in this round, at rank 0."""
        return self._parts is not None and self._parts.model.has_trained

    def at_first_rank[T](self, function: Callable[[], T], kind: Any) -> T:
        """Return at every rank what a function returns at rank 0; ``kind`` is its type."""
        return self._ask("step", lambda _: function(), kind)

    def give_up_round(self) -> Ending | None:
        """Load the last aggregate if the rounds end for lack of members, and return that ending."""

        def give_up(parts: SiteParts) -> Ending | None:
            member = parts.member
            if member.ending is not None:
                parts.model.end_corrections()
                parts.model.reset(member.start_weights())
            return member.ending

        return self._ask("exchange", give_up, Ending | None)

    def hold_reports(self, *, is_on: bool) -> None:
        """Choose whether a report without scores waits for ``release_report``."""
        if self._parts is not None:
            self._parts.member.hold_reports(is_on=is_on)

    def release_report(self, report: RoundReport) -> None:
        """Print and log the last report, with the scores that it has by now."""
        if self._parts is not None:
            member = self._parts.member
            self._parts.runner.call_soon(member.reports.release, report)
            self._parts.output.show_round(report, is_complete=True)

    def correct_report(self, adopted: RoundReport | None) -> None:
        """Replace the last report with ``Departure.adopted``, if it is of that round."""
        if adopted is not None and self._reports and self._reports[-1].round == adopted.round:
            self._reports[-1] = adopted

    def interrupted_by(self, is_stopping: Callable[[], bool]) -> AbstractContextManager[None]:
        """As ``NetworkThread.interrupted_by``. Calls then raise PeerStoppedError at every rank."""
        return (
            nullcontext() if self._parts is None else self._parts.thread.interrupted_by(is_stopping)
        )

    def is_interrupted(self) -> bool:
        """Whether ``interrupted_by`` has stopped the peer; False if a rank has failed."""
        with suppress(PeerStoppedError):
            return self._ask("exchange", lambda parts: parts.thread.is_interrupted, bool)
        return False

    def set_away(self, *, is_away: bool) -> bool:
        """Choose whether the others wait for this site after it leaves; return rank 0's choice."""

        def choose(parts: SiteParts) -> bool:
            thread = parts.thread
            thread.is_away = is_away or thread.is_interrupted
            return thread.is_away

        return self._ask("attach", choose, bool)

    def _ask[T](self, name: str, function: Callable[[SiteParts], T], kind: Any) -> T:
        return ask_first_rank(self._parts, self._call, name, function, kind)
