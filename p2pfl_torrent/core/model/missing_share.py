"""Keeps a round with ``federate.adam_correction`` from overshooting if a site is missing.

Each site scales its change for the sites of the round before. Without one of them, the mean gives
the others more weight than their factors allow for. So the missing share of the weight keeps the
start weights: the mean change is multiplied by the weight that is present, over the earlier
weight.

The last value of ``SIZES`` is the number of sites over their weight. Its ratio in the two rounds,
times the ratio of the numbers of sites, is therefore that factor, also with secure sums.
"""

from collections.abc import Callable, Mapping, Sequence

import numpy as np

from p2pfl_torrent.core.model.adam_correction import SIZES, WHOLE, scaled_names
from p2pfl_torrent.core.model.chunking import ChunkLayout, Layout, slice_of
from p2pfl_torrent.core.model.control_variates import SHARES
from p2pfl_torrent.core.model.tensors import (
    Array,
    Arrays,
    narrow_floats,
)
from p2pfl_torrent.core.model.tiles import as_floats


def last_size_chunk(layout: Layout) -> int:
    """Return the chunk that has the last value of ``SIZES``."""
    tensors = layout.spec.tensors
    return next(
        chunk.index
        for chunk in layout.chunks
        for part in chunk.slices
        if tensors[part.tensor].name == SIZES and part.stop == tensors[part.tensor].shape[0]
    )


class MissingShare:
    """Shrinks the changes of one round. All peers must get the same bits.

    Args:
        presence: as in ``AggregationPlan``.
        start: the state at the start of the round.
        merge: returns the mean of a chunk, in new arrays; None if it has none.
    """

    def __init__(
        self,
        layout: Layout,
        presence: Mapping[int, float],
        start: Arrays,
        merge: Callable[[int], Sequence[Array] | None],
    ) -> None:
        self._layout = layout
        self._presence = presence
        self._start = start
        means = {name: np.array(start[name]) for name in (SIZES, SHARES)}
        for chunk in layout.chunks:
            names = [layout.spec.tensors[part.tensor].name for part in chunk.slices]
            if not means.keys().isdisjoint(names) and (merged := merge(chunk.index)):
                for name, part, values in zip(names, chunk.slices, merged, strict=True):
                    if name in means:
                        slice_of(means[name], part)[...] = values
        before = float(start[SIZES][-1])
        after = float(means[SIZES][-1])
        self._ratio = before / after if before > 0 and after > 0 else 1.0
        self._scaled = scaled_names(layout.spec, start, means)

    def shrink(self, chunk: ChunkLayout, means: Sequence[Array]) -> Sequence[Array]:
        """Return a chunk's means, with less of the change of its scaled parameters."""
        share = self._ratio * self._presence.get(chunk.index, np.inf)
        if not share < WHOLE:
            return means
        shrunk = []
        for part, mean in zip(chunk.slices, means, strict=True):
            tensor = self._layout.spec.tensors[part.tensor]
            is_scaled = tensor.name in self._scaled
            start = self._layout.rows(self._start, part)
            shrunk.append(_shrunk(tensor.dtype, start, mean, share) if is_scaled else mean)
        return shrunk


def _shrunk(dtype: str, start: Array, mean: Array, share: float) -> Array:
    """Return start + share * (mean - start) in the type of the mean. A pruned value stays 0."""
    is_narrow = mean.itemsize == 2
    after = (as_floats(dtype, mean) if is_narrow else mean).astype(np.float64)
    before = as_floats(dtype, start).astype(np.float64).reshape(after.shape)
    with np.errstate(invalid="ignore"):  # a mask may hold infinity
        values = before + share * (after - before)
    values = np.where((after == 0) | ~np.isfinite(values), after, values)
    if is_narrow:
        return narrow_floats(dtype, values.astype(np.float32))
    return values.astype(mean.dtype)
