"""Merges the updates of a round into one model, chunk by chunk.

A chunk is merged from the owners whose values of it have arrived. With FedAvg, chunk k becomes
sum(w_i x_ik) / sum(w_i) over the updates i that delivered it (McMahan et al. 2017, with weights
renormalised per chunk).

All peers that merge the same chunks get the same bits: sums are element-wise in float64, in
canonical order (by owner), and use only numpy's multiply and add. BLAS and numpy's reductions do
not promise an order. Memory never holds a whole model: values are read from mapped files, and
merged slices are written one by one.
"""

import copy
import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field
from functools import partial

import numpy as np

from p2pfl_torrent.core.errors import LocalProtocolError
from p2pfl_torrent.core.model.aggregators import FEDAVG, Aggregator
from p2pfl_torrent.core.model.averaging import Averager
from p2pfl_torrent.core.model.chunk_files import restore_frozen
from p2pfl_torrent.core.model.chunk_values import (
    BaseLookup,
    ChunkReader,
    ChunkSource,
    ChunkValues,
    RefusedChunk,
    SourceReader,
)
from p2pfl_torrent.core.model.chunking import ChunkLayout, Layout, MapChunks
from p2pfl_torrent.core.model.layered_mean import average_layers
from p2pfl_torrent.core.model.missing_share import MissingShare
from p2pfl_torrent.core.model.norm_clipping import clip_changes
from p2pfl_torrent.core.model.robust_rules import UpdateDistances
from p2pfl_torrent.core.model.server_optimizers import SliceWriter, Step, needs_wide_means
from p2pfl_torrent.core.model.tensors import FLOAT_DTYPES, Array, Arrays
from p2pfl_torrent.core.model.tiles import (
    all_finite,
    as_floats,
    is_mean_of,
    write_rounded,
)
from p2pfl_torrent.core.model.update_id import UpdateId

MATRIX = 1 << 21  # elements given to ``Aggregator.combine`` at a time: 16 MiB of float64
MAX_WEIGHT = float(1 << 53)  # largest num_samples; its product with any float32 fits into float64
MAX_THREADED_SOURCES = 8  # of a chunk. Each thread may keep the files of all its sources open


@dataclass(frozen=True, slots=True)
class AggregateResult:
    """What could not be merged.

    Attributes:
        refused: received chunks with invalid values. They were left out.
        unmerged_chunks: number of chunks that kept their values, because too few owners delivered
            them (fewer than ``Aggregator.least``) or the aggregator chose none of these owners.
        below_guarantee: whether the aggregator chose so few owners that dishonest ones may be among
            them (fewer than ``Aggregator.sure``).
    """

    refused: tuple[RefusedChunk, ...]
    unmerged_chunks: int
    below_guarantee: bool = False


def suits_threads(aggregator: Aggregator, clip_norm: float, num_sources: int) -> bool:
    """Whether several chunks without layers may be merged at once.

    Clipping and rules other than the mean hold all owners' values of a chunk in memory, and a
    user's rule need not be safe in threads.
    """
    return aggregator.combine is None and not clip_norm and num_sources <= MAX_THREADED_SOURCES


def staleness_factor(staleness: int) -> float:
    """Return the factor on the weight of an update that is ``staleness`` rounds late.

    (1 + s)^-0.5, the polynomial rule of FedAsync (Xie et al. 2019).
    """
    # sqrt, not a power: libraries round powers differently, and peers must get the same bits.
    return 1.0 / math.sqrt(1.0 + staleness)


