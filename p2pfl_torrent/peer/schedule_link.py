"""What the schedules of `attach` and the callbacks need from a peer to drive its rounds."""

import weakref
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any

from p2pfl_torrent.core.lifecycle.ending import Ending
from p2pfl_torrent.core.round_report import RoundReport
from p2pfl_torrent.core.value_sums.messages import Result
from p2pfl_torrent.core.value_sums.origins import Origin, TrainerPhase
from p2pfl_torrent.learning.corrections.corrected_steps import CorrectedSteps
from p2pfl_torrent.peer.call_origins import CallOrigins
from p2pfl_torrent.peer.member.swarm_member import SwarmMember
from p2pfl_torrent.peer.model.same_values import meanings
from p2pfl_torrent.peer.site_parts import SiteCall, SiteParts, ask_first_rank, call_directly
from p2pfl_torrent.peer.sum_arguments import SumArguments


@dataclass(frozen=True, slots=True)
class PeerCalls:
    """A peer's methods that only schedules call. None of them keeps the peer alive.

    Attributes:
        leave: leaves the swarm in order. ``restore_weights`` still works afterwards.
        settle: as ``leave``, but stays connected if sums can follow, and returns whether it does.
        await_average: loads the average of the round that overlap has left under way, and returns
            its report; None if there is no such round.
        sum: as ``Peer.sum``, but returns a result that has failed or lacks sites without a warning.
    """

    leave: Callable[[], None]
    settle: Callable[[], bool]
    await_average: Callable[[], RoundReport | None]
    sum: Callable[[SumArguments], Result]


@dataclass(frozen=True, slots=True)
class SwarmFacts:
    """What a schedule needs to know of the other sites.

    Attributes:
        running: the sites that run, with this one.
        needed: the sites without which a round has no average.
        has_deadline: whether rounds go on without a site that is slow.
        has_lost_site: whether any site has been out of reach since this one joined.
        has_common_model: whether all sites get the same model in a round.
    """

    running: int
    needed: int
    has_deadline: bool
    has_lost_site: bool
    has_common_model: bool


