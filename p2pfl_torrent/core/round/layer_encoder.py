"""The stage encode for a codec with layers."""

from __future__ import annotations

import math
from functools import partial
from itertools import pairwise
from statistics import median_low

import numpy as np

from p2pfl_torrent.core.model.chunking import (
    encode_plain_chunk_parts,
    write_tensors,
)
from p2pfl_torrent.core.model.depths import EXACT
from p2pfl_torrent.core.model.layered_files import LayeredFiles
from p2pfl_torrent.core.model.slice_files import base_slices
from p2pfl_torrent.core.model.tensors import ModelSpec, TensorSpec
from p2pfl_torrent.core.round.context import FileParts, MeasureChanges
from p2pfl_torrent.core.round.encoders import Draft, Encoder, Files, SliceEncoder

JUMP = 5.0  # times the usual change; from there on, layers would lose more than a usual change has
RECENT_ROUNDS = 5
_RECENT = ModelSpec((TensorSpec("norms", "F64", (RECENT_ROUNDS,)),))


class LayerEncoder(Encoder):
    """Makes the layers of each chunk that the route asks for, and its exact file."""

    async def encode(self, draft: Draft) -> Files:
        layout, count = self._layout, len(self._layout.chunks)
        is_jump = await self._storage.write(partial(self._record_change, draft)) > JUMP
        offer = draft.choose_offer(is_jump)
        depths = [depth for depth in offer.depths if depth != EXACT]

        def encode_chunk(chunk: int) -> list[bytes]:
            slices, bases = (
                layout.slices(draft.arrays, chunk),
                base_slices(layout, chunk, draft.start),
            )
            return LayeredFiles(layout, chunk).encode_layers(
                slices, bases, depths[-1], least=depths[0]
            )

        def encode_all() -> list[list[bytes]]:
            return list(self._storage.map_chunks(encode_chunk, range(count)))

        layers = await self._storage.compute(encode_all) if depths else []
        parts = {end: slice(begin, end) for begin, end in pairwise([0, *depths])}

        is_change = draft.prefers_change and not depths  # layers are changes in any case
        exact = (await self._as_change(draft) if is_change else draft).arrays

        def make_file(index: int) -> FileParts:
            place, chunk = divmod(index, count)
            if place == layout.num_layers and EXACT in offer.depths:
                return list(encode_plain_chunk_parts(layout, chunk, exact))
            part = parts.get(place + 1 if layout.num_layers else depths[-1])
            return [] if part is None else list(layers[chunk][part])

        return Files(make_file, offer.needs, is_change)

    async def undelivered_changes(self, draft: Draft) -> MeasureChanges:
        """Return the changes since this peer's last update, where that was a single file."""
        if self._layout.num_layers:
            return draft.changes
        return await SliceEncoder(self._context).undelivered_changes(draft)

    def _record_change(self, draft: Draft) -> float:
        """Store the norm of a change. Returns its ratio to this peer's recent ones, or else 0.

        The ratio is large if training has a spike, or if the user has loaded other weights.
        """
        weights = len(self._context.plan.model.tensors)  # control variates follow them
        squares = (square for part, square in draft.changes().items() if part.tensor < weights)
        norm = math.sqrt(sum(squares))
        if not norm:
            return 0.0
        kept = self._storage.kept("changes", _RECENT)
        stored = kept.load_before(draft.round)
        norms = np.zeros(RECENT_ROUNDS) if stored is None else np.array(stored["norms"])
        with kept.draft(draft.round) as write:
            write_tensors(_RECENT, {"norms": np.append(norms[1:], norm)}, write)
        recent = [float(each) for each in norms if each > 0]
        return norm / median_low(recent) if recent else 0.0
