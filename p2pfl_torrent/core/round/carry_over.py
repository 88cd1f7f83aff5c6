"""The stage "carry over": keeps what a peer has learned and the round has not delivered.

What a codec leaves out is added to the owner's next update (`Unsent`). A chunk that its round's
seal does not count is added to the owner's model (`carry_over`), because nobody merges it late. The
two never hold the same change: the second is only what the update's files contain.
"""

from collections.abc import Collection
from functools import partial

import numpy as np

from p2pfl_torrent.core.model.chunk_files import decode_chunk_file, restore_frozen
from p2pfl_torrent.core.model.chunking import slice_of
from p2pfl_torrent.core.model.tensors import Array, Arrays
from p2pfl_torrent.core.round.context import Context, join_layers
from p2pfl_torrent.core.round.delayed_average import add_progress
from p2pfl_torrent.core.seals.receipts import Receipt
from p2pfl_torrent.core.transfer.manifest import Manifest


async def carry_over(
    context: Context, update: Manifest, receipt: Receipt, start: Arrays, aggregate: Arrays
) -> dict[str, Array] | None:
    """Return the aggregate plus this peer's change of the chunks in which it has not counted.

    The call cannot be cancelled, because the round is over.

    Args:
        start: the weights that the round started from.

    Returns:
        None if there is no such change.
    """
    missed = set(range(len(context.plan.layout.chunks))) - receipt.counted
    if not missed:
        return None
    add = partial(_add_missed, context, update, missed, start, aggregate, receipt.keeps_weights)
    return await context.storage.compute(add, shield=True)


def _add_missed(
    context: Context,
    update: Manifest,
    chunks: Collection[int],
    start: Arrays,
    aggregate: Arrays,
    keeps_weights: bool,
) -> dict[str, Array]:
    layout, weights = context.plan.layout, dict(aggregate)
    for index in chunks:
        files = update.files(index, update.offered_depths(index)[-1])
        file = join_layers([context.storage.read(update.update, each) for each in files])
        sent = [np.array(values) for values in decode_chunk_file(layout, index, file, start)]
        restore_frozen(layout, index, sent, start)
        for part, values in zip(layout.chunks[index].slices, sent, strict=True):
            if part.tensor < len(context.plan.model.tensors):  # control variates stay the swarm's
                tensor = layout.spec.tensors[part.tensor]
                if weights[tensor.name] is aggregate[tensor.name]:
                    weights[tensor.name] = np.array(aggregate[tensor.name])
                rows, before = slice_of(weights[tensor.name], part), layout.rows(start, part)
                if keeps_weights:
                    rows[...] = values
                else:
                    rows[...] = add_progress(layout.spec, tensor, rows, before, values)
    return weights
