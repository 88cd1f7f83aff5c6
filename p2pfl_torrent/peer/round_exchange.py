"""What a user's call of ``exchange`` does: publish an update, average the round, and report it."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial

import msgspec
import trio

from p2pfl_torrent.core.decoding import prepared
from p2pfl_torrent.core.genesis import Genesis
from p2pfl_torrent.core.lifecycle.gathering import RECENT_ROUNDS
from p2pfl_torrent.core.lifecycle.lifecycle import Lifecycle
from p2pfl_torrent.core.model.aggregators import make_aggregator
from p2pfl_torrent.core.model.chunking import Layout
from p2pfl_torrent.core.model.tensors import Array, Arrays, model_hash
from p2pfl_torrent.core.peers import Sign
from p2pfl_torrent.core.reduce.carry_over import averaged_chunks, carry_over, counted_chunks
from p2pfl_torrent.core.rounds import exchange_events as ev
from p2pfl_torrent.core.transfer.manifest import Manifest, UpdateId
from p2pfl_torrent.core.user_events import (
    ImportanceSwitched,
    RoundReport,
    report_without_merging,
)
from p2pfl_torrent.exchange.exchange_driver import ExchangeDriver
from p2pfl_torrent.peer.base_models import BaseModels, Residuals
from p2pfl_torrent.peer.control_variate_store import ControlVariateStore
from p2pfl_torrent.peer.differential_privacy import DifferentialPrivacy
from p2pfl_torrent.peer.event_feed import EventFeed
from p2pfl_torrent.peer.importance_scorer import ImportanceScorer
from p2pfl_torrent.peer.owner_reports import owner_reports, refused_updates
from p2pfl_torrent.peer.peer_runtime import TAKEN, PeerRuntime, kept_checkpoints
from p2pfl_torrent.peer.round_merger import RoundMerger
from p2pfl_torrent.peer.state_fetcher import StateFetcher
from p2pfl_torrent.peer.update_publisher import UpdateError, UpdatePublisher
from p2pfl_torrent.store import Checkpoints, Store

FETCH_SHARE = 0.05  # of the exchange window, for bases that are not here: 30 s by default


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


@dataclass(frozen=True, slots=True)
class FinalWeights:
    """The swarm's weights when this peer leaves.

    Attributes:
        round: the last round that this peer has finished; 0 if there is none.
        is_average: whether that round has averaged anything. If not, the user's model may have
            learned more than these weights.
        has_noise: whether the privacy account covers only these weights.
    """

    weights: dict[str, Array]
    round: int
    is_average: bool
    has_noise: bool


@dataclass(slots=True)
class _PendingExchange:
    """The exchange of one round since its update was published; it outlives a cancelled call.

    Attributes:
        began: trio's time when the user called ``exchange``.
        duplicate, uploaded: the machine's byte counters at that time; the report has the increase.
        method: the importance method that ranked the chunks; empty for an update from before a
            restart.
    """

    began: float
    duplicate: int
    uploaded: int
    method: str = ""


class _Finished(msgspec.Struct):
    """The number of members in a stored report; 0 if the round's model was downloaded instead."""

    members: int = 0


def recent_members(store: Store) -> list[int]:
    """Return the number of live members in each of the last rounds that this peer finished."""
    found = []
    for report in store.last_reports(RECENT_ROUNDS):
        with suppress(msgspec.MsgspecError):
            found.append(msgspec.json.decode(report, type=prepared(_Finished)).members)
    return [members for members in found if members]


