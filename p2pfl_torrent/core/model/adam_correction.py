"""The formulas of ``federate.adam_correction``.

Adam divides each step by the size of the site's own gradients. So in a plain mean, the site with
the most samples decides a weight, however little that weight matters to it. The correction
multiplies each site's change by that size again, relative to the other sites' sizes. FedPM (Ishii
et al. 2025) uses this idea at a server, for optimizers of second order.

A parameter is seen as rows (its first axis) by columns. Its *sizes* are the means a of each row and
b of each column of sqrt(exp_avg_sq), divided by the mean of all values. A vector has only a. The
sizes travel with the update, and the swarm's means A and B scale the next round's change:

    factor = min(a b / (A B / mean(A)), 1 / this site's share of the weight, MAX_FACTOR)

The factors must have a weighted mean of about 1, so sites that are not scaled must be left out of
A, B and the share. Such a site sends zeros. The others divide by s, which is the share of the
weight of the sites that have sent sizes, as ``SHARES`` has it.

With secure sums, s would reveal the numbers of samples. So sizes are sent and used only while all
sites have them, as the mean gradients of ``drift_correction`` are.
"""

import math
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import numpy as np
import numpy.typing as npt

from p2pfl_torrent.core.model.control_variates import SHARES, with_added
from p2pfl_torrent.core.model.drift_correction import (
    STEPS,
    WHOLE_SHARE,
    corrected_names,
    has_secure_sums,
    is_withheld,
    share_of,
)
from p2pfl_torrent.core.model.own_tensors import OWN_SUFFIX
from p2pfl_torrent.core.model.tensors import (
    Array,
    Arrays,
    ModelSpec,
    TensorSpec,
    narrow_floats,
)
from p2pfl_torrent.core.model.tiles import as_floats

SIZES = ":gradient_sizes"
"""The sizes of all parameters in the order of ``SHARES``. The last value is 1 / the weight."""

HAS_SIZES = STEPS
"""A site's own tensor, with 1 for each parameter whose sizes it has sent."""

MAX_SIZE = 64.0  # is sent as 1, so that the change of a size fits into a secure sum
FLOOR = 1e-3 / MAX_SIZE  # added to each size, so that values which matter to no site are not scaled
MAX_FACTOR = 10.0  # bounds the error if a large site is missing, and no peer shrinks the change
TILE = 1 << 15  # values that are scaled at a time; their arrays fit into the cache
_LARGEST = {"F16": 65504.0, "BF16": 3e38, "F32": 3e38, "F64": 1e308}

Floats = npt.NDArray[np.float32]

MeasureSizes = Callable[[str], Floats | None]
"""Returns a parameter's sizes: zeros if it has had no gradient, None if it must not be scaled."""

WHOLE = 0.98  # a larger share counts as all of the weight, since secure sums round it


def with_sizes(model: ModelSpec, shares_dtype: str) -> ModelSpec:
    """Return the spec of a model that is followed by the buffers ``SIZES`` and ``SHARES``."""
    counts = [count_sizes(tensor.shape) for tensor in model.tensors if model.is_trained(tensor)]
    is_wide = all(tensor.dtype == "F64" for tensor in model.tensors)
    sizes = TensorSpec(SIZES, "F64" if is_wide else "F32", (sum(counts) + 1,))
    return with_added(model, buffers=(sizes, TensorSpec(SHARES, shares_dtype, (len(counts),))))


def count_sizes(shape: tuple[int, ...]) -> int:
    """Return how many sizes a parameter has."""
    return shape[0] + math.prod(shape[1:]) if len(shape) > 1 else math.prod(shape)


def next_sizes(model: ModelSpec, start: Arrays, measure: MeasureSizes) -> dict[str, Array]:
    """Return this site's ``SIZES``, ``SHARES`` and ``HAS_SIZES``."""
    is_masked = has_secure_sums(start)
    # In a secure sum, any change towards zeros could show this site's weight.
    sizes = np.array(start[SIZES]) if is_masked else np.zeros_like(start[SIZES])
    shares = np.zeros_like(start[SHARES])
    is_sent = np.zeros_like(shares)
    for index, tensor, place in _places(model):
        measured = measure(tensor.name)
        if measured is None or (is_masked and not measured.any()):
            continue
        shares[index] = WHOLE_SHARE
        if not is_withheld(start, index):
            sizes[place] = np.minimum(measured / MAX_SIZE, 1)
            is_sent[index] = 1
    return {SIZES: sizes, SHARES: shares, HAS_SIZES: is_sent}


def sizes_to_send(update: Arrays, weight: int) -> Array:
    """Return an update's ``SIZES`` with 1 / ``weight`` as its last value.

    The mean of that value is the number of sites divided by their total weight. A site learns its
    share from it, also in groups and secure sums, and learns nothing else about the other sites.
    """
    sizes = np.array(update[SIZES])
    sizes[-1] = 1 / weight
    return sizes


