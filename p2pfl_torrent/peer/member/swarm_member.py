"""This peer in one swarm, as its program uses it: it joins, exchanges, sums and leaves."""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace

import trio

from p2pfl_torrent.core.lifecycle.ending import Ending
from p2pfl_torrent.core.lifecycle.lifecycle import Lifecycle
from p2pfl_torrent.core.model.tensors import Array, Arrays
from p2pfl_torrent.core.peer_statistics import PeerStatistics
from p2pfl_torrent.core.round.round_runner import ExchangeResult
from p2pfl_torrent.core.terms.genesis import Genesis
from p2pfl_torrent.core.user_events import (
    TrainingProgress,
    WarningIssued,
)
from p2pfl_torrent.core.value_sums.exact import NamedArrays
from p2pfl_torrent.core.value_sums.messages import Result
from p2pfl_torrent.core.value_sums.origins import Origin
from p2pfl_torrent.core.value_sums.places import Stage
from p2pfl_torrent.core.value_sums.value_sums import ValueSums
from p2pfl_torrent.peer.member.arrival import Arrival
from p2pfl_torrent.peer.member.class_check import ClassCheck
from p2pfl_torrent.peer.member.departure import Departure, FinalWeights
from p2pfl_torrent.peer.member.joint_decisions import JointDecisions
from p2pfl_torrent.peer.member.member_rounds import MemberRounds
from p2pfl_torrent.peer.member.member_status import MemberStatus
from p2pfl_torrent.peer.member.outlier_check import OutlierCheck
from p2pfl_torrent.peer.member.privacy_accountant import PrivacyAccountant
from p2pfl_torrent.peer.member.round_reports import RoundReports
from p2pfl_torrent.peer.member.round_work import SUM_BEFORE_EXCHANGE, RoundWork
from p2pfl_torrent.peer.member.stored_swarm import StoredSwarm
from p2pfl_torrent.peer.network.swarm_connection import SwarmConnection
from p2pfl_torrent.peer.node.local_peer import LocalPeer
from p2pfl_torrent.peer.node.swarm_discovery import SwarmInfo

NO_EXCHANGE = (
    "Round {} is repeated, and the others wait, because the loop has not called "
    "peer.exchange(num_samples=...): call it at the end of each round{}."
)


