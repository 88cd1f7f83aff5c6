"""Runs a member's rounds in trio: their stages, their storage, and the weights between them."""

from collections.abc import Callable, Mapping
from dataclasses import replace

import trio

from p2pfl_torrent.core.exchange import exchange_events as ev
from p2pfl_torrent.core.exchange.short_rounds import Steps, raised_weight
from p2pfl_torrent.core.lifecycle.ending import CANCELLED, Ending
from p2pfl_torrent.core.lifecycle.final_handover import FINAL_MODEL
from p2pfl_torrent.core.lifecycle.lifecycle import Lifecycle
from p2pfl_torrent.core.model.tensors import Array, Arrays
from p2pfl_torrent.core.record.keeper import RecordKeeper
from p2pfl_torrent.core.round.context import Context
from p2pfl_torrent.core.round.overlapped_rounds import OverlappedRounds, choose_rounds
from p2pfl_torrent.core.round.round_merger import MergedRound
from p2pfl_torrent.core.round.round_runner import ExchangeResult, RoundRunner
from p2pfl_torrent.core.round_report import SOLO, RoundReport, with_context
from p2pfl_torrent.core.user_events import (
    WarningIssued,
)
from p2pfl_torrent.drivers.exchange_driver import ExchangeDriver
from p2pfl_torrent.peer.joining.record_download import RecordDownload
from p2pfl_torrent.peer.member.member_status import MemberStatus
from p2pfl_torrent.peer.member.peer_storage import PeerStorage
from p2pfl_torrent.peer.member.stored_swarm import StoredSwarm
from p2pfl_torrent.peer.member.stranding_watch import StrandingWatch
from p2pfl_torrent.peer.outputs.departures import (
    describe_open_round,
)
from p2pfl_torrent.peer.weights.weight_sharing import WeightSharing


