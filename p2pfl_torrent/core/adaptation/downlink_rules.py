"""Which downlink a member reports, and whose downlinks the others consider."""

import math
from collections.abc import Iterable, Sequence

from p2pfl_torrent.core.adaptation.observations import Observations
from p2pfl_torrent.core.adaptation.time_rules import MIN_SPARE_SECONDS, exact_bytes
from p2pfl_torrent.core.model.chunking import Layout
from p2pfl_torrent.core.model.depths import MIN_AVERAGE_DEPTH
from p2pfl_torrent.core.peers import PeerId


def estimate_downlink(received: int, seconds: float) -> int:
    """Return the rate at which averages have arrived; 0 if they came too soon to tell."""
    seconds -= MIN_SPARE_SECONDS  # delays do not grow with the depth
    return max(1, round(received / max(seconds, 1e-3))) if seconds > 0 else 0


RECENT_ROUNDS = 3  # the best of so many shows what a link can do; one round may be held up
LEAST_DOWNLINK_CHANGE = 1.5  # times the reported rate; a layer changes an update's size as much
HOPELESS = 2.0  # deadlines for the least depth; estimates are rough, and the training adds time


def least_downlink(layout: Layout, models: float, seconds: float) -> float:
    """Return the rate below which no depth would let a member keep up, so that it is ignored.

    Args:
        models: how many updates or averages of the whole model a member fetches in a round.
        seconds: the length of the exchange to plan for.
    """
    least_bytes = layout.compression.layers.shares[MIN_AVERAGE_DEPTH] * exact_bytes(layout)
    return models * least_bytes / (HOPELESS * seconds)


def choose_downlink(recent: Sequence[int], least: float) -> int:
    """Return the downlink to report: the latest recent estimate that would not be ignored.

    After a single round on a hopeless link, the others would otherwise send exact values, and so
    cut the next round too.
    """
    usable = [rate for rate in recent[-RECENT_ROUNDS:] if not 0 < rate < least]
    return (usable or recent or [0])[-1]


def slowest_downlink(seen: Observations, members: Iterable[PeerId], least: float) -> float:
    """Return the slowest downlink of these members that is not ignored; infinite for none."""
    rates = (seen.downlinks.get(member, 0) for member in members)
    return min((rate for rate in rates if rate >= least), default=math.inf)
