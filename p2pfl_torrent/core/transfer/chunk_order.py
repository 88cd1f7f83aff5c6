"""Decides in which order to begin the missing chunks.

Each chunk has a score: its rarity, its priority, and a random tie-break. Priority ranks importance
x age within the update, where age is the rounds since the owner's chunk was last merged. By
importance alone, the same chunks would be first in every round, and the others would drift apart.
The tie-break makes peers with equal information choose different chunks, and one peer choose from
all owners. For an update that is at risk of missing the deadline, it mostly follows the priority.
The neighbours of its owner then prefer different chunks: see ``Stripes``.

For each holder, a heap contains the missing chunks that it has, the best score first. Most events
only lower scores, for instance when another holder announces a chunk. Such an entry is corrected
when it reaches the top. Events that raise scores start a new epoch, and each heap is rebuilt before
its next use. So the choice is exact, and no event scans all chunks.
"""

import random
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Set
from dataclasses import dataclass, field
from enum import Enum, auto
from heapq import heapify, heappop, heappush, heapreplace

from p2pfl_torrent.core.model.update_id import UpdateId
from p2pfl_torrent.core.transfer.bitfield import Bitfield
from p2pfl_torrent.core.transfer.manifest import Manifest
from p2pfl_torrent.core.transfer.missing_chunks import MissingChunks
from p2pfl_torrent.core.transfer.request_pipeline import ChunkKey, PickerPolicy
from p2pfl_torrent.core.transfer.stripes import Stripes

PRESSURE_STEP = 0.125  # a smaller change does not justify rebuilding all heaps
AT_RISK_PRIORITY = 0.8  # share of the priority in the tie-break of an update that is at risk

CanBegin = Callable[[ChunkKey], bool]
"""Whether a chunk may be begun with the holder whose heap it is in."""

_Heap = list[tuple[float, UpdateId, int]]
"""Chunks by score, the highest first: (-score, update, chunk)."""


class Risk(Enum):
    """Whether an update may miss the deadline.

    Attributes:
        NONE: it will arrive, or the owner is no neighbour.
        SLOW_LINK: the link to its owner may be too slow, and other links are no better.
        SLOW_OWNER: that link may be too slow, but other holders deliver much faster.
    """

    NONE = auto()
    SLOW_LINK = auto()
    SLOW_OWNER = auto()


@dataclass(slots=True)
class ChunkHeaps:
    """The missing chunks that one holder has.

    Attributes:
        current, postponed: by ``UpdateDownload.is_postponed``.
        epoch: the epoch in which the heaps were built.
    """

    epoch: int
    current: _Heap = field(default_factory=list)
    postponed: _Heap = field(default_factory=list)


@dataclass(slots=True)
class _Scores:
    """What the scores of an update's chunks depend on, besides rarity and pressure.

    Attributes:
        priority, tie_break: for each chunk, from 0 to 1.
        left_to_others: the chunks in the stripes of the owner's other neighbours.
    """

    priority: Sequence[float] | Mapping[int, float]
    tie_break: Sequence[float] | Mapping[int, float]
    risk: Risk = Risk.NONE
    stripes: Stripes | None = None
    left_to_others: Set[int] = frozenset()


