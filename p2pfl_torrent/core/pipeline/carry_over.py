"""The stage "carry over": keeps what a peer has learned and the round has not delivered.

What a codec leaves out is added to the owner's next update (`Unsent`). In the mode ``reduce``, a
chunk that missed its average is added to the owner's model (`carry_over`), because nobody merges it
late. The two never hold the same change: the second is only what the update's files contain.
A progressive update has a single remainder for both; see ``layered_updates``.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from functools import partial

import numpy as np

from p2pfl_torrent.core.errors import P2PFLError
from p2pfl_torrent.core.model.chunk_files import decode_chunk_file, restore_frozen
from p2pfl_torrent.core.model.chunking import slice_of, write_tensors
from p2pfl_torrent.core.model.codecs.progressive import EXACT
from p2pfl_torrent.core.model.control_variates import controls_spec
from p2pfl_torrent.core.model.delayed_average import add_progress
from p2pfl_torrent.core.model.tensors import Array, Arrays
from p2pfl_torrent.core.pipeline.context import Context, join_layers
from p2pfl_torrent.core.pipeline.layered_updates import LayeredUpdates
from p2pfl_torrent.core.reduce.receipts import confirmed_chunks, counted_depths
from p2pfl_torrent.core.rounds.exchange_events import CloseRound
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
        None if there is no such change, or if it went into the remainder.
    """
    plan, own = context.plan, context.registry.find(context.local, round)
    if not plan.shares_averages or own is None or not own.held.complete:
        return None
    counted = counted_chunks(context, round, close)
    if close is not None and plan.layout.compression.needs_base and not is_last:
        # Other members may have an average that has not arrived here. A lead adds the next
        # change to theirs.
        elsewhere = counted_chunks(context, round, None)
        counted |= {k: depth for k, depth in elsewhere.items() if k not in (close.averages or ())}
    if own.manifest.num_layers and not is_last:
        settle = partial(LayeredUpdates(context).settle, own.manifest, counted, start)
        with suppress(P2PFLError):  # on a full or damaged disk, only the remainder is lost
            await context.storage.compute(settle, shield=True)
        return None
    missed = set(range(len(plan.layout.chunks))).difference(counted)
    if not missed or not plan.carries_over:
        return None
    add = partial(_add_missed, context, own.manifest.update, missed, start, aggregate)
    return await context.storage.compute(add, shield=True)


def counted_chunks(context: Context, round: int, close: CloseRound | None) -> dict[int, int]:
    """Return the chunks of this peer's update that are in a round's averages, with their depths.

    Without ``close``, chunks without a known, confirmed average count as exact: it is better to
    lose a change than to count it twice.
    """
    if close is not None:
        own = (each for each in close.contributions if each.manifest.owner == context.local)
        return next(({k: each.depths.get(k, EXACT) for k in each.chunks} for each in own), {})
    known = context.registry.find(context.local, round)
    counted = counted_depths(context.registry, round)
    depths = {} if known is None else counted.get(known.manifest.update, {})
    confirmed = confirmed_chunks(context.registry, round)
    unknown = set(range(len(context.plan.layout.chunks))) - confirmed
    return {**depths, **dict.fromkeys(unknown, EXACT)}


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
