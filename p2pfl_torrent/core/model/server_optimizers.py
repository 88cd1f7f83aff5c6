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

import functools
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Literal

import msgspec
import numpy as np
import numpy.typing as npt

from p2pfl_torrent.core.model.chunking import ChunkLayout, Layout, TensorSlice, slice_of
from p2pfl_torrent.core.model.control_variates import SHARES
from p2pfl_torrent.core.model.kernels import kernel
from p2pfl_torrent.core.model.rounding_errors import (
    ROUNDING_SUFFIX,
    round_with_error,
    rounding_errors_of,
)
from p2pfl_torrent.core.model.tensors import (
    NUMPY_DTYPES,
    Array,
    Arrays,
    ModelSpec,
    Role,
    TensorSpec,
)
from p2pfl_torrent.core.model.tiles import TILE, as_floats, is_mean_of, widened, write_rounded

MOMENT_SUFFIXES = (":m", ":v")  # follow a tensor's name in the names of its moments
STATE_SUFFIXES = (*MOMENT_SUFFIXES, ROUNDING_SUFFIX)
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
        round: whose thresholds apply, if the layout has any.
    """

    def __init__(
        self,
        layout: Layout,
        optimizer: ServerOptimizer | None,
        start: Arrays,
        is_unchanged: Callable[[int], bool],
        round: int = 0,
    ) -> None:
        self._round = round
        self._layout = layout
        self._optimizer = optimizer
        self._start = start
        self._is_unchanged = functools.cache(is_unchanged)
        state = state_spec(layout, optimizer)
        self._indices = {tensor.name: index for index, tensor in enumerate(state.tensors)}

    def keep(self, chunk: ChunkLayout, own: Sequence[Array] | None, write: SliceWriter) -> None:
        """Write a chunk that has no average: these values, or else those of the start."""
        slices = own or self._layout.slices(self._start, chunk.index)
        for part, values in zip(chunk.slices, slices, strict=True):
            self._write(part, values, self._beside(part), write)

    def take(self, chunk: ChunkLayout, means: Sequence[Array], write: SliceWriter) -> None:
        """Write a chunk after a step towards its combined values."""
        for part, values in zip(chunk.slices, means, strict=True):
            self._write(part, *self._stepped(part, values), write)

    def _stepped(self, part: TensorSlice, mean: Array) -> tuple[Array, dict[str, Array]]:
        """Return the new weights of a slice, and what the state has beside them."""
        values = mean
        beside = self._beside(part)
        spec = self._layout.spec
        dtype = spec.tensors[part.tensor].dtype
        optimizer = self._optimizer
        error = beside.get(ROUNDING_SUFFIX)
        if beside and optimizer is not None:
            before = self._layout.rows(self._start, part)
            if is_mean_of(before, mean) and self._is_unchanged(part.tensor):
                return before, beside
            is_rounded_later = error is not None or self._layout.has_thresholds
            values = np.empty_like(mean if is_rounded_later else before)
            if spec.role(spec.tensors[part.tensor]) is Role.FROZEN:  # such as a moving average
                write_rounded(values.reshape(-1), widened(mean).reshape(-1))
            else:
                moments = [beside[suffix] for suffix in optimizer.suffixes]
                stepped = step_slice(optimizer, dtype, before, mean, moments, values)
                beside.update(zip(optimizer.suffixes, stepped, strict=True))
        if error is not None:
            values, beside[ROUNDING_SUFFIX] = round_with_error(dtype, values, error)
        return self._layout.rounded(part, values, self._round), beside

    def _beside(self, part: TensorSlice) -> dict[str, Array]:
        """Return a slice's moments and rounding error at the round's start, by their suffix."""
        tensors = self._layout.spec.tensors
        name = tensors[part.tensor].name
        return {
            suffix: slice_of(np.asarray(self._start[name + suffix]), part)
            for suffix in STATE_SUFFIXES
            if self._indices.get(name + suffix, -1) >= len(tensors)
        }

    def _write(
        self, part: TensorSlice, values: Array, beside: Mapping[str, Array], write: SliceWriter
    ) -> None:
        name = self._layout.spec.tensors[part.tensor].name
        for suffix, rows in beside.items():
            write(TensorSlice(self._indices[name + suffix], part.start, part.stop), rows)
        write(part, values)


def state_spec(layout: Layout, optimizer: ServerOptimizer | None) -> ModelSpec:
    """Return the tensors of a round's start: those of an update, moments and rounding errors."""
    spec = layout.spec if optimizer is None else with_moments(layout.spec, optimizer)
    if not layout.has_rounding_errors:
        return spec
    return msgspec.structs.replace(spec, tensors=(*spec.tensors, *rounding_errors_of(layout.spec)))


def first_state(state: ModelSpec, weights: Arrays) -> dict[str, Array]:
    """Return the state that a run starts from: these weights, and zeros for all else."""
    return {
        tensor.name: weights[tensor.name]
        if tensor.name in weights
        else np.zeros(tensor.shape, NUMPY_DTYPES[tensor.dtype])
        for tensor in state.tensors
    }


def needs_wide_means(layout: Layout, optimizer: ServerOptimizer | None) -> bool:
    """Return the value of ``Layout.has_wide_means``."""
    return optimizer is not None or layout.has_rounding_errors


def with_moments(spec: ModelSpec, optimizer: ServerOptimizer) -> ModelSpec:
    """Return the spec of a model and its moments, which follow all its tensors.

    Each trained tensor has ``name:m`` and, with an adaptive optimizer, ``name:v``, in float64 for
    an F64 tensor and float32 for others. Tensors that are not trained take the plain mean.
    """
    # Stored runs of a registered aggregator with both have moments of their control variates.
    unstepped = spec.controls if SHARES in spec.controls else frozenset()
    moments = tuple(
        TensorSpec(tensor.name + suffix, _moment_dtype(tensor.dtype), tensor.shape)
        for suffix in optimizer.suffixes
        for tensor in spec.tensors
        if spec.is_trained(tensor) and tensor.name not in unstepped
    )
    return ModelSpec((*spec.tensors, *moments), spec.aliases, spec.buffers)


@kernel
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
        out: in ``dtype`` or float32; may be ``mean``.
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
