"""Averages a closed round from the disk into the checkpoint that the next round starts from."""

from __future__ import annotations

from collections.abc import Mapping, Set
from dataclasses import dataclass, replace

from p2pfl_torrent.core.genesis import Terms
from p2pfl_torrent.core.model.aggregation import AggregateResult, AggregationPlan
from p2pfl_torrent.core.model.aggregators import Aggregator
from p2pfl_torrent.core.model.chunk_values import ChunkSource
from p2pfl_torrent.core.model.chunking import Layout
from p2pfl_torrent.core.model.tensors import Arrays
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.reduce.masked_jobs import start_of_most
from p2pfl_torrent.core.rounds import exchange_events as ev
from p2pfl_torrent.core.rounds.chunk_sources import plan_merge
from p2pfl_torrent.core.rounds.round_closing import other_start
from p2pfl_torrent.core.routes import MODES
from p2pfl_torrent.core.transfer.manifest import Manifest, UpdateId
from p2pfl_torrent.core.transfer.update_registry import UpdateRegistry
from p2pfl_torrent.exchange.disk_writer import DiskWriter
from p2pfl_torrent.peer.base_models import BaseModels, updates_without_base
from p2pfl_torrent.store import Checkpoints, Store


@dataclass(frozen=True, slots=True)
class MergedRound:
    """The result of a round.

    Attributes:
        model_hash: of the new weights.
        baseless: updates that change weights which are not here, so they were left out.
    """

    result: AggregateResult
    model_hash: bytes
    baseless: Set[UpdateId]


class RoundMerger:
    """Merges what a peer holds of its members' updates.

    Args:
        kept_checkpoints: how many checkpoints to keep.
    """

    def __init__(
        self,
        *,
        local: PeerId,
        terms: Terms,
        layout: Layout,
        aggregator: Aggregator,
        store: Store,
        checkpoints: Checkpoints,
        disk_writer: DiskWriter,
        registry: UpdateRegistry,
        bases: BaseModels,
        kept_checkpoints: int,
    ) -> None:
        self._local = local
        self._terms = terms
        self._mode = MODES[terms.mode]
        self._layout = layout
        self._aggregator = aggregator
        self._store = store
        self._checkpoints = checkpoints
        self._disk_writer = disk_writer
        self._registry = registry
        self._bases = bases
        self._kept_checkpoints = kept_checkpoints

    async def merge(self, close: ev.CloseRound, base_hash: bytes) -> MergedRound:
        """Average a round that this peer started from the weights ``base_hash``."""
        plan = plan_merge(self._layout, close, self._terms, self._own_source(close.round))
        manifests = self._with_bases(plan)
        bases = await self._bases.fetch_missing(manifests, await self._bases.load(manifests))
        baseless = updates_without_base(bases)
        chunks = {
            chunk: [source for source in sources if source[1] not in baseless]
            for chunk, sources in plan.sources.items()
        }
        start = await self._common_start(close, base_hash)
        await self._disk_writer.wait_until_written()
        result, new_hash = await self._disk_writer.run_in_thread(
            self._average, close.round, replace(plan, sources=chunks), start, bases
        )
        return MergedRound(result, new_hash, baseless)

    async def _common_start(self, close: ev.CloseRound, base_hash: bytes) -> Arrays:
        """The weights that most members began the round with, or this peer's own."""
        other = start_of_most(close, self._registry, self._layout, base_hash)
        if other is None and self._aggregator.optimizer is not None:  # which steps from the start
            other = other_start(close, base_hash)
        found = None if other is None else await self._bases.fetch_start_weights(*other)
        return self._checkpoints.load(close.round - 1) if found is None else found

    def _with_bases(self, plan: AggregationPlan) -> list[Manifest]:
        """The manifests of updates that can be merged only with the weights they began from."""
        updates = {update for sources in plan.sources.values() for _, update, _ in sources}
        if not self._layout.compression.needs_base:
            updates.intersection_update(plan.recycled)
        return [self._registry[update].manifest for update in updates if update is not None]

    def _average(
        self,
        round: int,
        plan: AggregationPlan,
        start: Arrays,
        bases: Mapping[UpdateId, Arrays | None],
    ) -> tuple[AggregateResult, bytes]:
        """Average into the round's checkpoint, in a worker thread; also the new weights' hash."""
        with self._checkpoints.open_writer(round) as draft:
            result = plan.merge(self._store.chunk, start, draft.write_slice, bases.get)
            new_hash = draft.model_hash()
        self._checkpoints.prune(self._kept_checkpoints)
        return result, new_hash

    def _own_source(self, round: int) -> ChunkSource | None:
        """This peer's update, for chunks that nobody else shared where each has its own model."""
        if self._mode.has_common_model:
            return None
        own = self._registry.find(self._local, round)
        return (self._local, own.manifest.update, 1.0) if own and own.held.complete else None
