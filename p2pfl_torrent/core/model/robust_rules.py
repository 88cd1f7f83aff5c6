"""Robust aggregation rules: trimmed mean, median and Krum.

A minority of dishonest owners can hardly influence the result. ``num_samples`` is ignored, because
an owner could claim any number. Sums are in float64 in a fixed order, so that all peers get the
same bits.
"""

import math
from collections.abc import Mapping, Sequence

import numpy as np
import numpy.typing as npt

from p2pfl_torrent.core.model.chunking import ChunkLayout, Layout
from p2pfl_torrent.core.model.tensors import Array
from p2pfl_torrent.core.model.tiles import as_floats, sum_in_place, weighted_mean_float64
from p2pfl_torrent.core.peers import PeerId

Matrix = npt.NDArray[np.float64]
"""A row per update and a column per element; all values are finite."""

MIN_OWNERS = 3  # of two updates that differ, nobody can tell which one is wrong
PAIR_TILE = 1 << 16  # elements compared at a time; a power of two, as ``sum_in_place`` halves it


def weighted_row_mean(values: Matrix, weights: Sequence[float]) -> npt.NDArray[np.float64]:
    """Return the weighted mean of each column. Rows are added in order, so all peers agree."""
    mean = np.empty(values.shape[1], np.float64)
    weighted_mean_float64(list(zip(weights, values, strict=True)), mean, np.empty_like(mean))
    return mean


def trimmed_mean(values: Matrix, share: float) -> npt.NDArray[np.float64]:
    """Return the mean of each column without its largest and smallest ceil(share * n) values.

    Coordinate-wise and unweighted (Yin et al. 2018). share * n is rounded up, because with missing
    updates the same share could otherwise leave out no value. The middle one or two values always
    count: a share of 0.5 gives the median.
    """
    count = len(values)
    # Minus a little: in floating point, 0.1 * 30 is above 3.
    cut = min(math.ceil(share * count - 1e-9), (count - 1) // 2)
    ordered = np.sort(values, axis=0)[cut : count - cut]
    return weighted_row_mean(ordered, [1.0] * len(ordered))


class UpdateDistances:
    """Squared distances between pairs of updates, over the chunks that both owners delivered.

    If these are only a part of the model, the distance is scaled up to all elements that any owner
    delivered.

    Args:
        of_buffers: compare the model's buffers instead of its parameters. They are never mixed,
            because a running variance can be so large that it hides any change to the weights.
    """

    def __init__(self, *, of_buffers: bool = False) -> None:
        self.owners: set[PeerId] = set()
        self._of_buffers = of_buffers
        # For each pair of owners in order: their squared distance, over how many elements.
        self._sums: dict[tuple[PeerId, PeerId], float] = {}
        self._shared: dict[tuple[PeerId, PeerId], int] = {}
        self._elements = 0  # elements that any owner delivered

    def add(
        self, chunk: ChunkLayout, layout: Layout, versions: Mapping[PeerId, Sequence[Array]]
    ) -> None:
        """Add a chunk: its decoded, finite slices by the owner that delivered them."""
        spec = layout.spec
        tensors = [spec.tensors[part.tensor] for part in chunk.slices]
        dtypes = [tensor.dtype for tensor in tensors]
        are_counted = [
            tensor.is_float and spec.is_trained(tensor) != self._of_buffers for tensor in tensors
        ]
        owners = sorted(versions)
        self.owners.update(owners)
        for i, first in enumerate(owners):
            for second in owners[i + 1 :]:
                total, elements = 0.0, 0
                for dtype, is_counted, a, b in zip(
                    dtypes, are_counted, versions[first], versions[second], strict=True
                ):
                    if is_counted:
                        total += squared_distance(dtype, a, b)
                        elements += a.size
                pair = (first, second)
                self._sums[pair] = self._sums.get(pair, 0.0) + total
                self._shared[pair] = self._shared.get(pair, 0) + elements
        if owners:
            sizes = zip(are_counted, versions[owners[0]], strict=True)
            self._elements += sum(array.size for is_counted, array in sizes if is_counted)

    @property
    def any_differ(self) -> bool:
        """Whether any two updates differ."""
        return any(self._sums.values())

    def between(self, a: PeerId, b: PeerId) -> float:
        """Return the squared distance; infinity if the two owners have no chunk in common."""
        pair = (min(a, b), max(a, b))
        shared = self._shared.get(pair, 0)
        return self._sums[pair] * (self._elements / shared) if shared else math.inf


def squared_distance(dtype: str, a: Array, b: Array) -> float:
    """Return the sum of (a - b)^2, computed in float64.

    The squares are added in a fixed order, because that of numpy's own sum is not specified.
    """
    a, b = a.reshape(-1), b.reshape(-1)
    total = 0.0
    with np.errstate(over="ignore"):  # a distance that overflows is infinite
        for begin in range(0, a.size, PAIR_TILE):
            end = min(begin + PAIR_TILE, a.size)
            squares = as_floats(dtype, a[begin:end]).astype(np.float64)
            squares -= as_floats(dtype, b[begin:end])
            squares *= squares
            total += sum_in_place(squares)
    return total


def krum_ranking(distances: UpdateDistances, byzantine: int) -> list[PeerId]:
    """Return the r - f most trusted of the r owners that can be compared, the best first.

    An owner's score is the sum of its r - f - 2 smallest squared distances to others (at least
    one); the lowest is best, and equal scores are ordered by owner (Blanchard et al. 2017). The
    guarantee of the paper needs r >= 2f + 3. With fewer, the best ones are still returned.

    Of n owners, those can be compared that have chunks in common with n - f - 2 others. The result
    is empty if these are fewer than

    - n - f, since a dishonest owner could win just by delivering its whole update;
    - 2f + 1, since half of them could be dishonest;
    - ``MIN_OWNERS``.
    """
    owners = sorted(distances.owners)
    min_neighbours = max(1, len(owners) - byzantine - 2)
    comparable = [
        o for o in owners if len(_finite_distances(distances, o, owners)) >= min_neighbours
    ]
    count = len(comparable)
    if count < max(len(owners) - byzantine, 2 * byzantine + 1, MIN_OWNERS):
        return []
    nearest = max(1, count - byzantine - 2)
    scored = []
    for owner in comparable:
        score = 0.0
        for distance in _finite_distances(distances, owner, comparable)[:nearest]:
            score += distance
        scored.append((score, owner))
    return [owner for _, owner in sorted(scored)][: count - byzantine]


def _finite_distances(
    distances: UpdateDistances, owner: PeerId, others: Sequence[PeerId]
) -> list[float]:
    """Return an owner's finite distances to others, smallest first."""
    found = (distances.between(owner, other) for other in others if other != owner)
    return sorted(distance for distance in found if math.isfinite(distance))
