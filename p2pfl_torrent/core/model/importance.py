"""Scores how much each chunk of an update matters.

Chunks are ranked by their score within the update, so an owner gains nothing by large values. The
manifest contains the ranks. Tensors that are not trained count only in registered methods.

- ``l2_norm``: norm(w) / sqrt(size) x (1 + depth_boost x relative depth in the model).
- ``change``: norm(value now - value last delivered) / sqrt(size).
- ``delta``: norm(value now - value at round start) / norm(value at round start).
- ``magnitude``: mean abs gradient over the last rounds x (1 + variance), from `GradientMoments`.
- ``random``: a baseline for comparisons.
- other names: a function registered by ``register_importance``.
"""

import math
import random
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Literal

import numpy as np
import numpy.typing as npt

from p2pfl_torrent.core.errors import ConfigError
from p2pfl_torrent.core.model.chunking import ChunkLayout, Layout, MapChunks, TensorSlice, slice_of
from p2pfl_torrent.core.model.codecs.codec import Wide, widen
from p2pfl_torrent.core.model.compression import PLAIN, slice_format
from p2pfl_torrent.core.model.kernels import kernel
from p2pfl_torrent.core.model.layered_files import find_change
from p2pfl_torrent.core.model.tensors import Array, Arrays, is_changed
from p2pfl_torrent.core.model.tiles import TILE, as_floats, float64_change, widened
from p2pfl_torrent.wording import suggest

METHODS = (
    "auto", "change", "delta", "l2_norm", "magnitude", "snip", "fisher", "random", "adaptive",
)  # fmt: skip
"""Built-in values of ``chunk.importance_method``."""

MIN_FLOAT32_SQUARE = 1e-25  # a smaller sum may have lost terms to underflow
COLUMNS = 1024  # sums of squares that are kept apart, so that vector instructions can add them
MAX_METHOD_NAME = 64  # characters of a method's name, which appears in reports and logs

Values = Mapping[str, npt.NDArray[np.float64]]
"""Slice name -> values of a chunk: ``fc.weight``, or ``fc.weight[0:64]`` for some of the rows."""

Score = Callable[[Values, Values], float]
"""(values now, values at round start) -> a chunk's score; only the order of scores counts."""

_own: dict[str, Score] = {}  # the methods of register_importance, by name

Phase = Literal["early", "late"]


def register_importance(name: str, score: Score) -> None:
    """Add a function to the values that ``chunk.importance_method`` can have in this process.

    Other peers do not need it, because they only get the ranks of this peer's chunks.

    Args:
        score: gets a chunk's values now and at the start of the round, as two dictionaries of
            float64 arrays by tensor name. Chunks with a higher result are fetched first.

    Raises:
        ConfigError: the name is taken, empty or too long.
    """
    if not 1 <= len(name) <= MAX_METHOD_NAME:
        raise ConfigError(
            f"An importance method's name has 1 to {MAX_METHOD_NAME} characters, not {len(name)}."
        )
    if name in METHODS or name in _own:
        raise ConfigError(f"Importance method {name!r} exists already: choose another name.")
    _own[name] = score


def importance_methods() -> tuple[str, ...]:
    """Return the values that ``chunk.importance_method`` can have."""
    return *METHODS, *_own


def check_importance_method(name: str) -> None:
    """Check that a method exists.

    Raises:
        ConfigError: it does not. The message lists the existing ones.
    """
    known = importance_methods()
    if name not in known:
        raise ConfigError(
            f"chunk.importance_method may not be {name!r}: {suggest(name, known)} If it is "
            "your own, register it first (register_importance)."
        )


def is_registered(name: str) -> bool:
    """Whether the method was registered by the user."""
    return name in _own


def registered_scores(name: str, layout: Layout, arrays: Arrays, start: Arrays) -> list[float]:
    """Return one score per chunk by a registered method.

    Args:
        start: the weights at the start of the round, with the same names as ``arrays``.

    Raises:
        ConfigError: the method returned NaN, which cannot be ranked.
    """
    scores = []
    for chunk in layout.chunks:
        now, start_values = (
            {
                layout.slice_name(part): as_floats(
                    layout.spec.tensors[part.tensor].dtype, _rows(layout, values, part)
                ).astype(np.float64)
                for part in chunk.slices
            }
            for values in (arrays, start)
        )
        score = float(_own[name](now, start_values))
        if math.isnan(score):
            raise ConfigError(
                f"Importance method {name!r} returned NaN for the chunk of {', '.join(now)}: it "
                "must return a number for every chunk."
            )
        scores.append(score)
    return scores


