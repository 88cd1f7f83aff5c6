"""What a user's call of ``exchange`` does: publish an update, average the round, and report it."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial

from p2pfl_torrent.core.errors import UpdateError
from p2pfl_torrent.core.lifecycle.lifecycle import Lifecycle
from p2pfl_torrent.core.lifecycle.model_check import ModelCheck
from p2pfl_torrent.core.model.chunking import write_tensors
from p2pfl_torrent.core.model.tensors import Array, Arrays
from p2pfl_torrent.core.pipeline.carry_over import carry_over, counted_chunks
from p2pfl_torrent.core.pipeline.context import Context
from p2pfl_torrent.core.pipeline.owner_reports import is_exact, owner_reports
from p2pfl_torrent.core.pipeline.round_merger import MergedRound, RoundMerger
from p2pfl_torrent.core.pipeline.update_publisher import UpdatePublisher
from p2pfl_torrent.core.round_report import SOLO, TAKEN, RoundReport, report_without_merging
from p2pfl_torrent.core.rounds import exchange_events as ev
from p2pfl_torrent.core.rounds.state_votes import Derivation
from p2pfl_torrent.core.transfer.manifest import Manifest, UpdateId
from p2pfl_torrent.core.user_events import ImportanceSwitched, WarningIssued

RecordRound = Callable[[RoundReport, ev.CloseRound | None, MergedRound | None], Awaitable[None]]
"""Records a round as finished, when its checkpoint is stored. A solo round has only a report."""


@dataclass(frozen=True, slots=True)
class ExchangeResult:
    """What an exchange left: the weights of the next round's start, and the report.

    Attributes:
        weights: to train the next round from; None if the model stays as it is.
        own_controls: this peer's control variates to train the next round with; None for zeros.
        aggregate: the weights that the report is about, if ``weights`` also contain changes of this
            peer that are in no average yet.
    """

    weights: dict[str, Array] | None
    report: RoundReport
    own_controls: Arrays | None = None
    aggregate: dict[str, Array] | None = None


@dataclass(slots=True)
class _PendingExchange:
    """The exchange of one round since its update was published; it outlives a cancelled call.

    Attributes:
        began: the time when the user called ``exchange``.
        duplicate, uploaded: the machine's byte counters at that time; the report has the increase.
        method: the importance method that ranked the chunks; empty for an update from before a
            restart.
    """

    began: float
    duplicate: int
    uploaded: int
    method: str = ""


class RoundExchange:
    """Takes the user's trained weights through the stages of a round.

    Attributes:
        merger: also carries out the jobs of the exchange machine.
    """

    def __init__(self, context: Context, life: Lifecycle, record_round: RecordRound) -> None:
        self.context = context
        self.life = life
        self.publisher = UpdatePublisher(context)
        self.merger = RoundMerger(context)
        self.now = life.runtime.now
        self._plan = context.plan
        self._storage = context.storage
        self._machine = life.machine
        self._record_round = record_round
        self._model_check = ModelCheck(life)
        self._is_called = False
        self._lacked_averages = False  # in the round before
        self._pending: _PendingExchange | None = None

    @property
    def round(self) -> int:
        """The current round."""
        return self.life.round

    @property
    def base_hash(self) -> bytes:
        """Hash of the weights that the current round starts from."""
        return self.life.base_hash

    @property
    def members(self) -> int:
        """Live members, this peer included."""
        return len(self._machine.live)

    def start_weights(self) -> dict[str, Array]:
        """Return the swarm's weights that this round starts from, with its control variates."""
        return self._exchanged(self._storage.checkpoint(self.round - 1))

    async def resume(self) -> dict[str, Array]:
        """Return the first weights to train, with this peer's changes that the average lacks."""
        aggregate, last = self.start_weights(), self.round - 1
        own = self.context.registry.find(self.context.local, last)
        if own is None or last >= self.life.total:
            return aggregate
        start = (await self._storage.bases([own.manifest], fetch=False))[own.manifest.update]
        if start is None:  # a missing or damaged file costs one round's change at most
            return aggregate
        return await carry_over(self.context, last, start, aggregate, None) or aggregate

    def own_controls(self) -> Arrays | None:
        """Return this peer's control variates to train the current round with; None for zeros."""
        return self.publisher.controls.load_before(self.round)

    async def do_job(self, job: ev.Job) -> None:
        """Carry out a job of the exchange machine, and pass the result to it."""
        if isinstance(job, ev.SumChunks):
            self.life.runtime.feed(await self.merger.sum(job))
        elif job.round == self.round:
            averages, start_hash = await self.merger.average(job, self.base_hash)
            self.life.runtime.feed(await self.merger.sign(job, averages, start_hash))

    # --- one exchange ------------------------------------------------------------------------

    async def exchange(
        self, arrays: Arrays, num_samples: int, metrics: Mapping[str, float], began: float
    ) -> ExchangeResult:
        """Share an update and merge what the others shared.

        Args:
            arrays: the trained weights; read before this returns, never changed.
            began: the time when the user called.

        If an earlier call for this round was cancelled after its update was published, this one
        continues that exchange: a peer that publishes two updates for a round is left out of it.

        Raises:
            UpdateError: the update cannot be shared, or an exchange is under way.
            ConfigError: importance needs gradients, and none were seen.
            ModelMismatchError: this peer keeps computing another model than the others.
        """
        with self.exclusive_call():
            solo = await self.publish(arrays, num_samples, metrics, began)
            return await self.close(metrics) if solo is None else solo

    async def drain(self) -> None:
        """Wait for exchanges in the background, of which there are none without overlap."""

    @contextmanager
    def exclusive_call(self) -> Iterator[None]:
        """Raise UpdateError if another call of ``exchange`` is running."""
        if self._is_called:
            raise UpdateError(
                f"exchange was called while the exchange of round {self.round} is under way: await "
                "that call first."
            )
        self._is_called = True
        try:
            yield
        finally:
            self._is_called = False

    async def publish(
        self, arrays: Arrays, num_samples: int, metrics: Mapping[str, float], began: float
    ) -> ExchangeResult | None:
        """The first half of an exchange: sign the update, store it, and share it.

        Args: as ``exchange``. Where an exchange is under way, this changes nothing.

        Returns:
            The result, where it is known at once since there are too few members; None otherwise.
        """
        if self._pending is None:
            await self.life.prepare_exchange(has_data=num_samples != 0)
            self._pending = await self._publish_update(arrays, num_samples, began)
        ranker = self.context.ranker
        if (why := ranker.observe(self.round, metrics.get("loss"))) is not None:
            self.context.emit(ImportanceSwitched(self.round + 1, ranker.method, why))
        return await self._train_alone(arrays, metrics, began) if self._pending is None else None

    async def _publish_update(
        self, arrays: Arrays, num_samples: int, began: float
    ) -> _PendingExchange | None:
        """Begin the exchange; None where there are too few members for one."""
        if self._plan.reads_start:  # the file has lain on the disk during the training
            await self._storage.check_checkpoint(self.round - 1, self.base_hash)
        await self.publisher.check(self.round, arrays, num_samples)
        machine, ranker = self._machine, self.context.ranker
        pending = _PendingExchange(
            began, machine.downloader.bytes_duplicate, machine.uploader.bytes_uploaded
        )

        async def make_update() -> Manifest | None:
            pending.method = "" if self._plan.hides_updates else ranker.method
            return await self.make_update(arrays, num_samples)

        if not await self.life.publish(make_update if num_samples else None):
            return None
        if not pending.method:
            ranker.skip(self.round)
        return pending

    async def make_update(self, arrays: Arrays, num_samples: int) -> Manifest | None:
        """Protect, encode, sign and store this round's update; None if it cannot be masked."""
        offer = partial(self._machine.route.choose_offer, self.now())
        return await self.publisher.publish(self.round, self.base_hash, arrays, num_samples, offer)

    async def close(self, metrics: Mapping[str, float]) -> ExchangeResult:
        """The second half: wait until the round is over, merge it, and begin the next.

        It may be cancelled and called again.
        """
        pending = self._pending
        assert pending is not None
        result = await self._close_exchange(pending, metrics)
        self._pending = None
        return result

    async def _close_exchange(
        self, pending: _PendingExchange, metrics: Mapping[str, float]
    ) -> ExchangeResult:
        closed: list[tuple[ev.CloseRound, RoundReport]] = []

        async def merge(close: ev.CloseRound) -> Derivation:
            common = await self._model_check.run()
            merged = await self.merger.merge(close, self.base_hash, common)
            report = self._report(close, merged, pending, metrics)
            await self._record_round(report, close, merged)
            self._warn_of_lost_base(close, merged)
            closed.append((close, report))
            return Derivation(merged.sources_hash, merged.start_hash, merged.model_hash)

        round, start = self.round, self._storage.checkpoint(self.round - 1)
        taken = await self.life.close(merge)
        if taken is None:
            return await self._carry_over(start, *closed[-1])
        report = report_without_merging(
            round=round,
            next_round=taken.round,
            closed_by=TAKEN,
            members=self.members,
            seconds=self.now() - pending.began,
            exchange_seconds=self.life.closed_at - pending.began,
            aggregate_seconds=self.now() - self.life.closed_at,
            model_hash=taken.base_hash.hex(),
            late=True,
            attested=taken.attested,
            metrics=metrics,
        )
        return await self._carry_over(start, None, report)

    async def _carry_over(
        self, start: Arrays, close: ev.CloseRound | None, report: RoundReport
    ) -> ExchangeResult:
        """Return a round's result, with what this peer learned in chunks that were not counted."""
        aggregate, carried = self.start_weights(), None
        has_average = report.untouched < len(self._plan.layout.chunks)
        is_last = self.round > self.life.total
        if not is_last or not has_average:  # the final average stays common
            carried = await carry_over(
                self.context, report.round, start, aggregate, close, is_last=is_last
            )
        if carried is None:
            return ExchangeResult(aggregate, report, self.own_controls())
        return ExchangeResult(
            carried, report, self.own_controls(), aggregate if has_average else None
        )

    def _report(
        self,
        close: ev.CloseRound,
        merged: MergedRound,
        pending: _PendingExchange,
        metrics: Mapping[str, float],
    ) -> RoundReport:
        machine, refused = self._machine, {chunk.owner for chunk in merged.result.refused}
        owners = owner_reports(close, self._plan.layout, refused, merged.baseless)
        received = machine.downloader.bytes_received
        return RoundReport(
            round=close.round,
            next_round=close.round + 1,
            closed_by=close.closed_by,
            members=close.members,
            owners=owners,
            completeness=close.completeness,
            bytes_payload=sum(received.get(update, 0) for update in self._fetched_for(close)),
            bytes_duplicate=machine.downloader.bytes_duplicate - pending.duplicate,
            bytes_uploaded=machine.uploader.bytes_uploaded - pending.uploaded,
            seconds=self.now() - pending.began,
            exchange_seconds=self.life.closed_at - pending.began,
            aggregate_seconds=self.now() - self.life.closed_at,
            model_hash=merged.model_hash.hex(),
            agreement=self._agreement(),
            extended=close.extended,
            below_min_completion=close.below_min_completion,
            viable=close.viable,
            doubtful=merged.result.below_guarantee,
            importance_method=pending.method,
            untouched=merged.result.unmerged_chunks,
            metrics=dict(metrics),
            expected=close.absentees.expected,
            never_joined=close.absentees.never_joined,
            unconfirmed=close.unconfirmed,
            group=machine.route.group_number,
            late=self._has_missed_averages(close),
            is_exact=is_exact(close, self._plan.layout, machine.registry),
        )

    def _warn_of_lost_base(self, close: ev.CloseRound, merged: MergedRound) -> None:
        """Warn if leads have added this peer's layers to other weights than it trained from.

        Weights that only lacked some averages have nothing that could be lost.
        """
        lacked, self._lacked_averages = self._lacked_averages, merged.result.unmerged_chunks > 0
        for own in () if lacked else close.contributions:
            is_other = own.manifest.header.base_hash != merged.start_hash
            if own.manifest.owner == self.context.local and own.depths and is_other:
                message = (
                    f"This peer began round {close.round} from other weights than most members, "
                    "for example after a partition, and the links were too slow to send its exact "
                    "weights in time. Only what it learned in this round has counted, not what "
                    "its weights had before. A longer bittorrent.timeout avoids that."
                )
                self.context.emit(WarningIssued("another base", message))

    def _fetched_for(self, close: ev.CloseRound) -> list[UpdateId]:
        """The updates, and manifests of averages, whose chunks were fetched for a round."""
        if close.averages is None:
            return [contribution.manifest.update for contribution in close.contributions]
        manifests = (known.manifest for known in self._machine.registry)
        return [manifest.update for manifest in manifests if manifest.round == close.round]

    def _has_missed_averages(self, close: ev.CloseRound) -> bool:
        """Whether this peer has an update of the round, and the averages were made without it."""
        own = self._machine.registry.find(self.context.local, close.round)
        if own is None:
            return False
        if close.averages:
            return not (counted_chunks(self.context, close) or close.undecided)
        return own.arrived_late and own.merged_in is None

    async def _train_alone(
        self, arrays: Arrays, metrics: Mapping[str, float], began: float
    ) -> ExchangeResult:
        """Report a round without an exchange, and finish it if it is over."""
        round, base_hash, is_over = self.round, self.base_hash, self.life.is_over_alone
        # Noise does not cover what was trained alone. And a member that has trained twice would
        # stand out in the next sum.
        is_undone = self._plan.hides_updates and self.life.is_networked
        weights = self.start_weights() if is_undone else None
        if is_over:
            shared = {} if self._plan.hides_updates else arrays  # others can download a checkpoint
            state = {**self._storage.checkpoint(round - 1), **shared}  # an optimizer's moments stay
            await self.publisher.controls.save(round, arrays)
            fill = partial(write_tensors, self._plan.state, state)
            _, base_hash = await self._storage.write_checkpoint(round, fill)
        report = report_without_merging(
            round=round,
            next_round=round + is_over,
            closed_by=SOLO,
            members=self.members,
            seconds=self.now() - began,
            model_hash=base_hash.hex(),
            metrics=metrics,
        )
        if is_over:
            await self._record_round(report, None, None)
            self.life.begin(round + 1, base_hash)
        return ExchangeResult(weights, report, self.own_controls())

    def _exchanged(self, state: Arrays) -> dict[str, Array]:
        return {tensor.name: state[tensor.name] for tensor in self._plan.layout.spec.tensors}

    def _agreement(self) -> float | None:
        """Share of the others' updates of this round that were trained from our start weights.

        None where there are none, or where every peer has a model of its own.
        """
        if not self._plan.has_common_model:
            return None
        bases = [
            known.manifest.header.base_hash
            for known in self._machine.registry
            if known.manifest.round == self.round and known.manifest.owner != self.context.local
        ]
        return bases.count(self.base_hash) / len(bases) if bases else None
