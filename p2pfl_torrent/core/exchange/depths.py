"""Decides how deep progressive updates are sent, so that nobody has to choose a codec.

An update should count with its first tenth, ``USUAL_DEPTH``. It gets more if that costs little
time, and less if its owner's link is far slower than those of the others.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from statistics import median_low
from typing import NamedTuple

from p2pfl_torrent.core.model.codecs.layered_codec import LayeredCodec
from p2pfl_torrent.core.model.depths import EXACT, USUAL_DEPTH
from p2pfl_torrent.core.transfer.manifest import NO_NEEDS, OwnerNeeds

MIN_SPARE_SECONDS = 1.0
SPARE_SHARE = 0.05  # of the training time; with the way back, an exchange gets a tenth
FAR_SLOWER = 1.5  # times the seconds that the median member needs


class Offer(NamedTuple):
    """The files that an update has of each chunk.

    Attributes:
        depths: at which the files end, the least first. A file has the layers that those before it
            lack, or the exact values.
        needs: for leads, which choose among these files.
    """

    depths: Sequence[int]
    needs: OwnerNeeds = NO_NEEDS


def spare_seconds(training_seconds: float) -> float:
    """Return for how long updates may be sent without making a round noticeably longer."""
    return max(MIN_SPARE_SECONDS, SPARE_SHARE * training_seconds)


def usual_seconds(seconds: Collection[float]) -> float:
    """Return the time in which half of the members deliver; infinite if there are none."""
    return median_low(seconds) if seconds else math.inf


class DeliverySeconds(NamedTuple):
    """The seconds in which an exact update would reach half of the neighbours, and all of them."""

    half: float
    all: float


def depth_for_links(
    codec: LayeredCodec, own: DeliverySeconds, others: Collection[float], spare: float, limit: float
) -> int:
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
    least = codec.shares[USUAL_DEPTH] * (allowed / own.half if own.half > allowed else 1.0)
    return codec.depth_for(min(max(least, spare / own.all), limit / own.all))