def rank_scores(scores: list[float]) -> list[int]:
    """Return the rank of each score, from 0 for the lowest. Equal scores are ranked by index."""
    order = sorted(range(len(scores)), key=lambda index: (scores[index], index))
    ranks = [0] * len(scores)
    for rank, index in enumerate(order):
        ranks[index] = rank
    return ranks


def l2_norm_scores(
    layout: Layout, arrays: Arrays, *, depth_boost: float, normalize_by_size: bool
) -> list[float]:
    """Return one score per chunk. Its depth is the mean position of its tensors in the model."""
    last_position = max(1, len(layout.spec.tensors) - 1)
    scores = []
    for chunk in layout.chunks:
        square, size, depth = 0.0, 0, 0.0
        for part in _trained_slices(layout, chunk):
            values = _rows(layout, arrays, part)
            square += squared_sum(layout.spec.tensors[part.tensor].dtype, values)
            size += values.size
            depth += part.tensor / len(chunk.slices)
        norm = np.sqrt(square / size) if normalize_by_size and size else np.sqrt(square)
        scores.append(float(norm) * (1 + depth_boost * depth / last_position))
    return scores


def squared_changes(
    layout: Layout, arrays: Arrays, before: Callable[[int], Sequence[Array]], map_chunks: MapChunks
) -> dict[TensorSlice, float]:
    """Return the ``squared_sum`` of each trained slice's change.

    Args:
        before: chunk index -> the earlier values of its slices.
    """

    def measure(chunk: ChunkLayout) -> dict[TensorSlice, float]:
        earlier = dict(zip(chunk.slices, before(chunk.index), strict=True))
        return {
            part: squared_sum(
                layout.spec.tensors[part.tensor].dtype, _rows(layout, arrays, part), earlier[part]
            )
            for part in _trained_slices(layout, chunk)
        }

    squares: dict[TensorSlice, float] = {}
    for of_chunk in map_chunks(measure, layout.chunks):
        squares |= of_chunk
    return squares


def change_scores(layout: Layout, squares: Mapping[TensorSlice, float]) -> list[float]:
    """Return the root mean square of each chunk's change, given the ``squared_changes``."""
    scores = []
    for chunk in layout.chunks:
        parts = _trained_slices(layout, chunk)
        square = sum(squares[part] for part in parts)
        size = sum(math.prod(layout.slice_shape(part)) for part in parts)
        scores.append(float(np.sqrt(square / size)) if size else 0.0)
    return scores


def delta_scores(layout: Layout, arrays: Arrays, start: Arrays) -> list[float]:
    """Return how much training changed each chunk, relative to its norm before.

    A chunk that did not change scores 0. One that changed from all zeros scores infinity.

    Args:
        start: the weights at the start of the round, with the same names as ``arrays``.
    """
    scores = []
    for chunk in layout.chunks:
        squared_change, start_square = 0.0, 0.0
        for part in _trained_slices(layout, chunk):
            dtype = layout.spec.tensors[part.tensor].dtype
            old = _rows(layout, start, part)
            squared_change += squared_sum(dtype, _rows(layout, arrays, part), old)
            start_square += squared_sum(dtype, old)
        if start_square:
            scores.append(float(np.sqrt(squared_change) / np.sqrt(start_square)))
        else:
            scores.append(float("inf") if squared_change else 0.0)
    return scores


@dataclass(frozen=True, slots=True)
class GradientMoments:
    """Sums over the gradients of one chunk.

    Attributes:
        count: number of gradient elements in the sums; 0 for a chunk without gradients.
        absolute, total, square: sums of abs(g), g and g * g.
    """

    count: float
    absolute: float
    total: float
    square: float


def magnitude_scores(
    rounds: Collection[Sequence[GradientMoments]], *, chunks: int, use_variance: bool
) -> list[float]:
    """Return mean abs gradient x (1 + variance of the gradient) per chunk, over several rounds.

    Args:
        rounds: for each round, one entry per chunk.
        chunks: number of chunks. One without gradients scores 0.
    """
    scores = []
    for chunk in range(chunks):
        seen = [moments[chunk] for moments in rounds]
        count = sum(moments.count for moments in seen)
        if not count:
            scores.append(0.0)
            continue
        mean = sum(moments.total for moments in seen) / count
        variance = max(0.0, sum(moments.square for moments in seen) / count - mean * mean)
        absolute = sum(moments.absolute for moments in seen) / count
        scores.append(absolute * (1 + variance) if use_variance else absolute)
    return scores


