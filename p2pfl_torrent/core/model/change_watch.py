"""Notices when one site's change is so far out of line that it may have ruined the average.

A peer needs only its own change and that of the average, so this works in every mode and with
secure sums, and sends nothing. Norms are estimated from a sample of the values.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from p2pfl_torrent.core.model.tensors import Arrays, TensorSpec
from p2pfl_torrent.core.model.tiles import widened

TENSORS, BLOCKS, BLOCK = 64, 4, 256  # sampled tensors, blocks of each, and values of a block
OUT_OF_LINE = 5.0  # times the usual change
EXTREME = 30.0  # times the usual change, which no schedule of the learning rate explains
IN_STEP = 1.5  # changes that have grown alike within this factor have a common cause
ROUNDING = 1e-6  # a relative change below this is no training

Sample = npt.NDArray[np.float64]


@dataclass(frozen=True, slots=True)
class Outlier:
    """A change that is far out of line.

    Attributes:
        factor: how many times as large as usual it is.
        is_own: whether this site has made it.
    """

    factor: float
    is_own: bool


@dataclass(frozen=True, slots=True)
class Mixture:
    """How the sites' changes have made that of a round.

    Attributes:
        share: this site's weight in the average, 0-1; 0 if the result is no weighted mean.
        own_excess, others_excess: the factor by which amounts of data explain that this site's
            change is larger than the others', and the reverse.
        gain: the factor that an outer step has applied to the mean change.
    """

    share: float
    own_excess: float
    others_excess: float
    gain: float = 1.0


class ChangeWatch:
    """Compares each round's change of some tensors with earlier rounds, or between the sites.

    Args:
        harmless: the largest change, as a multiple of the tensors' norm, that is never reported.
    """

    def __init__(self, tensors: Sequence[TensorSpec], harmless: float) -> None:
        self._tensors = tensors[:: max(1, math.ceil(len(tensors) / TENSORS))]
        self._harmless = harmless
        self._usual = self._usual_own = 0.0  # the largest norms so far

    def sample(self, arrays: Arrays) -> Sample:
        """Return some of the values, scaled so that they have about the norm of their tensors."""
        parts = [np.empty(0)]
        for tensor in self._tensors:
            values = chosen = arrays[tensor.name].reshape(-1)
            if len(values) > BLOCKS * BLOCK:
                chosen = np.concatenate([part[:BLOCK] for part in np.array_split(values, BLOCKS)])
            limited = np.nan_to_num(widened(chosen)).clip(-1e100, 1e100)  # so that squares fit
            parts.append(limited * math.sqrt(len(values) / max(1, len(chosen))))
        return np.concatenate(parts)

    def expect_growth(self, factor: float) -> None:
        """Accept changes that are so many times as large as those so far."""
        self._usual *= factor

    def check(
        self, start: Sample, end: Sample, own: Sample | None, mixture: Mixture
    ) -> Outlier | None:
        """Record a round, and return its outlier if it has one.

        Args:
            own: this site's change; None if it has not trained.
        """
        size, own_size = _norm(end - start), 0.0 if own is None else _norm(own)
        outlier = None
        if size > self._harmless * _norm(start):
            if self._usual > ROUNDING * _norm(start):
                outlier = self._compare_rounds(size, own_size)
            elif own is not None and 0 < mixture.share < 1:
                outlier = _compare_sites((end - start) / mixture.gain, own, mixture)
        self._usual, self._usual_own = max(self._usual, size), max(self._usual_own, own_size)
        return outlier

    def _compare_rounds(self, size: float, own_size: float) -> Outlier | None:
        growth, own_growth = size / self._usual, own_size / (self._usual_own or self._usual)
        is_in_step = growth / IN_STEP < own_growth < growth * IN_STEP
        if growth < (EXTREME if is_in_step else OUT_OF_LINE):
            return None
        return Outlier(max(growth, own_growth), is_own=own_growth > growth / IN_STEP)


def _compare_sites(change: Sample, own: Sample, mixture: Mixture) -> Outlier | None:
    share = mixture.share
    ours, others = _norm(own), _norm(change - share * own) / (1 - share)
    if min(ours, others) < ROUNDING * _norm(change):
        return None
    # The changes of many sites may cancel, so this site's must also dominate the average.
    if ours > OUT_OF_LINE * mixture.own_excess * others and share * ours > (1 - share) * others:
        return Outlier(ours / others, is_own=True)
    is_far = others > OUT_OF_LINE * mixture.others_excess * ours
    return Outlier(others / ours, is_own=False) if is_far else None


def _norm(values: Sample) -> float:
    return math.sqrt(np.square(values).sum())
