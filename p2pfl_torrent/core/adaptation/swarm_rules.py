"""How deep an update is in the mode ``swarm``, in which every member fetches whole updates."""

import math
from statistics import median_low

from p2pfl_torrent.core.adaptation.choice import ASKED, Choice, describe_excess
from p2pfl_torrent.core.adaptation.observations import Observations
from p2pfl_torrent.core.adaptation.time_rules import FAR_SLOWER, SPREAD_SHARE, spare_seconds
from p2pfl_torrent.core.model.chunking import Layout
from p2pfl_torrent.core.model.depths import EXACT, MIN_AVERAGE_DEPTH, USUAL_DEPTH

MAX_LATENCY = 2.0  # the same at most; an update that takes no longer is not held up by its size
FULL_SHARE = 0.7  # of the time until the deadline, which the least usual depth may take
MIN_SECONDS = 0.05  # of a delivery; a tiny update does not show that a large one would be quick


def scale_to_exact(seconds: float, share: float, latency: float) -> float:
    """Return how long an exact update would take, given the time of a share of its bytes."""
    return max(MIN_SECONDS, seconds - latency) / share


def choose_fixed_depth(
    seen: Observations,
    layout: Layout,
    seconds_left: float,
    slowest: float,
    *,
    is_jump: bool,
    is_last_round: bool,
    has_deadline: bool = False,
    training_seconds: float = 0.0,
) -> Choice[int] | None:
    """Return the depth of a whole update if it does not follow from the links; else None.

    Args:
        slowest: the seconds in which the slowest member would fetch everybody's exact update.
    """
    best = min((each.all for each in seen.own_spread), default=0.0)
    if (is_jump or is_last_round) and max(best, slowest) <= SPREAD_SHARE * seconds_left:
        jump = "its weights have changed far more than usual"
        return Choice(EXACT, choose_fixed_depth, jump if is_jump else "it is the last round")
    if layout.compression.asked_depth is not None:
        return Choice(layout.compression.asked_depth, choose_fixed_depth, ASKED)
    if not seen.own_spread:
        if seen.probed_spread <= min(spare_seconds(training_seconds), SPREAD_SHARE * seconds_left):
            return Choice(EXACT, choose_fixed_depth, "probes have shown that the links are fast")
        # What a shallow update leaves out follows later. But peers that a deadline gives different
        # models keep them, if their links cannot carry a model.
        depth = MIN_AVERAGE_DEPTH if has_deadline else USUAL_DEPTH
        return Choice(depth, choose_fixed_depth, "it has not seen yet what the links deliver")
    return None


def choose_depth(
    seen: Observations,
    layout: Layout,
    seconds_left: float,
    slowest: float,
    training_seconds: float,
    last: int,
    usual: float = 0.0,
) -> Choice[int]:
    """Return the depth of a whole update from the time that the last one took.

    Members need not agree on it, since a file shows its own depth. The limits apply in this order,
    and each later one overrules those before it.

    Args:
        slowest: as in ``choose_fixed_depth``.
        last: the depth that this function has returned before.
        usual: as ``slowest``, but most members need at least so long.
    """
    codec = layout.compression.layers
    own = seen.own_spread[-1]
    # A peer sees only how its update reaches its neighbours, but every member has to fetch it.
    needed = max(own.all, slowest)
    spare = spare_seconds(training_seconds)
    limit = SPREAD_SHARE * seconds_left
    if needed <= min(spare, limit):
        depth, reason = EXACT, "the links are fast enough"
    else:
        reason = describe_excess(needed, min(spare, limit))
        if slowest > own.all:
            reason = f"on a member's slow downlink, {reason}"
        # The usual share, or more if that costs no time. An owner that would keep all others
        # waiting sends less.
        allowed = FAR_SLOWER * median_low(seen.others_spread.values() or [math.inf])
        share = codec.shares[USUAL_DEPTH]
        if own.half > allowed:
            share *= allowed / own.half
            reason += "; its uplink is far slower than the others'"
        share = max(share, spare / needed)
        # A deadline limits the share for the sake of the slowest member.
        share = min(share, limit / needed)
        # Below MIN_AVERAGE_DEPTH, all members lose most of this peer's training. Only its own
        # uplink may force that, which the quickest delivery of the recent rounds shows, or the
        # links of most members. Neither a few slow receivers nor a single slow round can.
        quickest = min(each.first for each in seen.own_spread)
        sending = min(max(spare, codec.shares[USUAL_DEPTH] * allowed), limit)
        floor = min(codec.shares[MIN_AVERAGE_DEPTH], sending / quickest)
        if usual:
            floor = min(floor, FULL_SHARE * seconds_left / usual)
        depth = codec.depth_for(max(share, floor))
    # The time of a small update is mostly latency, so it would promise too much.
    if last < USUAL_DEPTH and depth > last + 1:
        depth, reason = last + 1, "its last update was too small to show what the links carry"
    return Choice(depth, choose_depth, reason)