@dataclass(frozen=True, slots=True)
class AggregationPlan:
    """What is merged in a round, and by which rule.

    Attributes:
        sources: chunk index -> the updates to merge, in canonical order (by owner, then by round).
        aggregator: the rule. If it is unweighted, only the latest update of each owner counts.
        own: this peer's update, if peers need not end the round with the same model. A chunk that
            is not merged takes its values. If None, it takes those from the start of the round,
            which all peers have.
        clip_norm: how many times the median change an owner may change a chunk;
            0 for no limit.
        has_averages: whether the sources are files of averages, not updates.
        round: the round that is merged. It selects the thresholds, if the layout has any.
        presence: with the correction for Adam, for each chunk that lacks a site of the round
            before, the share of the sites that are present. See ``adam_correction``.
        changes: the updates whose headers have ``is_change``.
        chunks: the indices of the chunks to merge; None for all.
    """

    layout: Layout
    sources: Mapping[int, Sequence[ChunkSource]]
    aggregator: Aggregator = FEDAVG
    _: KW_ONLY
    own: ChunkSource | None = None
    clip_norm: float = 0.0
    has_averages: bool = False
    round: int = 0
    presence: Mapping[int, float] = field(default_factory=dict)
    changes: Collection[UpdateId] = ()
    chunks: Sequence[int] | None = None

    def merge(
        self,
        read: ChunkReader,
        start: Arrays,
        write_slice: SliceWriter,
        bases: BaseLookup = lambda _: None,
        map_chunks: MapChunks | None = None,
    ) -> AggregateResult:
        """Merge the chunks, and pass the merged model to ``write_slice``.

        Memory holds the merged values of one chunk and a few tiles. Compressed updates also need
        one owner's decoded values and float64 sums of the chunk. With ``clip_norm``, or a rule
        other than the mean, all owners' values of a chunk are held at once.

        Args:
            read: returns a chunk's file.
            start: the weights at the start of the round.
            write_slice: called once for each of their slices, in exchange order. It also gets
                the slices of moments and rounding errors (``server_optimizers.state_spec``), which
                ``start`` must hold too; chunks that are not merged keep theirs.
            bases: returns the model that an update was trained from. That of a compressed update
                must be known.
            map_chunks: merges some chunks at once, each of which takes that memory.

        Raises:
            LocalProtocolError: sources are out of order, a weight is out of range, or a registered
                aggregator returned values that are not finite.
        """
        combiner = Combiner(self, read, start, bases)
        step = Step(
            self.layout, self.aggregator.optimizer, start, combiner.is_unchanged, self.round
        )
        missing = None
        if self.presence:
            missing = MissingShare(self.layout, self.presence, start, combiner.merge_apart)
        unmerged = 0
        indices = range(len(self.layout.chunks)) if self.chunks is None else self.chunks
        results = (
            map_chunks(combiner.merge_apart, indices)
            if map_chunks
            else map(combiner.merge, indices)
        )
        for index, merged in zip(indices, results, strict=True):
            chunk = self.layout.chunks[index]
            if merged is None:
                unmerged += 1
                step.keep(chunk, combiner.own_values(chunk), write_slice)
            else:
                step.take(chunk, missing.shrink(chunk, merged) if missing else merged, write_slice)
        return AggregateResult(tuple(combiner.refused()), unmerged, combiner.below_guarantee)


