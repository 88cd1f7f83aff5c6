"""The weighted mean of updates of which some have only their first layers.

Layers name only a part of the values, so a plain mean would give a shallow update little effect.
An owner with the share w of the samples therefore has the weight w f, with the factor f of its
layers. For each value, with the changes y of the owners:

    change = sum(w f y) / max(1, sum(w f) over the owners whose y is not 0)

The weights of those who name a value thus add up to 1 at most, so no value moves further than one
of them has sent. Exact updates have f = 1, so with only those this is FedAvg.

Nothing is kept of what the layers leave out: an owner trains on from the common model, and learns
that part again.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace

import numpy as np
import numpy.typing as npt

from p2pfl_torrent.core.model.averaging import Averager
from p2pfl_torrent.core.model.chunk_values import ChunkValues
from p2pfl_torrent.core.model.chunking import ChunkLayout, Layout
from p2pfl_torrent.core.model.codecs.codec import SliceFormat, Wide, widen
from p2pfl_torrent.core.model.kernels import kernel
from p2pfl_torrent.core.model.layered_files import add_change, coded_slices, find_change
from p2pfl_torrent.core.model.tensors import Array

TILE = 1 << 15  # elements; the sums, the weights and their terms stay in the processor's cache
MAX_HELD = 5  # changes of a chunk, which take as much memory as its sums and one change
SMALL_BYTES = 16 << 20  # more changes are held if they fit into this

_LOOKED_UP = 8  # owners whose weights are taken from a table, by the bits of one byte

Sums = npt.NDArray[np.float64]


class _SliceSums:
    """The weighted sum of one slice's changes, and the weights of the owners of each value.

    Args:
        holds_changes: whether to sum all changes at the end, tile by tile. That gives the same bits
            faster.
    """

    def __init__(self, form: SliceFormat, start: Array, *, holds_changes: bool) -> None:
        self._form, self._start = form, start
        self._held: list[tuple[float, Wide]] = []
        self._sums = None if holds_changes else (np.zeros(start.size), np.zeros(start.size))

    def add_values(self, values: Array, weight: float) -> None:
        self.add(find_change(self._form, values, self._start), weight)

    def add(self, change: Wide, weight: float) -> None:
        if self._sums is None:
            self._held.append((weight, change))
        else:
            add_weighted(change, weight, *self._sums)

    def write_mean(self, total_weight: float, out: Array) -> None:
        """Write the start plus the mean change to ``out``, which may have a wider dtype."""
        if self._sums is None:
            add_mean_of(self._form, self._start, self._held, total_weight, out)
        else:
            add_mean(self._form, self._start, *self._sums, total_weight, out)


@kernel
def add_mean_of(
    form: SliceFormat, start: Array, parts: Sequence[tuple[float, Wide]], total: float, out: Array
) -> None:
    """Do what ``add_weighted`` for each weight and change and then ``add_mean`` do."""
    before, after = start.reshape(-1), out.reshape(-1)
    looked_up, others = parts[:_LOOKED_UP], parts[_LOOKED_UP:]
    table = _possible_weights([weight for weight, _ in looked_up])
    for begin in range(0, start.size, TILE):
        tile, size = slice(begin, begin + TILE), min(TILE, start.size - begin)
        changes = np.zeros(size)
        owners = np.zeros(size, np.uint8)
        for weight, change in looked_up:
            _add_term(change[tile], weight, changes)
            owners += owners
            owners += (change[tile] != 0).view(np.uint8)
        weights = table.take(owners, mode="wrap")  # checks no index
        for weight, change in others:
            add_weighted(change[tile], weight, changes, weights)
        add_mean(replace(form, shape=(size,)), before[tile], changes, weights, total, after[tile])


def _possible_weights(weights: Sequence[float]) -> Sums:
    """Return the sum of every subset, at a place with one bit for each weight, the last lowest."""
    sums = np.zeros(1)
    for weight in weights:
        sums = np.add.outer(sums, (0.0, weight)).reshape(-1)
    return sums


@kernel
def add_weighted(change: Wide, weight: float, changes: Sums, weights: Sums) -> None:
    """Add a weighted change to ``changes``, and its weight to ``weights`` where it is not 0."""
    for begin in range(0, change.size, TILE):
        tile = slice(begin, begin + TILE)
        weights[tile] += (change[tile] != 0) * weight
        _add_term(change[tile], weight, changes[tile])


def _add_term(change: Wide, weight: float, changes: Sums) -> None:
    term = change.astype(np.float64)
    with np.errstate(over="ignore", invalid="ignore"):
        term *= weight
        changes += term


@kernel
def add_mean(
    form: SliceFormat, start: Array, changes: Sums, weights: Sums, total_weight: float, out: Array
) -> None:
    """Write the start plus the mean change to ``out``. May overwrite the sums."""
    changes /= np.maximum(weights, total_weight, out=weights)
    if not np.isfinite(changes).all():  # sums of float64 values can overflow
        np.nan_to_num(changes, copy=False)
    if out.dtype != start.dtype:
        start = widen(form.dtype, start)
        form = replace(form, dtype="F32")
    out[...] = add_change(form, start, changes)


def average_layers(
    layout: Layout,
    averager: Averager,
    chunk: ChunkLayout,
    versions: Iterable[ChunkValues],
    count: int,
    start: Sequence[Array],
    merged: Sequence[Array],
) -> bool:
    """Write the mean of a chunk to ``merged``, and return whether any values were delivered.

    Args:
        averager: averages buffers and integers, which are always exact.
        versions: finite values. Of many large ones, memory holds only one at a time.
        count: how many versions there are at most.
        start: the chunk's slices at the start of the round.
    """
    holds = count <= MAX_HELD or 4 * count * sum(each.size for each in start) <= SMALL_BYTES
    sums = {
        k: _SliceSums(form, start[k], holds_changes=holds)
        for k, form in coded_slices(layout, chunk.index).items()
    }
    others = [position for position in range(len(chunk.slices)) if position not in sums]
    total_weight = 0.0

    def other_slices() -> Iterator[ChunkValues]:
        nonlocal total_weight
        for version in versions:
            total_weight += version.weight
            if version.prefixes is None:
                for position, slice_sums in sums.items():
                    slice_sums.add_values(version.arrays[position], version.weight)
            else:
                for position, prefix in version.prefixes.items():
                    sums[position].add(prefix.values, version.weight * prefix.factor)
            yield replace(version, arrays=[version.arrays[k] for k in others], prefixes=None)

    rest = replace(chunk, slices=tuple(chunk.slices[k] for k in others))
    delivered = averager.average(rest, other_slices(), [merged[k] for k in others], is_mapped=True)
    if delivered:
        for position, slice_sums in sums.items():
            slice_sums.write_mean(total_weight, merged[position])
    return bool(delivered)
