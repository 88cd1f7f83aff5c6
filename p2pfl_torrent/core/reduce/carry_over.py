"""Keeps what a peer has learned in a round if it did not get into the averages.

In other modes, the others merge a late update themselves. Here nobody does, because committees
change each round. So the peer adds it to its own model, and it becomes a part of its next update.
"""

from __future__ import annotations

from collections.abc import Collection

import numpy as np

from p2pfl_torrent.core.model.chunking import Layout, slice_of
from p2pfl_torrent.core.model.delayed_average import apply_delayed_average
from p2pfl_torrent.core.model.tensors import Array, Arrays
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.rounds.exchange_events import CloseRound
from p2pfl_torrent.core.transfer.update_registry import KnownUpdate, UpdateRegistry


def counted_chunks(close: CloseRound, owner: PeerId) -> tuple[int, ...]:
    """The chunks of an owner's update that are in the averages of a closed round."""
    return next((each.chunks for each in close.contributions if each.manifest.owner == owner), ())


def averaged_chunks(registry: UpdateRegistry, update: KnownUpdate) -> set[int]:
    """The chunks of an update that may be in the averages of a round that was missed here.

    Those without a known average are included: better to lose a change than to count it twice.
    """
    known: set[int] = set()
    counted: set[int] = set()
    for manifest in (each.manifest for each in registry):
        if manifest.round == update.manifest.round:
            known.update(manifest.sources)
            counted.update(
                k for k, ids in manifest.sources.items() if update.manifest.update in ids
            )
    return set(range(len(update.held))) - (known - counted)


def carry_over(
    layout: Layout, common: Arrays, start: Arrays, trained: Arrays, counted: Collection[int]
) -> dict[str, Array]:
    """Return the common weights, plus this peer's own change in the chunks that were not counted.

    Args:
        start: the weights that ``trained`` was trained from.
    """
    weights = apply_delayed_average(layout.spec, common, start, trained)
    for chunk in counted:
        for part in layout.chunks[chunk].slices:
            name = layout.spec.tensors[part.tensor].name
            slice_of(weights[name], part)[...] = slice_of(np.asarray(common[name]), part)
    return weights