class Combiner:
    """Combines the sources of a plan, one chunk at a time, without a server optimizer's step.

    Args and raises: as ``AggregationPlan.merge``. ``round`` selects the thresholds of integers, if
    the plan has none.

    Attributes:
        below_guarantee: as in ``AggregateResult``.
    """

    def __init__(
        self,
        plan: AggregationPlan,
        read: ChunkReader,
        start: Arrays,
        bases: BaseLookup,
        round: int = 0,
    ) -> None:
        for chunk_sources in plan.sources.values():
            _check_sources(chunk_sources)
        layout = plan.layout
        if needs_wide_means(layout, plan.aggregator.optimizer):
            layout = layout.with_wide_means
        self._plan = plan
        self._layout = layout.averages if plan.has_averages else layout
        self._aggregator = plan.aggregator
        self._new_averager = partial(
            Averager, self._layout, plan.round or round, is_total=plan.has_averages
        )
        round_of_files = plan.round if plan.has_averages else None
        self._reader = SourceReader(self._layout, read, start, bases, round_of_files, plan.changes)
        self._is_mean = plan.aggregator.combine is None and not plan.clip_norm
        self._averager = self._new_averager()
        self._selected, self.below_guarantee = self._select_sources()

    def refused(self) -> list[RefusedChunk]:
        """Return the chunks so far whose values were invalid."""
        return list(self._reader.refused.values())

    def _select_sources(self) -> tuple[Mapping[int, Sequence[ChunkSource]], bool]:
        """Return the sources to merge per chunk, and ``AggregateResult.below_guarantee``."""
        aggregator = self._aggregator
        if aggregator.is_weighted:
            return self._plan.sources, False
        latest = {
            chunk: _latest_of_each_owner(sources) for chunk, sources in self._plan.sources.items()
        }
        if aggregator.choose is None:
            return latest, False
        comparable, distances, buffer_distances = self._compare_updates(latest)
        ranking = buffer_ranking = aggregator.choose(distances)
        if buffer_distances.any_differ:
            buffer_ranking = aggregator.choose(buffer_distances)
        trusted = [owner for owner in ranking if owner in buffer_ranking]
        selected = {}
        for chunk in self._layout.chunks:
            # If no owner is in both rankings, only chunks without buffers can be merged.
            owners = trusted if trusted or self._has_buffers(chunk) else ranking
            selected[chunk.index] = aggregator.of_the_best(owners, comparable[chunk.index])
        return selected, min(len(ranking), len(buffer_ranking)) < aggregator.sure

    def _compare_updates(
        self, sources: Mapping[int, Sequence[ChunkSource]]
    ) -> tuple[Mapping[int, Sequence[ChunkSource]], UpdateDistances, UpdateDistances]:
        """Measure the distances between all updates.

        Returns the sources that were delivered with finite values, the distances between their
        parameters, and those between their buffers.
        """
        comparable: dict[int, Sequence[ChunkSource]] = {}
        distances, buffer_distances = UpdateDistances(), UpdateDistances(of_buffers=True)
        for chunk in self._layout.chunks:
            delivered = [source for source in sources.get(chunk.index, ()) if source[1] is not None]
            versions = self._reader.finite_values(chunk, delivered)
            arrays = {version.owner: version.arrays for version in versions}
            distances.add(chunk, self._layout, arrays)
            buffer_distances.add(chunk, self._layout, arrays)
            comparable[chunk.index] = [source for source in delivered if source[0] in arrays]
        return comparable, distances, buffer_distances

    def merge(self, index: int) -> list[Array] | None:
        """Return a chunk's values, until the next call; None if too few owners delivered it."""
        chunk = self._layout.chunks[index]
        return self._only_average(chunk) or self._merge_into(chunk, self._averager.slices(chunk))

    def _only_average(self, chunk: ChunkLayout) -> list[Array] | None:
        """Return the values in a chunk's file of averages, uncopied, if they need no change."""
        sources, layout = self._selected.get(chunk.index, ()), self._layout
        is_only = self._plan.has_averages and self._is_mean and len(sources) == 1
        if not is_only or layout.compression.rounds_unchanged:
            return None
        for version in self._reader.values(chunk, sources):
            tensors = (layout.spec.tensors[part.tensor] for part in chunk.slices)
            pairs = zip(tensors, version.arrays, strict=True)
            if all(all_finite(each.dtype, values) for each, values in pairs if each.is_float):
                return version.arrays
        return None

    def merge_apart(self, index: int) -> list[Array] | None:
        """As ``merge``, but in new buffers, so that other threads can merge other chunks."""
        apart = copy.copy(self)
        apart._averager = self._new_averager()
        apart._reader = self._reader.for_thread()
        return apart.merge(index)

    def _merge_into(self, chunk: ChunkLayout, merged: list[Array]) -> list[Array] | None:
        sources = self._selected.get(chunk.index, ())
        delivered = None
        if len(sources) > 1 and self._reader.has_prefixes(chunk, sources):
            delivered = self._merge_layers(chunk, sources, merged)
        elif self._is_mean:
            # A sum shows whether all its values are finite, so these are not checked one by one.
            values, fits = self._reader.values(chunk, sources), len(sources) == 1
            delivered = self._averager.average(
                chunk, values, merged, is_mapped=fits or self._reader.is_mapped(chunk, sources)
            )
        if delivered is None:
            delivered = self._merge_finite(chunk, sources, merged)
        if not delivered:
            return None
        restore_frozen(self._layout, chunk.index, merged, self._reader.start)
        return merged

    def is_unchanged(self, tensor: int) -> bool:
        """Whether a tensor's merged values are those of the round's start, in all its chunks."""
        for chunk in self._layout.chunks:
            if any(part.tensor == tensor for part in chunk.slices):
                merged = self._merge_into(
                    chunk, list(map(np.empty_like, self._averager.slices(chunk)))
                )
                for part, values in zip(chunk.slices, merged or (), strict=False):
                    start = self._layout.rows(self._reader.start, part)
                    if part.tensor == tensor and not is_mean_of(start, values):
                        return False
        return True

    def _has_buffers(self, chunk: ChunkLayout) -> bool:
        spec = self._layout.spec
        return any(spec.tensors[part.tensor].name in spec.buffers for part in chunk.slices)

    def _merge_layers(
        self, chunk: ChunkLayout, sources: Sequence[ChunkSource], merged: Sequence[Array]
    ) -> bool:
        """Merge updates of which some have layers. Returns whether any were delivered."""
        reader, start = self._reader, self._reader.start_values(chunk)
        versions = reader.drop_non_finite(chunk, reader.values(chunk, sources, keeps_prefixes=True))
        delivered = average_layers(
            self._layout, self._averager, chunk, versions, len(sources), start, merged
        )
        reader.restore_non_finite(chunk, merged)
        return delivered

    def _merge_finite(
        self, chunk: ChunkLayout, sources: Sequence[ChunkSource], merged: Sequence[Array]
    ) -> bool:
        """Merge only updates whose values are finite. Returns whether any were delivered."""
        delivered = None
        if self._is_mean and not self._reader.is_mapped(chunk, sources):
            values = self._reader.finite_values(chunk, sources)
            delivered = self._averager.average(chunk, values, merged, is_mapped=False)
        if delivered is None:  # also if streamed sums overflow float64
            versions = list(self._reader.finite_values(chunk, sources))
            if self._plan.clip_norm:
                start = self._reader.start_values(chunk)
                versions = clip_changes(self._layout, chunk, versions, start, self._plan.clip_norm)
            if self._aggregator.combine is None:
                delivered = self._averager.average(chunk, versions, merged, is_mapped=True)
            elif len(versions) >= self._aggregator.least:
                self._combine(chunk, versions, merged)
                delivered = any(version.delivered for version in versions)
        self._reader.restore_non_finite(chunk, merged)
        return bool(delivered)

    def _combine(
        self, chunk: ChunkLayout, versions: Sequence[ChunkValues], merged: Sequence[Array]
    ) -> None:
        """Merge by ``Aggregator.combine``; integers and booleans take the lower median."""
        if not versions or self._aggregator.combine is None:
            return
        weights = tuple(version.weight for version in versions)
        for position, (part, array) in enumerate(zip(chunk.slices, merged, strict=True)):
            dtype = self._layout.spec.tensors[part.tensor].dtype
            out = array.reshape(-1)
            columns = [version.arrays[position].reshape(-1) for version in versions]
            if dtype not in FLOAT_DTYPES:
                out[...] = np.sort(np.stack(columns), axis=0)[(len(columns) - 1) // 2]
                continue
            tile = max(1024, MATRIX // len(columns))
            for begin in range(0, out.size, tile):
                end = min(begin + tile, out.size)
                values = np.empty((len(columns), end - begin), np.float64)
                for row, column in zip(values, columns, strict=True):
                    row[...] = as_floats(dtype, column[begin:end])
                values += 0.0  # turns -0.0 into 0.0: a sort may put either of them first
                result = np.asarray(self._aggregator.combine(values, weights))
                _check_combined(self._aggregator.name, result, end - begin)
                write_rounded(out[begin:end], result)

    def own_values(self, chunk: ChunkLayout) -> list[Array] | None:
        """Return a chunk of ``AggregationPlan.own``, if there is one and it is valid."""
        if self._plan.own is not None:
            for version in self._reader.values(chunk, [self._plan.own]):
                if any(self._reader.drop_non_finite(chunk, [version])):
                    restore_frozen(self._layout, chunk.index, version.arrays, self._reader.start)
                    return version.arrays
        return None


def _check_combined(name: str, result: Array, columns: int) -> None:
    """Raise LocalProtocolError unless an aggregator has returned a finite value for each column."""
    if result.shape != (columns,):
        problem = f"shape {result.shape} instead of {(columns,)}"
    elif not np.isfinite(result).all():
        problem = "NaN or infinity"
    else:
        return
    raise LocalProtocolError(
        f"aggregator {name!r} returned {problem}: make it return one finite value per column"
    )


def _latest_of_each_owner(sources: Sequence[ChunkSource]) -> list[ChunkSource]:
    """Return one source for each owner, all with the weight 1."""
    # The sources are ordered by owner, then by round, so the last one of an owner is its latest.
    latest = {owner: update for owner, update, _ in sources}
    return [(owner, update, 1.0) for owner, update in latest.items()]


def _check_sources(chunk_sources: Sequence[ChunkSource]) -> None:
    owners = [owner for owner, _, _ in chunk_sources]
    if owners != sorted(owners):
        raise LocalProtocolError("the sources of a chunk must be ordered by owner")
    if not all(0 < weight <= MAX_WEIGHT for _, _, weight in chunk_sources):
        raise LocalProtocolError(f"weights must be above 0 and at most {MAX_WEIGHT}")