def scaled_names(model: ModelSpec, start: Arrays, means: Arrays) -> set[str]:
    """Return the parameters that any site may have scaled, given a round's mean of ``SHARES``."""
    return {
        tensor.name
        for index, tensor, place in _places(model)
        if share_of(start, index) > 0 and share_of(means, index) > 0
        if start[SIZES][place].any() and not is_withheld(start, index)
    }


class ScaledWeights(Mapping[str, Array]):
    """The parameters whose change is scaled. Each is computed when it is read.

    Args:
        start: the swarm's tensors at the start of the round, and this site's own.
        update: the trained weights, with the result of ``next_sizes``.
        weight: of this site's update.
        sites: how many sites have counted in ``start``, or more. That loosens the factors' limit.

    Attributes:
        spec: of these parameters.
    """

    def __init__(
        self, model: ModelSpec, start: Arrays, update: Arrays, weight: int, sites: int
    ) -> None:
        self._start = start
        self._update = update
        self._share = weight * float(start[SIZES][-1]) / sites
        has_means = HAS_SIZES in start and 0 < self._share < math.inf
        self._places = {
            tensor.name: (index, tensor, place)
            for index, tensor, place in (_places(model) if has_means else ())
            if tensor.size and start[HAS_SIZES][index] and update[HAS_SIZES][index]
            if share_of(start, index) > 0
        }
        self.spec = ModelSpec(tuple(tensor for _, tensor, _ in self._places.values()))

    def __iter__(self) -> Iterator[str]:
        return iter(self._places)

    def __len__(self) -> int:
        return len(self._places)

    def __getitem__(self, name: str) -> Array:
        index, tensor, place = self._places[name]
        scaled_share = share_of(self._start, index)
        own = np.asarray(self._start[SIZES + OWN_SUFFIX][place], np.float32)
        with np.errstate(over="ignore", invalid="ignore"):  # another site may send any values
            means = np.asarray(self._start[SIZES][place], np.float32) / np.float32(scaled_share)
            rows, columns = _ratios(own.clip(min=0), means.clip(min=0), tensor.shape)
            limit = min(MAX_FACTOR, max(1.0, scaled_share / self._share))
            return _scale(tensor, self._start[name], self._update[name], rows, columns, limit)


def _places(model: ModelSpec) -> Iterator[tuple[int, TensorSpec, slice]]:
    """Yield each parameter, with its index in ``SHARES`` and its part of ``SIZES``."""
    tensors = {tensor.name: tensor for tensor in model.tensors}
    end = 0
    for index, name in enumerate(corrected_names(model)):
        begin = end
        end += count_sizes(tensors[name].shape)
        yield index, tensors[name], slice(begin, end)


def _ratios(own: Floats, means: Floats, shape: tuple[int, ...]) -> tuple[Floats, Floats]:
    """Return a number for each row and each column, whose products are the factors."""
    ratios = ((own + FLOOR) / (means + FLOOR)).astype(np.float32)
    if len(shape) < 2:
        return ratios, np.ones(1, np.float32)
    rows = shape[0]
    # The ratios of rows and columns both contain that of the whole tensor, which must count once.
    level = _mean_size(means, rows) / _mean_size(own, rows)
    return ratios[:rows], ratios[rows:] * np.float32(level)


def _mean_size(sizes: Floats, rows: int) -> float:
    """Return the mean size of a matrix. Its rows and columns differ if ``MAX_SIZE`` has cut any."""
    return float(max(sizes[:rows].mean(), sizes[rows:].mean())) + FLOOR


def _scale(
    tensor: TensorSpec, start: Array, trained: Array, rows: Floats, columns: Floats, limit: float
) -> Array:
    """Return start + factor * (trained - start).

    A value stays as it was trained if it is 0, since it may be pruned, or if its result is not
    finite.
    """
    shape = len(rows), len(columns)
    starts = start.reshape(shape)
    ends = trained.reshape(shape)
    result = np.empty(shape, trained.dtype)
    wide: type[np.floating[Any]] = np.float64 if tensor.dtype == "F64" else np.float32
    largest = _LARGEST[tensor.dtype]
    height = max(1, TILE // len(columns))
    for first in range(0, len(rows), height):
        tile = slice(first, first + height)
        before = as_floats(tensor.dtype, starts[tile]).astype(wide, copy=False)
        after = as_floats(tensor.dtype, ends[tile]).astype(wide, copy=False)
        factors = np.multiply.outer(rows[tile], columns)
        if not factors.max() <= limit:
            np.minimum(factors, limit, out=factors)
        values = after - before
        values *= factors
        values += before
        if (after == 0).any() or not -largest <= values.min() <= values.max() <= largest:
            np.copyto(values, after, where=(after == 0) | ~(np.abs(values) <= largest))
        result[tile] = narrow_floats(tensor.dtype, values) if tensor.itemsize == 2 else values
    return result.reshape(tensor.shape)
