"""Finds a site's own constants, such as a mean and a scale, that joining has replaced."""

import math
from collections.abc import Iterator

import numpy as np
import numpy.typing as npt

from p2pfl_torrent.core.errors import UpdateError
from p2pfl_torrent.core.model.tensors import Arrays, ModelSpec
from p2pfl_torrent.core.model.tiles import widened
from p2pfl_torrent.core.user_events import WarningIssued
from p2pfl_torrent.learning.norm_layers import RUNNING_STATISTICS
from p2pfl_torrent.wording import some_of

Vector = npt.NDArray[np.float64]

REPLACED = (
    "Joining has replaced this site's values of {} by another site's. If each site needs its own, "
    "as for class weights or another unit, list them in chunk.exclude at every site. Otherwise "
    "give all sites the same seed, or the same values: p2pfl_torrent.agree computes common means "
    "and scales from their data."
)

_ESTIMATES = (*RUNNING_STATISTICS, "_u", "_v", "min_val", "max_val")  # spectral norm, observers
COMPARED = 1 << 20  # values of each buffer
TOLERANCE = 1e-4  # machines compute tables, such as position encodings, slightly differently

LEAST_RANDOM = 16  # values; fewer do not show whether they are random
# Two independent draws exceed each of these less than once in 10,000 times.
OTHER_DISTRIBUTION = 2.3  # the statistic of Kolmogorov and Smirnov, times sqrt(n / 2)
CORRELATED = 4.5  # Fisher's z of the ranks' correlation, in standard errors


class ReplacedBuffers:
    """The buffers that this site had filled with other values than the swarm's.

    Args:
        is_first_model: whether the swarm's values are those that another site has brought. Later
            ones may come from training that changes a buffer only now and then.
    """

    def __init__(
        self, spec: ModelSpec, own: Arrays, swarm: Arrays, *, is_first_model: bool
    ) -> None:
        self._names: list[str] = []
        self._meant: set[str] = set()  # those whose values the site has computed
        for name in (each.name for each in spec.tensors if each.name in spec.buffers):
            ours, theirs = (widened(each[name].reshape(-1)[:COMPARED]) for each in (own, swarm))
            is_unfilled = not ours.any() or (ours == 1).all()
            if is_unfilled or name.endswith(_ESTIMATES):
                continue
            if not np.allclose(ours, theirs, TOLERANCE, TOLERANCE, equal_nan=True):
                self._names.append(name)
                if is_first_model and not seem_random(ours, theirs):
                    self._meant.add(name)

    def check(self, start: Arrays, trained: Arrays) -> Iterator[WarningIssued]:
        """Yield a warning if training has not changed such a buffer, which is then no statistic.

        Raises:
            UpdateError: the site had computed the values, so it now trains with wrong ones.
        """
        names = [name for name in self._names if np.array_equal(start[name], trained[name])]
        if meant := [name for name in names if name in self._meant]:
            raise UpdateError(REPLACED.format(some_of(meant)))
        if names:
            yield WarningIssued("replaced buffers", REPLACED.format(some_of(names)))


def seem_random(ours: Vector, theirs: Vector) -> bool:
    """Whether two vectors look like independent draws from one distribution.

    Statistics of two sites' data are correlated, or else lie in other ranges.
    """
    size = len(ours)
    if size < LEAST_RANDOM:
        return False
    both = np.concatenate([ours, theirs])
    below = [np.searchsorted(np.sort(each), both, side="right") for each in (ours, theirs)]
    if np.abs(below[0] - below[1]).max() / math.sqrt(2 * size) > OTHER_DISTRIBUTION:
        return False
    one = below[0][:size] - below[0][:size].mean()
    other = below[1][size:] - below[1][size:].mean()
    limit = math.tanh(CORRELATED / math.sqrt(size - 3))
    return bool(abs(one @ other) < limit * math.sqrt((one @ one) * (other @ other)))