class MemberRounds:
    """Takes trained weights through a `RoundRunner`, and keeps what each round leaves behind.

    Args:
        earlier_records: downloads the records of earlier runs, if there are any.
        late_tensors: as for `RoundRunner`.
        on_skipped: takes the report of a round whose result the model does not get.

    Attributes:
        runner: takes the trained weights through the stages of a round.
        stranding: ends an exchange or a sum if too few members are left.
    """

    def __init__(
        self,
        context: Context,
        life: Lifecycle,
        stored: StoredSwarm,
        storage: PeerStorage,
        sharing: WeightSharing,
        keeper: RecordKeeper,
        earlier_records: RecordDownload | None,
        status: MemberStatus,
        nursery: trio.Nursery,
        *,
        late_tensors: Callable[[int], dict[str, Array]] | None,
        on_skipped: Callable[[RoundReport], None],
    ) -> None:
        self._context = context
        self._life = life
        self._machine = life.machine
        self._stored = stored
        self._checkpoints = stored.checkpoints
        self._storage = storage
        self._sharing = sharing
        self._keeper = keeper
        self._earlier_records = earlier_records
        self._status = status
        self._sites = status.sites
        self._nursery = nursery
        self._resumed: dict[str, Array] | None = None  # the weights to begin with, until taken
        self.runner = RoundRunner(context, life, self._record_round, late_tensors)
        self.stranding = StrandingWatch(life, nursery, self._is_exchanging_in_background)
        # Without overlap, this is the round runner itself.
        self._user_rounds = choose_rounds(
            self.runner, self.stranding.start_in_background, on_skipped
        )

    @property
    def round(self) -> int:
        """The round that the user trains or exchanges."""
        return self._user_rounds.round

    @property
    def is_cancelled(self) -> bool:
        """Whether this peer has given up a round, because it was stranded."""
        return self.stranding.ending in CANCELLED

    async def resume(self) -> dict[str, Array]:
        """Prepare the round in which this peer has joined, and return the weights to train."""
        await self.runner.training.resume(self._life.round)
        weights = self._resumed = self.runner.start_weights()
        round = self._life.round
        if round <= self._life.total and self._life.signed_update(round) is None:
            remainder = self._stored.take_remainder(round, weights)
            if remainder is not None:
                await self.runner.training.carried.add_change(round, remainder)
        return weights

    def start_weights(self) -> dict[str, Array]:
        """Return the weights to train this round from, with control variates and own tensors.

        Raises:
            StoreError: their file is damaged.
        """
        weights = self._resumed  # those were checked while this peer joined
        self._resumed = None
        if not weights:
            self._checkpoints.map(self._life.round - 1).check()
            weights = self.runner.start_weights()
        return weights | self.runner.own_tensors()

    def aggregate(self) -> dict[str, Array]:
        """Return the weights with which the swarm has begun the current round."""
        return self.runner.start_weights()

    def weights_to_resume(self, trained: Arrays) -> Arrays:
        """Return the weights with which a restart repeats an exchange that was left open."""
        if isinstance(self._user_rounds, OverlappedRounds):
            return self._user_rounds.on_last_aggregate(trained)
        return trained

    def weight_of_short_round(self, num_samples: int, steps: Steps) -> int:
        """Return the weight of an update for which this site has skipped steps."""
        plan = self._context.plan
        # A changing weight in a hidden update would reveal the site's size. Weights that come too
        # late set the model back, so they must not count more either.
        is_late = self._machine.is_too_late(trio.current_time())
        if plan.hides_updates or is_late or not plan.aggregator.is_weighted:
            return num_samples
        return raised_weight(num_samples, steps, self._life.round_terms.max_num_samples)

    async def run(
        self, arrays: Arrays, weight: int, metrics: Mapping[str, float], started_at: float
    ) -> ExchangeResult | None:
        """As ``RoundRunner.run``; None if this peer is stranded meanwhile."""
        self._resumed = None  # even if nobody took them, they are out of date after this round
        with self._status.exchanging(), self.stranding.watching() as scope:
            result = await self._user_rounds.run(arrays, weight, metrics, started_at)
        if scope.cancelled_caught:
            return None
        # A program with its own loop trains an open round again. A schedule would use up its steps
        # that way, so it ends the rounds if no member is going to return.
        is_open = result.report.solo and result.report.next_round == result.report.round
        self.stranding.ending = None
        if is_open and self.stranding.has_schedule and self._status.is_deserted():
            is_behind = self._life.have_members_left_with_result()
            self.stranding.ending = Ending.STRANDED if is_behind else Ending.DESERTED
        return result

    async def catch_up_model(self) -> ExchangeResult | None:
        """As ``OverlappedRounds.catch_up_model``.

        Returns:
            None without overlap, and also if this peer is stranded meanwhile. ``is_cancelled``
            is then true, as after ``run``.
        """
        if not isinstance(self._user_rounds, OverlappedRounds) or self.is_cancelled:
            return None
        with self._status.exchanging(), self.stranding.watching() as scope:
            result = await self._user_rounds.catch_up_model()
        if scope.cancelled_caught:
            return None
        self.stranding.ending = None
        return result

    async def give_up(self, metrics: Mapping[str, float], started_at: float) -> ExchangeResult:
        """Return the result of a round in which this peer is stranded.

        The peer may only be cut off, so it records and signs nothing that others could contradict.
        """
        if not self.stranding.has_schedule:  # a schedule issues this warning itself
            warning = describe_open_round(Ending.GIVEN_UP, self._life.round, self._life.total)
            self._context.emit(WarningIssued(f"{FINAL_MODEL}: stranded", warning))
        result = await self.runner.last_aggregate(SOLO, metrics, started_at)
        return replace(result, report=with_context(result.report, self._life.total, {}))

    def with_own_tensors(self, result: ExchangeResult) -> ExchangeResult:
        """Add the tensors that only this site keeps to the weights of a result."""
        if result.weights is None:
            return result
        return replace(result, weights=result.weights | self.runner.own_tensors())

    async def begin_record(self) -> None:
        """Bring the record up to date after joining, with those of earlier runs."""
        await self.confirm_record()
        if self._earlier_records is not None:
            await self._earlier_records.begin()

    async def confirm_record(self) -> None:
        """As ``RecordKeeper.confirm``."""
        await self._keeper.confirm()

    async def drain(self) -> None:
        """Wait for the end of an exchange that overlaps the training.

        If the user gives that exchange up meanwhile, ``is_cancelled`` is true afterwards.
        """
        with self.stranding.watching(is_leaving=True):
            await self._user_rounds.drain()

    async def do_jobs(self, exchange: ExchangeDriver) -> None:
        """Carry out the machine's jobs. Sums, which others wait for, never wait for averages."""
        async for job in exchange.jobs:
            if isinstance(job, ev.SumChunks):
                await self.runner.do_job(job)
            else:
                self._nursery.start_soon(self.runner.do_job, job)

    async def _record_round(
        self, report: RoundReport, close: ev.CloseRound | None, merged: MergedRound | None
    ) -> None:
        if close is not None and merged is not None:
            await self._sharing.round_merged(self._context, close, merged)
        await self._storage.record_round(report, close, merged)
        await self._keeper.sign_round(report, close, merged)
        self._sites.end_round(report)

    def _is_exchanging_in_background(self) -> bool:
        return isinstance(self._user_rounds, OverlappedRounds) and self._user_rounds.is_exchanging