def random_scores(layout: Layout, rng: random.Random) -> list[float]:
    """Return one random score per chunk."""
    return [rng.random() for _ in layout.chunks]


def _trained_slices(layout: Layout, chunk: ChunkLayout) -> list[TensorSlice]:
    """Return the slices of a chunk that are trained."""
    spec = layout.spec
    return [part for part in chunk.slices if spec.is_trained(spec.tensors[part.tensor])]


def _rows(layout: Layout, arrays: Arrays, part: TensorSlice) -> Array:
    return slice_of(np.asarray(arrays[layout.spec.tensors[part.tensor].name]), part)


def squared_sum(dtype: str, now: Array, before: Array | None = None) -> float:
    """Return the sum of the squares of values, or of their changes. Masks count as unchanged."""
    now = now.reshape(-1)
    square = 0.0
    for begin in range(0, now.size, TILE):
        values = now[begin : begin + TILE]
        old = None if before is None else before.reshape(-1)[begin : begin + TILE]
        if old is None:
            total = _sum_of_squares(widen(dtype, values))
        else:
            with np.errstate(over="ignore"):
                total = float(sum_squared_changes(dtype, values, old).sum())
        if dtype != "F64" and not MIN_FLOAT32_SQUARE <= total < math.inf:
            total = _sum_in_float64(values, old)
        square += total
    return square


@kernel
def sum_squared_changes(dtype: str, values: Array, before: Array) -> Wide:
    """Read the squared changes of a vector as rows of ``COLUMNS``, and add these rows in order."""
    squares = find_change(slice_format(PLAIN, dtype, values.shape), values, before)
    squares *= squares
    rest = squares.size % COLUMNS
    sums: Wide = np.add.reduce(squares[: squares.size - rest].reshape(-1, COLUMNS))
    sums[:rest] += squares[squares.size - rest :]
    return sums


def _sum_in_float64(values: Array, old: Array | None) -> float:
    if old is None:
        return _sum_of_squares(widened(values))
    return _sum_of_squares(float64_change(values, old)) if is_changed(values, old) else 0.0


def _sum_of_squares(values: Wide) -> float:
    with np.errstate(over="ignore", invalid="ignore"):
        return float(np.einsum("i,i", values, values))


class TrainingPhaseDetector:
    """Detects when the loss stops falling, and when it falls again.

    The phase is early at first. It becomes late after ``patience`` rounds in a row in which the
    loss improved by less than ``slow``, and early again after as many that each improved it by more
    than twice that. The gap between the two thresholds keeps noise from switching the phase.

    Args:
        slow: improvement per round, relative to the loss before; above 0.
        patience: number of rounds, at least 1.
    """

    def __init__(self, *, slow: float, patience: int) -> None:
        self.phase: Phase = "early"
        self._slow = slow
        self._patience = patience
        self._last_loss: float | None = None
        self._streak = 0

    def observe(self, loss: float) -> str | None:
        """Add a round's loss. Returns why the phase changed, or None if it did not.

        Losses that are NaN or infinite are ignored.
        """
        if not math.isfinite(loss):
            return None
        last_loss, self._last_loss = self._last_loss, loss
        if last_loss is None:
            return None
        improvement = (last_loss - loss) / max(abs(last_loss), 1e-12)
        if self.phase == "early":
            counts_towards_switch = improvement < self._slow
        else:
            counts_towards_switch = improvement > 2 * self._slow
        self._streak = self._streak + 1 if counts_towards_switch else 0
        if self._streak < self._patience:
            return None
        self._streak = 0
        self.phase = "late" if self.phase == "early" else "early"
        is_late = self.phase == "late"
        change = f"less than {self._slow:.1%}" if is_late else f"more than {2 * self._slow:.1%}"
        return f"the loss fell by {change} a round, {self._patience} times in a row"


def importance_factor(rank: int, total: int) -> float:
    """The factor on a chunk's weight: 2 (rank + 1) / (total + 1).

    Rank 0 is the least important of ``total`` chunks. The factors of an update are 1 on average, so
    no owner gains weight over the whole model.
    """
    return 2.0 * (rank + 1) / (total + 1)
