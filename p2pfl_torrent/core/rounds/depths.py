"""Decides how deep progressive updates are sent, so that nobody has to choose a codec.

An update should count with its first tenth, ``USUAL_DEPTH``. It gets more if that costs little
time, and less if its owner's link is far slower than those of the others.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from statistics import median_low
from typing import NamedTuple

from p2pfl_torrent.core.model.codecs.progressive import EXACT, SHARES, USUAL_DEPTH, depth_for

MIN_SPARE_SECONDS = 1.0
SPARE_SHARE = 0.05  # of the training time; with the way back, an exchange gets a tenth
FAR_SLOWER = 1.5  # times the seconds that the median member needs


class Offer(NamedTuple):
    """What an update has of each chunk: a number of layers, the exact values, or both."""

    layers: int
    has_exact: bool

    @classmethod
    def of_depth(cls, depth: int) -> Offer:
        """Return the offer of one file with this depth."""
        return cls(0, True) if depth == EXACT else cls(depth, False)

    @property
    def depth(self) -> int:
        """The largest depth on offer."""
        return EXACT if self.has_exact else self.layers


def spare_seconds(training_seconds: float) -> float:
    """Return for how long updates may be sent without making a round noticeably longer."""
    return max(MIN_SPARE_SECONDS, SPARE_SHARE * training_seconds)


def usual_seconds(seconds: Collection[float]) -> float:
    """Return the time in which half of the members deliver; infinite if there are none."""
    return median_low(seconds) if seconds else math.inf


def offer_of_layers(num_layers: int, counted: Collection[int]) -> Offer:
    """Return what to offer to leads, which take as much of it as arrives in time.

    Args:
        counted: the depths with which the chunks of the last update have counted. On a slow link,
            layers far beyond those would only be in the way of the averages.
    """
    depth = median_low(counted) if counted else EXACT
    return Offer(min(num_layers, depth + 2), has_exact=depth >= num_layers)


class Delivery(NamedTuple):
    """The seconds in which an exact update would reach half of the neighbours, and all of them."""

    half: float
    all: float


def depth_for_links(own: Delivery, others: Collection[float], spare: float, limit: float) -> int:
    """Return the depth of an update that all members fetch completely.

    Only a slow uplink makes it shallower than usual, unless a neighbour would miss the deadline.

    Args:
        others: the seconds in which exact updates of other members would arrive here.
        spare: as ``spare_seconds`` returns.
        limit: the most seconds that the update may need.
    """
    if own.all <= min(spare, limit):
        return EXACT
    allowed = FAR_SLOWER * usual_seconds(others)
    least = SHARES[USUAL_DEPTH] * (allowed / own.half if own.half > allowed else 1.0)
    return depth_for(min(max(least, spare / own.all), limit / own.all))
