"""The stage "carry over": keeps what a peer has learned and the round has not delivered.

What a codec leaves out is added to the owner's next update (`Unsent`). In the mode ``reduce``, a
chunk that missed its average is added to the owner's model (`carry_over`), because nobody merges it
late. The two never hold the same change: the second is only what the update's files contain.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import contextmanager
from functools import partial

import numpy as np

from p2pfl_torrent.core.model.chunk_files import UnsentWriter, decode_chunk_file, restore_frozen
from p2pfl_torrent.core.model.chunking import TensorSlice, slice_of, write_tensors
from p2pfl_torrent.core.model.control_variates import controls_spec
from p2pfl_torrent.core.model.delayed_average import add_progress
from p2pfl_torrent.core.model.tensors import Array, Arrays, ModelSpec, TensorSpec
from p2pfl_torrent.core.pipeline.context import Context
from p2pfl_torrent.core.rounds.exchange_events import CloseRound
from p2pfl_torrent.core.transfer.manifest import UpdateId


class Unsent:
    """What this peer's codec has left out. It is stored before the update is published."""

    def __init__(self, context: Context) -> None:
        spec = context.plan.layout.spec
        trained = [k for k, tensor in enumerate(spec.tensors) if spec.is_trained(tensor)]
        self._positions = {index: position for position, index in enumerate(trained)}
        wide = tuple(
            TensorSpec(t.name, "F64" if t.dtype == "F64" else "F32", t.shape)
            for t in (spec.tensors[index] for index in trained)
        )
        is_kept = context.plan.layout.compression.keeps_unsent
        self._kept = context.storage.kept("unsent", ModelSpec(wide)) if is_kept else None

    def load_before(self, round: int) -> Arrays | None:
        """Return what the updates before ``round`` have left out; None if nothing.

        Values that are not finite are replaced by 0: they would make every later update invalid.
        """
        left_out = None if self._kept is None else self._kept.load_before(round)
        if left_out is None:
            return None
        return {
            name: array if np.isfinite(array).all() else np.where(np.isfinite(array), array, 0)
            for name, array in left_out.items()
        }

    @contextmanager
    def draft(self, round: int) -> Iterator[UnsentWriter | None]:
        """Yield a function that stores what one slice of this round's update leaves out."""
        if self._kept is None:
            yield None
            return
        with self._kept.draft(round) as write:
            yield lambda part, rows: write(
                TensorSlice(self._positions[part.tensor], part.start, part.stop), rows
            )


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
    context: Context, round: int, start: Arrays, aggregate: Arrays, close: CloseRound | None
) -> dict[str, Array] | None:
    """Return the aggregate plus this peer's change of the chunks in which it has not counted.

    The call cannot be cancelled, because the round is over.

    Args:
        start: the weights that the round started from.
        close: None if the round was not closed by this process.

    Returns:
        None if there is no such change.
    """
    own = context.registry.find(context.local, round)
    if not context.plan.carries_over or own is None or not own.held.complete:
        return None
    missed = set(range(len(own.held))).difference(counted_chunks(context, round, close))
    if not missed:
        return None
    add = partial(_add_missed, context, own.manifest.update, missed, start, aggregate)
    return await context.storage.compute(add, shield=True)


def counted_chunks(context: Context, round: int, close: CloseRound | None) -> Collection[int]:
    """Return the receipt of a round: the chunks of this peer's update that are in its averages.

    Without ``close``, chunks of which no average is known are included: it is better to lose a
    change than to count it twice.
    """
    if close is not None:
        own = (each for each in close.contributions if each.manifest.owner == context.local)
        return next((each.chunks for each in own), ())
    known = context.registry.find(context.local, round)
    averaged: set[int] = set()
    counted: set[int] = set()
    for manifest in (each.manifest for each in context.registry if each.manifest.round == round):
        averaged.update(manifest.sources)
        counted.update(
            chunk
            for chunk, updates in manifest.sources.items()
            if known is not None and known.manifest.update in updates
        )
    return set(range(len(context.plan.layout.chunks))) - (averaged - counted)


def _add_missed(
    context: Context, update: UpdateId, chunks: Collection[int], start: Arrays, aggregate: Arrays
) -> dict[str, Array]:
    layout = context.plan.layout
    weights = dict(aggregate)
    for index in chunks:
        file = context.storage.read(update, index)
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