class ChunkOrder:
    """Scores the missing chunks, and finds the best of each holder."""

    def __init__(self, missing: MissingChunks, policy: PickerPolicy, rng: random.Random) -> None:
        self._missing = missing
        self._policy = policy
        self._rng = rng
        self._scores: dict[UpdateId, _Scores] = {}
        self._pressure = 0.0
        self._epoch = 0

    def add_update(self, manifest: Manifest, ages: Sequence[int] | None) -> None:
        """Add an update; ``ages`` are the rounds since each of the owner's chunks was merged."""
        if manifest.priorities:
            is_random = self._policy.selection == "random"
            in_layers = self._draw_layer_order(manifest) if is_random else manifest.priorities
            self._scores[manifest.update] = _Scores(in_layers, in_layers)
            return
        entries = manifest.entries
        if manifest.has_averages:  # few of its entries have a file, and none has a rank
            drawn = {chunk: self._rng.random() for chunk in manifest.sources}
            self._scores[manifest.update] = _Scores(drawn, drawn)
            return
        if ages is None or not self._policy.weight_by_age:
            ages = [1] * len(entries)
        order = sorted(
            range(len(entries)),
            key=lambda k: ((entries[k].rank + 1) * max(1, ages[k]), entries[k].rank),
        )
        priority = [0.0] * len(entries)
        for place, chunk in enumerate(order):
            priority[chunk] = place / max(1, len(entries) - 1)
        tie_breaks = self._draw_tie_breaks(len(entries))
        if self._policy.in_order:
            tie_breaks.sort(reverse=True)
        self._scores[manifest.update] = _Scores(priority, tie_breaks)

    def _draw_layer_order(self, manifest: Manifest) -> list[float]:
        """Priorities that keep the order of the layers, but draw that of the chunks in each.

        A layer is useless without those before it.
        """
        layers = manifest.num_layers + 1  # the exact files come last
        return [
            (later_layers + drawn) / layers
            for later_layers in reversed(range(layers))
            for drawn in self._draw_tie_breaks(len(manifest.ranks))
        ]

    def _draw_tie_breaks(self, chunks: int) -> list[float]:
        """Numbers between 0 and 1 in random order, one in each of as many equal intervals."""
        order = list(range(chunks))
        self._rng.shuffle(order)
        return [(place + self._rng.random()) / chunks for place in order]

    def remove_update(self, update: UpdateId) -> None:
        """Remove an update."""
        del self._scores[update]
        self.rebuild_all()  # its chunks would otherwise stay in the heaps

    def set_pressure(self, share: float) -> None:
        """See ``Picker.set_deadline_pressure``."""
        share = min(1.0, max(0.0, share))
        extreme = share in (0.0, 1.0) and share != self._pressure
        if extreme or abs(share - self._pressure) >= PRESSURE_STEP:
            self._pressure = share
            self.rebuild_all()

    def set_risk(self, update: UpdateId, risk: Risk, stripes: Stripes | None) -> None:
        """Choose what decides among the equally rare chunks of an update."""
        scores = self._scores[update]
        if (risk, stripes) == (scores.risk, scores.stripes):
            return
        ranks = self._missing.updates[update].manifest.ranks if stripes else ()
        scores.risk = risk
        scores.stripes = stripes
        scores.left_to_others = {
            chunk for chunk, rank in enumerate(ranks) if stripes and not stripes.is_own(rank)
        }
        self.rebuild_all()

    def has_slow_owner(self, chunks: Iterable[ChunkKey]) -> bool:
        """Whether the risk of any of these chunks' updates is ``SLOW_OWNER``."""
        return any(self._scores[update].risk is Risk.SLOW_OWNER for update, _ in chunks)

    def rebuild_all(self) -> None:
        """Rebuild every heap before its next use, because scores may have risen."""
        self._epoch += 1

    def new_heaps(self) -> ChunkHeaps:
        """The heaps of a holder that has announced nothing yet."""
        return ChunkHeaps(self._epoch)

    def add(self, heaps: ChunkHeaps, key: ChunkKey) -> None:
        """Add a chunk to a holder's heaps. Outdated heaps will include it when rebuilt."""
        if heaps.epoch == self._epoch:
            heappush(self._heap_of(heaps, key[0]), (-self._score(key), *key))

    def _heap_of(self, heaps: ChunkHeaps, update: UpdateId) -> _Heap:
        return heaps.postponed if self._missing.updates[update].is_postponed else heaps.current

    def best(
        self,
        heaps: ChunkHeaps,
        announced: Mapping[UpdateId, Bitfield],
        can_begin: CanBegin,
        *,
        postponed: bool,
    ) -> Iterator[ChunkKey]:
        """Yield the chunks to begin next with a holder, the best first.

        Ends after a few, if the caller declines them all.

        Args:
            announced: all chunks that the holder has.
        """
        if heaps.epoch != self._epoch:
            self._rebuild(heaps, announced, can_begin)
        heap = heaps.postponed if postponed else heaps.current
        if heap and self._missing.num_begun < self._policy.random_first:
            drawn = self._rng.choice(heap)[1:]
            if can_begin(drawn) and self._scores[drawn[0]].stripes is None:
                yield drawn
        declined: _Heap = []
        try:
            while heap and len(declined) < self._policy.max_candidates:
                negative, update, chunk = heap[0]
                key = update, chunk
                if not can_begin(key):
                    heappop(heap)
                elif self._score(key) < -negative:
                    heapreplace(heap, (-self._score(key), *key))
                else:
                    yield key
                    declined.append(heappop(heap))
        finally:
            for entry in declined:
                heappush(heap, entry)

    def _rebuild(
        self, heaps: ChunkHeaps, announced: Mapping[UpdateId, Bitfield], can_begin: CanBegin
    ) -> None:
        heaps.current, heaps.postponed = [], []
        for update, chunks in announced.items():
            self._heap_of(heaps, update).extend(
                (-self._score((update, chunk)), update, chunk)
                for chunk in chunks
                if can_begin((update, chunk))
            )
        heapify(heaps.current)
        heapify(heaps.postponed)
        heaps.epoch = self._epoch

    def _score(self, key: ChunkKey) -> float:
        """The score of a chunk; the highest is requested first. This is the selection policy."""
        update, chunk = key
        scores = self._scores[update]
        tie_break = scores.tie_break[chunk]
        if self._policy.selection == "random":
            return tie_break
        priority = scores.priority[chunk]
        if scores.risk is Risk.SLOW_OWNER:
            if scores.stripes and chunk in scores.left_to_others:
                priority -= scores.stripes.lead / len(scores.priority)
            tie_break = priority
        elif scores.risk is Risk.SLOW_LINK:
            if scores.left_to_others:
                tie_break = float(chunk not in scores.left_to_others)
            tie_break += AT_RISK_PRIORITY * (priority - tie_break)
        p = 1.0 if self._policy.selection == "importance" else self._pressure
        rarity = 1.0 / max(1, self._missing.updates[update].holders[chunk])
        return p * priority + (1.0 - p) * rarity + self._policy.tie_break_weight * tie_break

    def validate(
        self, heaps: ChunkHeaps, announced: Mapping[UpdateId, Bitfield], can_begin: CanBegin
    ) -> None:
        """Check that each chunk that a holder could begin is in its heap. Used by tests."""
        if heaps.epoch != self._epoch:
            return
        stored: dict[ChunkKey, float] = {}
        for is_postponed, heap in enumerate((heaps.current, heaps.postponed)):
            for negative, update, chunk in heap:
                stored[update, chunk] = max(-negative, stored.get((update, chunk), -negative))
                known = self._missing.updates.get(update)
                assert known is None or known.is_postponed == is_postponed
        for update, chunks in announced.items():
            for chunk in chunks:
                if can_begin((update, chunk)):
                    assert stored[update, chunk] >= self._score((update, chunk))
