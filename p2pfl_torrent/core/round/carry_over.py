"""The stage "carry over": keeps what a peer has learned and the round has not delivered.

What a codec leaves out is added to the owner's next update (`Unsent`). In the mode ``reduce``, a
chunk that missed its average is added to the owner's model (`carry_over`), because nobody merges it
late. The two never hold the same change: the second is only what the update's files contain.
"""

from __future__ import annotations

from collections.abc import Collection
from functools import partial

import numpy as np

from p2pfl_torrent.core.exchange.exchange_events import CloseRound
from p2pfl_torrent.core.model.chunk_files import decode_chunk_file, restore_frozen
from p2pfl_torrent.core.model.chunking import slice_of, write_tensors
from p2pfl_torrent.core.model.control_variates import controls_spec
from p2pfl_torrent.core.model.delayed_average import add_progress
from p2pfl_torrent.core.model.tensors import Array, Arrays
from p2pfl_torrent.core.round.context import Context, join_layers
from p2pfl_torrent.core.routes.reduce.receipts import (
    chunks_in_totals,
    confirmed_chunks,
    counted_depths,
)
from p2pfl_torrent.core.transfer.manifest import UpdateId


class OwnControls:
    """This peer's exact control variates, which are stored before the update is published."""

    def __init__(self, context: Context) -> None:
        self._storage = storage = context.storage
        self._spec = controls_spec(context.plan.layout.spec)
        is_kept = context.plan.aggregator.has_controls
        self._kept = storage.kept("controls", self._spec) if is_kept else None

    def load_before(self, round: int) -> Arrays | None:
        """Return those to train a round with; None for zeros."""
        return None if self._kept is None else self._kept.load_before(round)

    async def save(self, round: int, update: Arrays) -> None:
        """Store those of a round's update."""
        if (kept := self._kept) is not None:

            def save() -> None:
                with kept.draft(round) as write:
                    write_tensors(self._spec, update, write)

            await self._storage.write(save)


async def carry_over(
    context: Context,
    round: int,
    start: Arrays,
    aggregate: Arrays,
    close: CloseRound | None,
    *,
    is_last: bool = False,
) -> dict[str, Array] | None:
    """Return the aggregate plus this peer's change of the chunks in which it has not counted.

    The call cannot be cancelled, because the round is over.

    Args:
        start: the weights that the round started from.
        close: None if the round was not closed by this process.
        is_last: whether no update follows, in which the change could count.

    Returns:
        None if there is no such change.
    """
    plan, own = context.plan, context.registry.find(context.local, round)
    if not plan.carries_over or own is None or not own.held.complete:
        return None
    update, chunks = own.manifest.update, set(range(len(plan.layout.chunks)))
    missed = chunks - _may_have_counted(context, round, update, close, is_last=is_last)
    if not missed:
        return None
    add = partial(_add_missed, context, update, missed, start, aggregate)
    return await context.storage.compute(add, shield=True)


def counted_chunks(context: Context, close: CloseRound) -> set[int]:
    """Return the chunks of this peer's update that are in the averages that it has taken."""
    own = (each for each in close.contributions if each.manifest.owner == context.local)
    return {chunk for each in own for chunk in each.chunks}


def _may_have_counted(
    context: Context, round: int, update: UpdateId, close: CloseRound | None, *, is_last: bool
) -> set[int]:
    """Return the chunks of an update that the model of any member may have.

    Other members may have taken other averages than this peer, and their model may win in the next
    round. It is better to lose a change than to count it twice.
    """
    plan, registry = context.plan, context.registry
    named = set(counted_depths(registry, round).get(update, ()))
    unknown = set(range(len(plan.layout.chunks))) - confirmed_chunks(registry, round)
    if close is None:
        return named | unknown
    taken, counted = set(close.averages or ()), counted_chunks(context, close) | close.undecided
    if is_last:
        return counted
    has_groups = plan.terms.topology.groups > 1
    counted |= taken & (chunks_in_totals(registry, round, update) if has_groups else named)
    if plan.layout.compression.needs_base:  # a lead adds the next change to the average it has
        counted |= (named | unknown) - taken
    return counted


def _add_missed(
    context: Context, update: UpdateId, chunks: Collection[int], start: Arrays, aggregate: Arrays
) -> dict[str, Array]:
    layout, manifest = context.plan.layout, context.registry[update].manifest
    weights = dict(aggregate)
    for index in chunks:
        files = manifest.files(index, manifest.offered_depths(index)[-1])
        file = join_layers([context.storage.read(update, each) for each in files])
        sent = [np.array(values) for values in decode_chunk_file(layout, index, file, start)]
        restore_frozen(layout, index, sent, start)
        for part, values in zip(layout.chunks[index].slices, sent, strict=True):
            if part.tensor < len(context.plan.model.tensors):  # control variates stay the swarm's
                tensor = layout.spec.tensors[part.tensor]
                if weights[tensor.name] is aggregate[tensor.name]:
                    weights[tensor.name] = np.array(aggregate[tensor.name])
                rows, before = slice_of(weights[tensor.name], part), layout.rows(start, part)
                rows[...] = add_progress(layout.spec, tensor, rows, before, values)
    return weights
