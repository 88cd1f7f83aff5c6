"""The formulas of ``chunk.norm_policy: restate``.

BatchNorm trains with a site's own statistics, but the swarm's model is used with common ones. So a
site trains a *restated* layer, which has its own statistics and computes the swarm's function:

    r = own deviation / swarm's deviation;  d = (own mean - swarm's mean) / swarm's deviation
    weight' = r weight;  bias' = bias + d weight

These are the r and d of Batch Renormalization (Ioffe 2017), held fixed for a round. The update has
the weight and the bias converted back, and the site's own statistics.
"""

from collections.abc import Mapping
from typing import NamedTuple

import numpy as np
import numpy.typing as npt
from numpy.linalg import norm

from p2pfl_torrent.core.model.tensors import Array, Arrays, ModelSpec
from p2pfl_torrent.core.model.tiles import widened, write_rounded

STATISTICS = ("running_mean", "running_var")
MAX_LEVERAGE = 4.0
"""By how much converting back may magnify a change. Without a limit, a channel that is constant at
one site, where r is almost 0, would be ruined for all others."""

UNDONE = 0.4
"""A round that leaves less than this share of the restatement has undone it. Ordinary training
leaves nearly all of it. If the weights have shrunk, only what is left in its direction counts."""
SHRUNK = 0.5
"""The same share, if what is left has the restatement's direction. Clipping a change shrinks the
restatement in that way. Weight decay does not, because it also shrinks the swarm's weights."""
SAME_DIRECTION = 0.8  # the least cosine
NEGLIGIBLE = 0.1  # a restatement's size beside the weights, below which undoing it does no harm

Vector = npt.NDArray[np.float64]


class NormValues(NamedTuple):
    """The tensors of a BatchNorm layer."""

    weight: Vector
    bias: Vector
    running_mean: Vector
    running_var: Vector

    @classmethod
    def read(cls, arrays: Arrays, prefix: str) -> NormValues:
        """Read the layer whose tensors' names begin with a prefix."""
        return cls(*(widened(arrays[prefix + name]) for name in cls._fields))

    def rounded(self, like: Arrays, prefix: str) -> dict[str, Array]:
        """Return the tensors by name, in the dtypes that they have in ``like``."""
        arrays = {prefix + name: np.empty_like(like[prefix + name]) for name in self._fields}
        for array, values in zip(arrays.values(), self, strict=True):
            write_rounded(array, values)
        return arrays


class Restatement:
    """Converts one layer between the swarm's statistics and a site's.

    Args:
        start: the swarm's tensors at the start of the round.
        own: the site's statistics at the end of its last round.
        prefix: of the names of the layer's tensors.
        eps: which the layer adds to the variance.

    Attributes:
        common: the swarm's layer.
        restated: the layer with which the site's training begins.
    """

    def __init__(self, start: Arrays, own: Arrays, prefix: str, eps: float) -> None:
        self.prefix = prefix
        self.common = common = NormValues.read(start, prefix)
        mean, variance = (widened(own[prefix + name]) for name in STATISTICS)
        ratio, self._shift = _ratio_and_shift(start, own, prefix, eps)
        self._divisor = np.maximum(ratio, np.maximum(1, np.abs(self._shift)) / MAX_LEVERAGE)
        bias = common.bias + self._shift * common.weight
        exact = NormValues(ratio * common.weight, bias, mean, variance)
        self.restated = NormValues.read(exact.rounded(start, prefix), prefix)

    def table(self) -> Vector:
        """Return all that is needed to restate a module, with the shape (5, 2, channels).

        The pairs are the swarm's weight and bias, its statistics, the same two of the restated
        layer, and the factors by which a change of the weight enters the restated weight and bias.
        """
        return np.reshape([*self.common, *self.restated, self._divisor, self._shift], (5, 2, -1))

    def convert_back(self, trained: NormValues) -> NormValues:
        """Return the layer to send: the swarm's, with what training has changed in this one."""
        common = self.common
        change = NormValues(*map(np.subtract, trained, self.restated, strict=True))
        weight_change = change.weight / self._divisor
        weight = common.weight + weight_change
        bias = common.bias + change.bias - self._shift * weight_change
        is_pruned = trained.weight == 0  # such a channel computes the same with any statistics
        weight = np.where(is_pruned, trained.weight, weight)
        bias = np.where(is_pruned, trained.bias, bias)
        if not (change.running_mean.any() or change.running_var.any()):  # in evaluation mode
            return common._replace(weight=weight, bias=bias)
        # If a channel has another constant at each site, the mean variance must not become 0.
        least = np.square((trained.running_mean - common.running_mean) / MAX_LEVERAGE)
        variance = np.maximum(trained.running_var, least)
        return NormValues(weight, bias, trained.running_mean, variance)


def is_undone(trained: Mapping[Restatement, NormValues]) -> bool:
    """Whether training has pulled the restated weights and biases back to the swarm's.

    A proximal term does that, as do a clipped change and weight decay in a long round. Converting
    back would then subtract a restatement that is no longer there.
    """
    if not trained:
        return False
    common = np.hstack([each.common[:2] for each in trained])
    applied = np.hstack([each.restated[:2] for each in trained]) - common
    left = np.hstack([each[:2] for each in trained.values()]) - common
    if norm(applied) <= NEGLIGIBLE * norm(common):
        return False
    has_decayed = norm(common + left) < norm(common + applied)
    if has_decayed and np.vdot(left, applied) < UNDONE * np.vdot(applied, applied):
        return True  # what is left is mostly the decay of the swarm's weights
    has_same_direction = np.vdot(left, applied) > SAME_DIRECTION * norm(left) * norm(applied)
    return bool(norm(left) < (SHRUNK if has_same_direction else UNDONE) * norm(applied))


def statistics_spec(model: ModelSpec) -> ModelSpec:
    """Return the running means and variances among a model's tensors."""
    return ModelSpec(tuple(t for t in model.tensors if t.name.rpartition(".")[2] in STATISTICS))


def statistics_gap(common: Arrays, own: Arrays, prefix: str, eps: float) -> Vector:
    """Return r - 1 and d of each channel of a layer, as two rows."""
    ratio, shift = _ratio_and_shift(common, own, prefix, eps)
    return np.stack([ratio - 1, shift])


def _ratio_and_shift(common: Arrays, own: Arrays, prefix: str, eps: float) -> tuple[Vector, Vector]:
    mean, variance = (prefix + name for name in STATISTICS)
    deviation = _deviation(widened(common[variance]), eps)
    with np.errstate(all="ignore"):  # eps may be 0, and a statistic may have overflowed
        ratio = _deviation(widened(own[variance]), eps) / deviation
        shift = (widened(own[mean]) - widened(common[mean])) / deviation
    is_usable = np.isfinite(ratio) & np.isfinite(shift)
    return np.where(is_usable, ratio, 1.0), np.where(is_usable, shift, 0.0)


def _deviation(variance: Vector, eps: float) -> Vector:
    return np.sqrt(np.maximum(variance, 0) + eps)
