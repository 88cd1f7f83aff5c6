"""Server optimizers, which treat a round's average change of the model as a gradient.

Reddi et al. 2021 (Adaptive Federated Optimization, algorithm 2), with the weights x at the start of
the round and the weighted mean a of the updates:

    d = a - x;  m' = b1 m + (1 - b1) d;  x' = x + lr m' / (sqrt(v') + tau)
    Adagrad: v' = v + d^2      Adam: v' = b2 v + (1 - b2) d^2
    Yogi:    v' = v - (1 - b2) d^2 sign(v - d^2)

v is clipped to the largest value of its dtype, and d to the square root of that. So m and v stay in
proportion, and later steps keep the algorithm's bounds even after an extreme change.

Nesterov momentum, the outer step of DiLoCo (Douillard et al. 2023), has no v:

    m' = b1 m + d;  x' = x + lr (d + b1 m')

The moments m and v belong to the state that a round starts from: checkpoints contain them, the
state's hash covers them, and a peer that downloads the state gets them too.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Literal

import numpy as np
import numpy.typing as npt

from p2pfl_torrent.core.model.chunking import ChunkLayout, Layout, TensorSlice, slice_of
from p2pfl_torrent.core.model.tensors import (
    Array,
    Arrays,
    ModelSpec,
    TensorSpec,
)
from p2pfl_torrent.core.model.tiles import TILE, as_floats, is_mean_of, write_rounded

MOMENT_SUFFIXES = (":m", ":v")  # follow a tensor's name in the names of its moments
LARGEST = 2.0**128 - 2.0**120  # of bfloat16; also used for float32, which reaches slightly further
Vector = npt.NDArray[np.float64]
Kind = Literal["fedadam", "fedyogi", "fedadagrad", "nesterov"]

SliceWriter = Callable[[TensorSlice, Array], object]
"""Takes the new values of one slice. The array is reused after the call."""


@dataclass(frozen=True, slots=True)
class ServerOptimizer:
    """An optimizer with its settings, whose ranges the configuration checks."""

    kind: Kind
    learning_rate: float
    beta1: float
    beta2: float
    tau: float

    @property
    def is_adaptive(self) -> bool:
        """Whether it divides each step by the root of a second moment."""
        return self.kind != "nesterov"

    @property
    def suffixes(self) -> tuple[str, ...]:
        """Those of ``MOMENT_SUFFIXES`` whose moments it keeps."""
        return MOMENT_SUFFIXES if self.is_adaptive else MOMENT_SUFFIXES[:1]

    def step(
        self, start: Vector, mean: Vector, moments: Sequence[Vector], largest: float
    ) -> Vector:
        """Return the new weights, and update the moments in place.

        Args:
            largest: the largest value that a moment can have.
        """
        bound = math.sqrt(largest)
        change = np.clip(mean - start, -bound, bound)
        m = moments[0]
        m *= self.beta1
        if not self.is_adaptive:
            m += change
            return start + self.learning_rate * (change + self.beta1 * m)
        v, square = moments[1], np.minimum(change * change, largest)
        m += (1.0 - self.beta1) * change
        if self.kind == "fedadagrad":
            v += square
        elif self.kind == "fedadam":
            v *= self.beta2
            v += (1.0 - self.beta2) * square
        else:
            v -= (1.0 - self.beta2) * square * np.sign(v - square)
        np.minimum(v, largest, out=v)
        return start + self.learning_rate * m / (np.sqrt(v) + self.tau)


class Step:
    """Turns the combined chunks of a round into the state that the next one starts from.

    Args:
        optimizer: None if the combined values are the new weights.
        is_unchanged: whether no site has changed the tensor with this index. Its momentum then
            rests, so that a layer stands still from the round in which it is frozen.
    """

    def __init__(
        self,
        layout: Layout,
        optimizer: ServerOptimizer | None,
        start: Arrays,
        is_unchanged: Callable[[int], bool],
    ) -> None:
        self._layout = layout
        self._optimizer = optimizer
        self._start = start
        self._is_unchanged = functools.cache(is_unchanged)
        state = layout.spec if optimizer is None else with_moments(layout.spec, optimizer)
        self._indices = {tensor.name: index for index, tensor in enumerate(state.tensors)}

    def keep(self, chunk: ChunkLayout, own: Sequence[Array] | None, write: SliceWriter) -> None:
        """Write a chunk that has no average: these values, or else those of the start."""
        slices = own or self._layout.slices(self._start, chunk.index)
        for part, values in zip(chunk.slices, slices, strict=True):
            self._write(part, values, self._moments(part), write)

    def take(self, chunk: ChunkLayout, means: Sequence[Array], write: SliceWriter) -> None:
        """Write a chunk after a step towards its combined values."""
        for part, values in zip(chunk.slices, means, strict=True):
            moments = self._moments(part)
            if moments is not None and self._optimizer is not None:
                before, mean = self._layout.rows(self._start, part), values
                if is_mean_of(before, mean) and self._is_unchanged(part.tensor):
                    values = before
                else:
                    dtype, values = (
                        self._layout.spec.tensors[part.tensor].dtype,
                        np.empty_like(before),
                    )
                    moments = step_slice(self._optimizer, dtype, before, mean, moments, values)
            self._write(part, values, moments, write)

    def _moments(self, part: TensorSlice) -> Sequence[Array] | None:
        tensor = self._layout.spec.tensors[part.tensor]
        if self._optimizer is None or not self._layout.spec.is_trained(tensor):
            return None
        names = (tensor.name + suffix for suffix in self._optimizer.suffixes)
        return [slice_of(np.asarray(self._start[name]), part) for name in names]

    def _write(
        self, part: TensorSlice, values: Array, moments: Sequence[Array] | None, write: SliceWriter
    ) -> None:
        name = self._layout.spec.tensors[part.tensor].name
        for suffix, moment in zip(MOMENT_SUFFIXES, moments or (), strict=False):
            write(TensorSlice(self._indices[name + suffix], part.start, part.stop), moment)
        write(part, values)


def with_moments(spec: ModelSpec, optimizer: ServerOptimizer) -> ModelSpec:
    """Return the spec of a model and its moments, which follow all its tensors.

    Each trained tensor has ``name:m`` and, with an adaptive optimizer, ``name:v``, in float64 for
    an F64 tensor and float32 for others. Tensors that are not trained take the plain mean.
    """
    moments = tuple(
        TensorSpec(tensor.name + suffix, _moment_dtype(tensor.dtype), tensor.shape)
        for suffix in optimizer.suffixes
        for tensor in spec.tensors
        if spec.is_trained(tensor)
    )
    return ModelSpec((*spec.tensors, *moments), spec.aliases, spec.buffers)


def step_slice(
    optimizer: ServerOptimizer,
    dtype: str,
    start: Array,
    mean: Array,
    moments: Sequence[Array],
    out: Array,
) -> Sequence[Array]:
    """Write the new weights of a slice of floats to ``out``, and return its new moments.

    Weights that are too large for their dtype become its largest value.

    Args:
        start: the slice at the start of the round.
        mean: the mean of the updates, in ``dtype`` or as float32, which keeps small changes that a
            half-precision dtype would round away.
        moments: those at the start of the round; they are not changed.
        out: may be ``mean``.
    """
    new_moments = [np.array(moment, order="C") for moment in moments]
    start_values, mean_values, flat = start.reshape(-1), mean.reshape(-1), out.reshape(-1)
    mean_dtype = "F32" if mean.dtype == np.float32 else dtype
    flat_moments = [moment.reshape(-1) for moment in new_moments]
    largest = _largest(_moment_dtype(dtype))
    for begin in range(0, flat.size, TILE):
        tile = slice(begin, begin + TILE)
        x = as_floats(dtype, start_values[tile]).astype(np.float64)
        a = as_floats(mean_dtype, mean_values[tile]).astype(np.float64)
        wide = [moment[tile].astype(np.float64) for moment in flat_moments]
        with np.errstate(over="ignore"):
            new_values = optimizer.step(x, a, wide, largest)
        for moment, values in zip(flat_moments, wide, strict=True):
            moment[tile] = values
        write_rounded(flat[tile], np.clip(new_values, -_largest(dtype), _largest(dtype)))
    return new_moments


def _largest(dtype: str) -> float:
    return {"F64": float(np.finfo(np.float64).max), "F16": 65504.0}.get(dtype, LARGEST)


def _moment_dtype(dtype: str) -> str:
    return "F64" if dtype == "F64" else "F32"
