"""Merges averages into the round's checkpoint as they arrive, so that the disk works meanwhile.

This work decides nothing. A chunk's new values follow from its file of averages and the round's
start, so the draft is used only if the round closes with the very files that are in it. Otherwise,
and after any error, it is discarded. The round is then merged whole, which also reports the error.
"""

from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial

from p2pfl_torrent.core.errors import P2PFLError
from p2pfl_torrent.core.exchange import exchange_events as ev
from p2pfl_torrent.core.exchange.exchange_machine import ExchangeMachine
from p2pfl_torrent.core.exchange.update_retention import have_all_reached
from p2pfl_torrent.core.model.aggregation import AggregateResult, AggregationPlan
from p2pfl_torrent.core.model.chunk_values import ChunkSource
from p2pfl_torrent.core.model.server_optimizers import SliceWriter
from p2pfl_torrent.core.round.chunk_sources import plan_averages
from p2pfl_torrent.core.round.context import CheckpointDraft, Context
from p2pfl_torrent.core.round.plan import Plan, needs_only_own_start

MIN_STATE_BYTES = 4 << 20  # a smaller checkpoint takes the disk about as long as an empty one
MERGED_AT_A_TIME = 4 << 20  # bytes of the model; a closed round waits for the step that is running

Fill = Callable[[AggregationPlan, SliceWriter], AggregateResult]
"""Merges the chunks of a plan into a checkpoint."""


def can_merge_early(plan: Plan) -> bool:
    """Whether a swarm's checkpoints can be written during the exchange, and gain by it.

    A draft must take the place of an old checkpoint, so that it needs no further space. A server
    optimizer's step depends on other chunks, and so does the correction for Adam with groups.
    """
    terms = plan.terms
    has_adam_groups = terms.adam_correction and terms.topology.groups > 1
    needs_other_chunks = plan.aggregator.optimizer is not None or has_adam_groups
    is_large = plan.state.nbytes >= MIN_STATE_BYTES
    return is_large and needs_only_own_start(terms) and not needs_other_chunks


class EarlyMerge:
    """The draft of one round's checkpoint. Await ``run`` and ``finish``, then call ``close``."""

    def __init__(self, context: Context, machine: ExchangeMachine, round: int) -> None:
        self._context = context
        self._layout = context.plan.layout
        self._machine = machine
        self._round = round
        self._draft: CheckpointDraft | None = None
        self._merged: dict[int, bytes] = {}  # the block hashes of the file of each drafted chunk

    async def run(self) -> None:
        """Merge averages as they arrive, until the exchange is over or the draft has failed."""
        drafting = self._context.drafting
        if drafting is None or not can_merge_early(self._context.plan):
            return
        self._draft = draft = drafting.draft_checkpoint(self._round)
        while (outcome := await drafting.wait_in_exchange(self._has_work)) is None:
            if not await self._add(draft, self._next_averages()):
                break
        if not isinstance(outcome, ev.CloseRound):
            self.close()

    async def finish(
        self, plan: AggregationPlan, fill: Fill
    ) -> tuple[AggregateResult, bytes] | None:
        """Merge the chunks that the draft lacks, as ``Storage.write_checkpoint`` does.

        Returns None if the draft is of no use for the plan of the closed round.
        """
        try:
            if self._draft is None or not self._is_part_of(plan):
                return None
            rest = [chunk.index for chunk in self._layout.chunks if chunk.index not in self._merged]
            return await self._draft.finish(partial(fill, replace(plan, chunks=rest)))
        except P2PFLError:
            return None
        finally:
            self.close()

    def close(self) -> None:
        """Discard the draft, unless it is finished."""
        if self._draft is not None:
            self._draft.discard()
            self._draft = None

    def _has_work(self) -> bool:
        # The draft replaces the start of the round before, which a member in that round needs.
        if not have_all_reached(self._context.registry, self._round, self._machine.live):
            return False
        return not self._arrived_averages().keys() <= self._merged.keys()

    def _arrived_averages(self) -> Mapping[int, ChunkSource]:
        sealing = self._machine.sealing
        return {} if sealing is None else sealing.arrived_averages()

    def _next_averages(self) -> dict[int, ChunkSource]:
        """Return the averages for one step. The first chunks go first, as in the model's hash."""
        averages = {}
        size = 0
        for chunk, average in sorted(self._arrived_averages().items()):
            if chunk not in self._merged and size < MERGED_AT_A_TIME:
                averages[chunk] = average
                size += self._layout.chunks[chunk].payload_bytes
        return averages

    async def _add(self, draft: CheckpointDraft, averages: Mapping[int, ChunkSource]) -> bool:
        """Merge averages into the draft. Returns whether they are all in it, and valid.

        It takes one thread, since its memory adds to that of the jobs for other members.
        """
        storage = self._context.storage
        plan = plan_averages(self._layout, averages, self._context.plan.terms, self._round)
        plan = replace(plan, chunks=list(averages))
        self._merged |= {chunk: self._hashes(chunk, each) for chunk, each in averages.items()}
        try:
            files = await storage.hold((u, chunk) for chunk, (_, u, _) in averages.items() if u)
            if files is None:
                return False
            start = storage.checkpoint(self._round - 1)
            merge = partial(plan.merge, lambda update, chunk: files[update, chunk], start)
            result = await draft.add(partial(merge, bases=lambda _: start))
        except P2PFLError:
            return False
        return not (result.refused or result.unmerged_chunks)

    def _is_part_of(self, plan: AggregationPlan) -> bool:
        """Whether the draft has chunks, and a plan gives each of them the same values."""
        if not self._merged or not plan.has_averages or plan.presence or plan.changes:
            return False
        return all(
            [self._hashes(chunk, each) for each in plan.sources.get(chunk, ())] == [hashes]
            for chunk, hashes in self._merged.items()
        )

    def _hashes(self, chunk: int, average: ChunkSource) -> bytes:
        """Return the block hashes of an average's file, which are equal for all signers' copies."""
        _, update, _ = average
        assert update is not None
        return self._context.registry[update].manifest.entries[chunk].blocks