@dataclass(eq=False, repr=False, kw_only=True)
class SwarmMember:
    """A peer in one swarm, made by ``assemble_member``. It needs no torch, only numpy arrays.

    Call its async methods in trio. The program's thread may read its properties and ``rounds``.

    Attributes:
        life: takes this peer from round to round.
        arrival: joins the swarm.
        member_rounds: takes trained weights through a round.
        departure: leaves the swarm.
        decisions: acts on shared metrics, if the swarm has any.
        work: follows the steps that the program reports.
        classes: compares the classes of a trainer's data with those of the other sites.
        exchanges: how often ``exchange`` has been called.
    """

    local: LocalPeer
    nursery: trio.Nursery
    genesis: Genesis
    stored: StoredSwarm
    connection: SwarmConnection
    life: Lifecycle
    arrival: Arrival
    member_rounds: MemberRounds
    departure: Departure
    status: MemberStatus
    reports: RoundReports
    accountant: PrivacyAccountant
    decisions: JointDecisions | None
    value_sums: ValueSums
    work: RoundWork
    classes: ClassCheck
    outliers: OutlierCheck
    exchanges: int = 0

    def __post_init__(self) -> None:
        self._feed = self.local.feed
        self._stranding = self.member_rounds.stranding
        self._places = self.value_sums.places
        self._clock = trio.lowlevel.current_clock()  # for the program's thread
        self._is_drawn: bool | None = None  # in the round that `rounds` has yielded
        self.plan = self.stored.plan
        self.layout = self.plan.layout

    # --- joining -----------------------------------------------------------------------------

    async def join(self, advice_if_alone: Callable[[], str]) -> SwarmInfo | None:
        """Join the swarm, and return when there is a round to train.

        Args:
            advice_if_alone: returns what the user can do if no other member has come.

        Returns:
            Another swarm with the same terms, if this one must be abandoned for it before round 1.
            Then only cancel the nursery and call ``abandon``.

        Raises:
            JoinError: too few members came in time, or another peer has the same identity.
            StoreError: the state directory is damaged, and no other member can help.
        """
        if (other := await self.arrival.run(advice_if_alone)) is not None:
            return other
        await self._prepare_training()
        await self.arrival.wait_for_paths()
        return None

    async def _prepare_training(self) -> None:
        """Start the parts that need the current round."""
        if self.decisions is not None:
            self.decisions.follow(self.life.round - 1)
        if self.life.is_networked:
            await self.accountant.resume(self.life.round, self.arrival.finished_round)
            await self.arrival.prepare_links()
            self.nursery.start_soon(self.life.activity.run, self.status.review)
        self.outliers.begin(await self.member_rounds.resume())
        await self.member_rounds.begin_record()
        self.status.begin()
        self.value_sums.joined()
        self._begin_training()
        if self.work.is_on:
            self.nursery.start_soon(self.work.watch, self.connection.exchange)

    async def abandon(self) -> None:
        """Disconnect from a swarm that has not started, and delete its files."""
        await self.connection.close()
        self.stored.delete()

    # --- the current round -------------------------------------------------------------------

    @property
    def round(self) -> int:
        """The round that the user trains or exchanges."""
        return self.member_rounds.round

    @property
    def total_rounds(self) -> int:
        """The run's number of rounds. An early stop lowers it."""
        return self.life.total

    @property
    def is_drawn(self) -> bool:
        """Whether this peer trains in the loop's current round, also after its exchange."""
        return self.life.is_drawn if self._is_drawn is None else self._is_drawn

    @property
    def is_round_resumed(self) -> bool:
        """Whether this peer had begun this round, from the same aggregate, before a restart."""
        return self.round == self.arrival.resumed_round

    @property
    def has_same_start(self) -> bool:
        """Whether the user has trained this round from the same weights before a restart."""
        # With overlap, the training began before the previous round's aggregate was known.
        was_early = self.local.config.federate.overlap and self.round > 1
        return self.is_round_resumed and not was_early

    @property
    def has_published(self) -> bool:
        """Whether the current round already has this site's update, as it may after a restart."""
        return self.life.signed_update(self.round) is not None

    @property
    def is_at_end(self) -> bool:
        """Whether the last round is over, or the privacy budget allows no further one."""
        return self.round > self.life.total or not self.accountant.allows_update(self.round)

    @property
    def ending(self) -> Ending | None:
        """Why the last exchange has ended the rounds and left one open; otherwise None."""
        return self._stranding.ending

    def strand(self) -> None:
        """End the rounds with the current one open, unless they have ended already."""
        self._stranding.ending = self._stranding.ending or Ending.STRANDED

    def rounds(self) -> Iterator[int]:
        """Yield the number of each round to train, and warn if there were none at the start."""
        if self.arrival.was_finished:
            self.status.warn_of_finished_run(had_result=self.arrival.had_final_model)
        while self._has_next_round():
            before = self.exchanges
            self._places.enter(self.round, Stage.TRAINING)
            self._is_drawn = self.life.is_drawn
            try:
                yield self.round
            finally:
                self._is_drawn = None
            if self.exchanges == before:
                also = "" if self.is_drawn else ", also if this peer is not drawn"
                self._feed.emit(WarningIssued("no exchange", NO_EXCHANGE.format(self.round, also)))
                self._feed.warnings.issue()
        self._places.enter(self.round, Stage.AFTER)
        self._feed.warnings.issue()

    def _has_next_round(self) -> bool:
        """Whether there is a round to train. If the privacy budget is used up, warn of that."""
        if self.round > self.life.total or self.member_rounds.is_cancelled:
            return False
        if self.accountant.allows_update(self.round):
            return True
        self.departure.note_spent_budget()
        message = (
            f"This peer stops before round {self.round}, because another update would exceed "
            "privacy.max_epsilon. To train on, raise it and start the peer again."
        )
        self._feed.emit(WarningIssued("privacy budget", message))
        return False

    def start_weights(self) -> dict[str, Array]:
        """As ``MemberRounds.start_weights``."""
        return self.member_rounds.start_weights()

    def weights_to_resume(self, trained: Arrays) -> Arrays:
        """As ``MemberRounds.weights_to_resume``."""
        return self.member_rounds.weights_to_resume(trained)

    def _begin_training(self) -> None:
        self.work.begin(self.round, trio.current_time(), is_resumed=self.is_round_resumed)

    def progress(self, done: int, total: int, loss: float | None) -> None:
        """Report the progress of training."""
        self.life.activity.note_work()
        self._feed.emit(TrainingProgress(self.round, done, total, loss))

    def check_due(self) -> bool:
        """Decide whether the program should end its round now. Any thread may call this."""
        return self.work.is_on and self.work.check(self._clock.current_time())

    def statistics(self) -> PeerStatistics:
        """Return a snapshot of this peer's current state."""
        return self.status.statistics(self.round)

    def seconds_for(self, rounds: int) -> float | None:
        """Estimate how long so many further rounds take. Any thread may call this."""
        return self.status.seconds_for(rounds)

    # --- exchanging --------------------------------------------------------------------------

    async def exchange(
        self, arrays: Arrays, num_samples: int, metrics: Mapping[str, float]
    ) -> ExchangeResult:
        """Share an update and merge those of all members; see ``RoundRunner.run``.

        The result has the next round's ``start_weights``. Once the model has them, pass the
        report to ``reports.finished``.

        If too few members remain, the round may stay open. ``ending`` then has the
        reason, if this peer's rounds are over.
        """
        self.classes.refuse_other_classes()
        self.exchanges += 1
        self.reports.release()
        if num_samples and self.life.is_drawn:
            self.work.check_loop()
        self.reports.end_training(self.work.steps.planned)
        with self._places.exchanging():
            result = await self._run_round(arrays, num_samples, metrics)
        self._begin_training()
        self.classes.compare()
        self._places.enter(self.round, Stage.EXCHANGED)
        return self.member_rounds.with_own_tensors(result)

    async def _run_round(
        self, arrays: Arrays, num_samples: int, metrics: Mapping[str, float]
    ) -> ExchangeResult:
        short = self.work.steps if self.work.is_short else None
        started_at = trio.current_time()
        weight = num_samples
        if short is not None:
            weight = self.member_rounds.weight_of_short_round(num_samples, short)
        if self.decisions is not None:
            # The metrics are averaged as part of the update. All members with the same aggregate
            # therefore agree on the best round, and on when to stop.
            shared = metrics if self.life.is_drawn else {}
            factor = weight / num_samples if num_samples else 1.0
            arrays = {**arrays, **self.decisions.tensors(self.round, shared, num_samples, factor)}
        if num_samples and self.life.is_drawn:
            self.outliers.record_update(self.round, arrays)
        await self.connection.spread_meter.conclude()
        result = await self.member_rounds.run(arrays, weight, metrics, started_at)
        if result is None:
            return await self.member_rounds.give_up(metrics, started_at)
        await self._confirm(result)
        report = replace(result.report, num_samples=num_samples)
        if short is not None:
            report = replace(report, steps_done=short.done, steps_planned=short.planned)
        self.reports.advise_on_speed(report, started_at)
        return replace(result, report=self.reports.review(report))

    async def await_average(self) -> ExchangeResult | None:
        """As ``exchange``, for the round that overlap has left under way; None if there is none."""
        self.exchanges += 1
        started_at = trio.current_time()
        result = await self.member_rounds.catch_up_model()
        if result is not None:
            await self._confirm(result)
            result = replace(result, report=self.reports.review(result.report))
        elif self.member_rounds.is_cancelled:
            result = await self.member_rounds.give_up({}, started_at)
        else:
            return None
        self._begin_training()
        return self.member_rounds.with_own_tensors(result)

    async def _confirm(self, result: ExchangeResult) -> None:
        with trio.CancelScope(shield=True):  # the round is over, so the caller must get its result
            await self.member_rounds.confirm_record()
            await self.outliers.review(result)

    async def sum(
        self,
        arrays: NamedArrays,
        shown: Mapping[str, float],
        origin: Origin,
        labels: Mapping[str, bytes],
        is_checked: bool = True,
    ) -> Result:
        """Sum named arrays over all members; see ``ValueSums.sum``."""
        done, planned = self.work.steps
        # With secure sums, the others' activities show that they have trained.
        has_trained = done >= planned or self.work.is_short
        if done and not (has_trained and self.layout.is_masked):
            self.work.warn(SUM_BEFORE_EXCHANGE)
        with self._stranding.summing():
            return await self.value_sums.sum(arrays, shown, origin, labels, is_checked)

    # --- what a schedule sets ----------------------------------------------------------------

    @property
    def has_schedule(self) -> bool:
        """Whether a schedule drives the rounds, which ends them rather than train alone."""
        return self._stranding.has_schedule

    def set_schedule(self, *, is_running: bool) -> None:
        """Set ``has_schedule``."""
        self._stranding.has_schedule = is_running

    def check_round_length(self, steps: int) -> None:
        """As ``RoundWork.check_length``."""
        self.work.check_length(steps)

    def warn_of_whole_rounds(self, reason: str) -> None:
        """As ``RoundWork.warn``."""
        self.work.warn(reason)

    def compare_classes(self, classes: str, count: int) -> None:
        """As ``ClassCheck.begin``."""
        self.classes.begin(classes, count)

    def hold_reports(self, *, is_on: bool) -> None:
        """Choose whether a report without scores waits for ``reports.release``."""
        self.reports.waits_for_scores = is_on

    def allow_empty_rounds(self) -> None:
        """Warn no more of rounds in which no site has trained."""
        self.reports.allows_empty = True

    def expect_metrics_every(self, rounds: int) -> None:
        """As ``JointDecisions.expect_gaps``, if the swarm shares metrics."""
        if self.decisions is not None:
            self.decisions.expect_gaps(rounds)

    # --- leaving -----------------------------------------------------------------------------

    @property
    def can_settle(self) -> bool:
        """Whether the run has ended with the others, and sums with them are allowed."""
        is_over = self.life.round > self.life.total and not self.departure.is_left_alone
        return is_over and self.life.is_networked and not self.plan.has_noise

    async def settle(self) -> None:
        """Agree on the final model with the others, and stay for sums until ``finish``."""
        self.reports.release()
        await self.departure.settle()
        self.classes.compare()

    async def finish(self) -> None:
        """Upload what the neighbours still need, then leave."""
        self.reports.release()
        self._places.leave()
        await self.departure.finish()
        self.classes.compare()

    @property
    def final_weights(self) -> FinalWeights | None:
        """The swarm's weights once this peer has left; None if nothing is exchanged."""
        return self.departure.final_weights