class RoundExchange:
    """Publishes the user's trained weights, and merges the members' updates into new weights."""

    def __init__(
        self,
        *,
        life: Lifecycle,
        runtime: PeerRuntime,
        sign: Sign,
        genesis: Genesis,
        layout: Layout,
        store: Store,
        checkpoints: Checkpoints,
        exchange: ExchangeDriver,
        state_fetcher: StateFetcher,
        scorer: ImportanceScorer,
        feed: EventFeed,
        residuals: Residuals | None,
        controls: ControlVariateStore | None,
        privacy: DifferentialPrivacy | None,
    ) -> None:
        self.life = life
        self._runtime = runtime
        self._local = exchange.machine.local
        self._genesis = genesis
        self._layout = layout
        self._store = store
        self._aggregator = make_aggregator(genesis.terms.aggregator, genesis.terms.aggregation)
        self._state_spec = self._aggregator.state_spec(layout.spec)
        self._checkpoints = checkpoints
        self._exchange = exchange
        self._disk_writer = exchange.disk_writer
        self._scorer = scorer
        self._feed = feed
        initial = bytes.fromhex(genesis.initial_hash)
        fetch_timeout = FETCH_SHARE * life.terms.exchange_timeout
        self.bases = BaseModels(store, checkpoints, state_fetcher, initial, fetch_timeout)
        self._controls = controls
        self._privacy = privacy
        self._publisher = UpdatePublisher(
            local=self._local,
            sign=sign,
            swarm=genesis.swarm_id,
            layout=layout,
            store=store,
            checkpoints=checkpoints,
            disk_writer=exchange.disk_writer,
            registry=exchange.machine.registry,
            bases=self.bases,
            scorer=scorer,
            residuals=residuals,
            controls=controls,
        )
        fills_by_change = genesis.terms.rounds.fill == "recycle"
        has_optimizer = self._aggregator.optimizer is not None
        needs_bases = layout.compression.needs_base or layout.is_masked
        self.keeps_bases = needs_bases or fills_by_change or has_optimizer
        self._merger = RoundMerger(
            local=self._local,
            terms=genesis.terms,
            layout=layout,
            aggregator=self._aggregator,
            store=store,
            checkpoints=checkpoints,
            disk_writer=exchange.disk_writer,
            registry=exchange.machine.registry,
            bases=self.bases,
            kept_checkpoints=kept_checkpoints(layout.compression, genesis.terms.rounds),
        )
        self._is_called = False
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
        return len(self._exchange.machine.live)

    # --- one exchange ------------------------------------------------------------------------

    async def exchange(
        self, arrays: Arrays, num_samples: int, metrics: Mapping[str, float], began: float
    ) -> ExchangeResult:
        """Share an update and merge what the others shared.

        Args:
            arrays: the trained weights; read before this returns, never changed.
            began: trio's time when the user called.

        Where an earlier call for this round was cancelled after its update was published, this one
        goes on with that exchange: who published two for one round would be left out of it.

        Raises:
            UpdateError: the update cannot be shared, or an exchange is under way.
            ConfigError: importance needs gradients, and none were seen.
        """
        with self.exclusive_call():
            solo = await self.publish(arrays, num_samples, metrics, began)
            return await self.close(metrics) if solo is None else solo

    @contextmanager
    def exclusive_call(self) -> Iterator[None]:
        """The time of a user's call, of which there is one at a time; UpdateError otherwise."""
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
            self._pending = await self._publish_update(arrays, num_samples, began)
        why = self._scorer.observe(self.round, metrics.get("loss"))
        if why is not None:
            self._feed.emit(ImportanceSwitched(self.round + 1, self._scorer.method, why))
        return await self._train_alone(arrays, metrics, began) if self._pending is None else None

    async def _publish_update(
        self, arrays: Arrays, num_samples: int, began: float
    ) -> _PendingExchange | None:
        """Begin the exchange; None where there are too few members for one."""
        bound = self._genesis.terms.rounds.max_num_samples
        if not 0 <= num_samples <= bound:
            raise UpdateError(
                f"num_samples is {num_samples}: it must be 0 to {bound} (federate.max_num_samples)."
            )
        if num_samples:
            await trio.to_thread.run_sync(self._publisher.refuse_diverged, self.round, arrays)
        machine = self._exchange.machine
        pending = _PendingExchange(
            began, machine.downloader.bytes_duplicate, machine.uploader.bytes_uploaded
        )

        async def make_update() -> Manifest | None:
            if self._hides_updates:
                return await self._publish_hidden(arrays, num_samples)
            pending.method = self._scorer.method
            return await self._publisher.publish(self.round, self.base_hash, arrays, num_samples)

        if not await self.life.publish(make_update if num_samples else None):
            return None
        if not pending.method:
            self._scorer.skip(self.round)
        return pending

    @property
    def _hides_updates(self) -> bool:
        """Whether trained weights may leave this peer only with noise or masks."""
        return self._privacy is not None or self.life.sums is not None

    async def _publish_hidden(self, arrays: Arrays, num_samples: int) -> Manifest | None:
        """Sign an update with noise, masks or both; None if it cannot be masked in this round.

        The manifest has neither the number of samples nor ranks by importance: they reveal data.
        """
        round, sums, start = self.round, self.life.sums, self._checkpoints.load(self.round - 1)
        if self._privacy is not None:
            arrays = await self._privacy.privatize(round, arrays, start, as_change=sums is not None)
            num_samples = 1
        if sums is None:
            ranks = range(len(self._layout.chunks))
            return await self._publisher.publish(round, self.base_hash, arrays, 1, ranks)
        files = await sums.mask(arrays, start if self._privacy is None else None, num_samples)
        if files is None:
            return None
        return await self._publisher.publish_masked(round, self.base_hash, files)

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
        merged: list[tuple[ev.CloseRound, RoundReport]] = []

        async def merge(close: ev.CloseRound) -> bytes:
            report = await self._merge(close, pending, metrics)
            merged.append((close, report))
            return bytes.fromhex(report.model_hash)

        round, start = self.round, self._checkpoints.load(self.round - 1)
        taken = await self.life.close(merge)
        if taken is None:
            close, report = merged[-1]
            weights = self.weights(self._checkpoints.load(self.round - 1))
            counted: Collection[int] = counted_chunks(close, self._local)
            return await self._result(report, weights, start, counted)
        report = report_without_merging(
            round=round,
            next_round=taken.round,
            closed_by=TAKEN,
            members=self.members,
            seconds=trio.current_time() - pending.began,
            exchange_seconds=self.life.closed_at - pending.began,
            aggregate_seconds=trio.current_time() - self.life.closed_at,
            model_hash=taken.base_hash.hex(),
            late=True,
            attested=taken.attested,
            metrics=metrics,
        )
        own = self._exchange.machine.registry.find(self._local, round)
        counted = averaged_chunks(self._exchange.machine.registry, own) if own else ()
        return await self._result(report, self.weights(taken.arrays), start, counted)

    async def _result(
        self,
        report: RoundReport,
        aggregate: dict[str, Array],
        start: Arrays,
        counted: Collection[int],
    ) -> ExchangeResult:
        """Return a round's result, with what this peer learned in chunks that were not counted."""
        weights, has_average = aggregate, report.untouched < len(self._layout.chunks)
        if self.round <= self.life.total or not has_average:  # the final average stays common
            weights = await self._carry_over(aggregate, report.round, start, counted)
        differs = weights is not aggregate and has_average
        return ExchangeResult(weights, report, self.own_controls(), aggregate if differs else None)

    async def _carry_over(
        self, weights: dict[str, Array], round: int, start: Arrays, counted: Collection[int]
    ) -> dict[str, Array]:
        """Add what this peer learned in a round to the weights, where the averages lack it."""
        is_needed = self._exchange.machine.route.has_committees
        if not is_needed or len(counted) == len(self._layout.chunks):
            return weights
        if self._hides_updates:  # it would add mostly noise, or put one change into two sums
            return weights
        with trio.CancelScope(shield=True):  # the round is over, so the call cannot be repeated
            trained = await trio.to_thread.run_sync(self._publisher.load_update, round)
            if trained is None:
                return weights
            return await trio.to_thread.run_sync(
                carry_over, self._layout, weights, start, trained, counted
            )

    async def _merge(
        self, close: ev.CloseRound, pending: _PendingExchange, metrics: Mapping[str, float]
    ) -> RoundReport:
        """Average a closed round, and record it as finished."""
        merged = await self._merger.merge(close, self.base_hash)
        refused = merged.result.refused
        for refusal in refused_updates(refused, close.round):
            self._feed.emit(refusal)
        owners = owner_reports(
            close, self._layout, {chunk.owner for chunk in refused}, merged.baseless
        )
        machine = self._exchange.machine
        received = machine.downloader.bytes_received
        report = RoundReport(
            round=close.round,
            next_round=close.round + 1,
            closed_by=close.closed_by,
            members=close.members,
            owners=owners,
            completeness=close.completeness,
            bytes_payload=sum(received.get(update, 0) for update in self._fetched_for(close)),
            bytes_duplicate=machine.downloader.bytes_duplicate - pending.duplicate,
            bytes_uploaded=machine.uploader.bytes_uploaded - pending.uploaded,
            seconds=trio.current_time() - pending.began,
            exchange_seconds=self.life.closed_at - pending.began,
            aggregate_seconds=trio.current_time() - self.life.closed_at,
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
        )
        await self._runtime.record_merged()
        counted = [count.manifest.update for count in close.contributions]
        await self._disk_writer.record(
            partial(
                self._store.finish_round,
                close.round,
                close.closed_by,
                merged.model_hash,
                msgspec.json.encode(report),
                counted,
            )
        )
        return report

    def _fetched_for(self, close: ev.CloseRound) -> list[UpdateId]:
        """The updates, and manifests of averages, whose chunks were fetched for a round."""
        if close.averages is None:
            return [contribution.manifest.update for contribution in close.contributions]
        manifests = (known.manifest for known in self._exchange.machine.registry)
        return [manifest.update for manifest in manifests if manifest.round == close.round]

    def _has_missed_averages(self, close: ev.CloseRound) -> bool:
        """Whether this peer has an update of the round, and the averages were made without it."""
        own = self._exchange.machine.registry.find(self._local, close.round)
        if own is None:
            return False
        if close.averages:
            return not counted_chunks(close, self._local)
        return own.arrived_late and own.merged_in is None

    async def _train_alone(
        self, arrays: Arrays, metrics: Mapping[str, float], began: float
    ) -> ExchangeResult:
        """Report a round without an exchange, and finish it if it is over."""
        round, base_hash = self.round, self.base_hash
        start = None
        if self._hides_updates and self.life.is_networked:
            # Noise does not cover what was trained alone. And a member that trained twice would
            # stand out in the next sum.
            start = self.weights(self._checkpoints.load(round - 1))
        if self.life.is_over_alone:
            if self._hides_updates:
                arrays = {}  # other members can download a checkpoint
            state = {**self._checkpoints.load(round - 1), **arrays}  # an optimizer's moments stay
            base_hash = await trio.to_thread.run_sync(model_hash, self._state_spec, state)
            if self._controls is not None:
                await self._disk_writer.run_in_thread(self._controls.save, round, arrays)
            await self._runtime.keep(round, state)
            await self._disk_writer.record(
                partial(self._store.finish_round, round, "solo", base_hash, b"{}", ())
            )
            self.life.begin(round + 1, base_hash)
        report = report_without_merging(
            round=round,
            next_round=self.round,
            closed_by="solo",
            members=self.members,
            seconds=trio.current_time() - began,
            model_hash=base_hash.hex(),
            metrics=metrics,
        )
        return ExchangeResult(start, report, self.own_controls())

    def weights(self, state: Arrays) -> dict[str, Array]:
        """The part of what a round starts from that peers exchange."""
        return {tensor.name: state[tensor.name] for tensor in self._layout.spec.tensors}

    def own_controls(self) -> Arrays | None:
        """This peer's control variates to train the current round with; None for zeros."""
        return None if self._controls is None else self._controls.load_before(self.round)

    def _agreement(self) -> float | None:
        """Share of the others' updates of this round that were trained from our start weights.

        None where there are none, or where every peer has a model of its own.
        """
        if not self._exchange.machine.route.has_common_model:
            return None
        bases = [
            known.manifest.header.base_hash
            for known in self._exchange.machine.registry
            if known.manifest.round == self.round and known.manifest.owner != self._local
        ]
        return bases.count(self.base_hash) / len(bases) if bases else None