class ScheduleLink:
    """A schedule's access to a running `Peer` or `DistributedPeer`. Not for users' programs.

    Every rank makes the same calls, and gets the same answers. `OutputLink`, `StopLink` and
    `RestartLink` have the calls that are not about its rounds and its model.

    Args:
        parts: None at ranks other than 0.
        steps: this rank's, if the site has several.

    Attributes:
        calls: the peer's own.
        is_first_rank: whether this process runs the peer.
    """

    def __init__(
        self,
        parts: SiteParts | None,
        origins: CallOrigins,
        calls: PeerCalls,
        call: SiteCall = call_directly,
        steps: CorrectedSteps | None = None,
    ) -> None:
        self._parts = parts
        self._origins = origins
        self._call = call
        self._steps = steps if parts is None else parts.model.steps
        self.calls = calls
        self.is_first_rank = parts is not None

    def begin(self, *, places_rounds: bool) -> None:
        """Record that a schedule drives the rounds from now on.

        Args:
            places_rounds: whether the schedule, and not the program, decides where rounds end.
        """
        self.set_phase(TrainerPhase.RUNNING)
        if places_rounds and self._parts is not None:
            self._parts.model.note_placed_rounds()

    def set_phase(self, phase: TrainerPhase) -> None:
        """Record whether a schedule runs, which also tells the sums in its hooks from others."""
        self._origins.trainer = phase
        if self._parts is not None:
            self._parts.member.set_schedule(is_running=phase is not TrainerPhase.ENDED)

    def expect_metrics_every(self, rounds: int) -> None:
        """As ``SwarmMember.expect_metrics_every``."""
        if self._parts is not None:
            self._parts.member.expect_metrics_every(rounds)

    def allow_empty_rounds(self) -> None:
        """Record that sites sit out rounds when their loops have fewer steps than planned."""
        if self._parts is not None:
            self._parts.member.allow_empty_rounds()

    def check_round_length(self, steps: int) -> None:
        """As ``RoundWork.check_length``, and issue the warning."""
        if self._parts is not None:
            self._parts.member.check_round_length(steps)
            self._parts.issue_warnings()

    def warn_of_whole_rounds(self, reason: str) -> None:
        """As ``RoundWork.warn``, and issue the warning."""
        if self._parts is not None:
            self._parts.member.warn_of_whole_rounds(reason)
            self._parts.issue_warnings()

    def compare_classes(self, classes: Mapping[Any, Any] | None) -> None:
        """Begin the ``ClassCheck``, unless the head is private, or the classes are agreed on."""
        if self._parts is None or not classes:
            return
        parts = self._parts
        config = parts.runner.config
        if config.bittorrent.enable and parts.model.needs_class_check(len(classes)):
            for _, text in meanings(None, {"class_to_idx": classes}):
                parts.runner.call_soon(parts.member.compare_classes, text, len(classes))

    def check_model(self) -> None:
        """Raise ConfigError if the model no longer has the tensors that the peer exchanges."""
        self._ask("attach", lambda parts: bool(parts.model.arrays()), bool)

    def use_optimizer(self, optimizer: object, *, trains: bool) -> None:
        """Correct the steps of a trainer's optimizers; with None, of those that the peer has."""
        is_new = self._steps is not None and self._steps.use(optimizer)

        def follow(parts: SiteParts) -> None:
            parts.model.follow_optimizer(optimizer, is_new=is_new, trains=trains)
            parts.issue_warnings()

        self._ask("attach", follow, None)

    def has_other_start(self) -> bool:
        """Whether the run began with a model that computes other outputs than this site's."""
        return self._ask("attach", lambda parts: parts.runner.has_other_start, bool)

    def has_trained(self) -> bool:
        """Whether an optimizer of the model has taken a step in this round, at rank 0."""
        return self._parts is not None and self._parts.model.has_trained

    def is_model_changed(self) -> bool:
        """Whether the model has other weights than those from which its round starts."""
        return self._ask("sync", lambda parts: parts.model.is_changed(), bool)

    def swarm_facts(self, name: str) -> SwarmFacts:
        """Return the current facts. All ranks must be in the user's call of this name."""

        def read(member: SwarmMember) -> SwarmFacts:
            life = member.life
            return SwarmFacts(
                running=len(life.live),
                needed=life.round_terms.min_members,
                has_deadline=life.round_terms.has_deadline,
                has_lost_site=member.status.has_lost_member,
                has_common_model=life.has_common_model,
            )

        return self._ask(
            name, lambda parts: parts.thread.call_sync(partial(read, parts.member)), SwarmFacts
        )

    def caller(self) -> Origin:
        """Return the place in the user's program from which the current call comes."""
        return self._origins.current("")

    def leave_with(self, owner: object) -> None:
        """Let a peer that has settled leave once an object is freed, since no call can follow."""
        if self._parts is not None:
            weakref.finalize(owner, self._parts.thread.finish_soon).atexit = False

    def at_first_rank[T](self, function: Callable[[], T], kind: Any) -> T:
        """Return at every rank what a function returns at rank 0; ``kind`` is its type."""
        return self._ask("step", lambda _: function(), kind)

    def give_up_round(self, *, can_repeat: bool) -> Ending | None:
        """Load the last aggregate if the rounds end for lack of members, and return that ending.

        Args:
            can_repeat: whether the program has steps left to train the open round again.
        """

        def give_up(parts: SiteParts) -> Ending | None:
            member = parts.member
            if not can_repeat:
                member.strand()
            if member.ending is not None:
                parts.model.end_corrections()
                parts.model.reset(member.start_weights())
            return member.ending

        return self._ask("exchange", give_up, Ending | None)

    def _ask[T](self, name: str, function: Callable[[SiteParts], T], kind: Any) -> T:
        return ask_first_rank(self._parts, self._call, name, function, kind)
