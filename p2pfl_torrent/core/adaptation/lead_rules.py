"""Who leads how many chunks: members with faster uplinks lead more.

All members must get the same result, so these numbers belong to the protocol
(docs/specs/reduce.md).
"""

from collections.abc import Collection, Mapping, Sequence
from statistics import fmean, median
from typing import NamedTuple

from p2pfl_torrent.core.adaptation.choice import Choice, describe_rate
from p2pfl_torrent.core.adaptation.observations import Observations
from p2pfl_torrent.core.adaptation.time_rules import exact_bytes
from p2pfl_torrent.core.adaptation.uplink_rules import OUTLIER_SHARE
from p2pfl_torrent.core.model.chunking import Layout
from p2pfl_torrent.core.peers import PeerId

MAX_UPLINK_RATIO = 8.0  # times the median; a member that claims a faster uplink gains nothing by it
SLOW_UPLINK_RATIO = 0.5  # times the mean; a slower member needs all its time for its own update
DELEGATE_WEIGHT = 0.8  # times its weight; it sends about a fifth of a model as a delegate
PUNCTUAL_DEPTH = 4  # layers; a member that delivers fewer has too slow a link to lead
LEAST_SPREAD = 1 / 3  # of the configured time after collecting
SPREAD_MARGIN = 5.0  # times the leads' sending; the averages then take one grace period

REGULAR, SLOW, BEHIND, NOT_STARTED = range(4)
"""Tiers of candidates. Those of a later tier only fill up a committee that is not full."""


class Candidate(NamedTuple):
    """A live member.

    Attributes:
        weight: its share of the work among the members of its tier, in any unit.
    """

    peer: PeerId
    tier: int
    weight: float


def rate_candidates(
    live: Mapping[PeerId, int],
    round: int,
    uplinks: Mapping[PeerId, float],
    punctual: Collection[PeerId],
    delegates: Collection[PeerId] = (),
) -> tuple[Candidate, ...]:
    """Decide how much work each member should get.

    Args:
        live: each with the round from which it takes part.
        uplinks: rates that members have announced. Others count as the median.
        punctual: members whose updates arrived in time in the round before. The others may still
            be training for that round, or have too slow a link.
        delegates: members that also connect their group with other groups.
    """
    announced = [uplinks[peer] for peer in live if peer in uplinks]
    usual = median(announced) if announced else 1.0
    weights = {peer: min(uplinks.get(peer, usual) / usual, MAX_UPLINK_RATIO) for peer in live}
    slow_below = SLOW_UPLINK_RATIO * fmean(weights.values()) if weights else 0.0

    def tier(peer: PeerId) -> int:
        if live[peer] > round:
            return NOT_STARTED
        if punctual and peer not in punctual:
            return BEHIND
        return SLOW if weights[peer] < slow_below else REGULAR

    def weight(peer: PeerId) -> float:
        return weights[peer] * (DELEGATE_WEIGHT if peer in delegates else 1.0)

    return tuple(Candidate(peer, tier(peer), weight(peer)) for peer in sorted(live))


def explain_leads(
    peer: PeerId, num_led: int, candidates: Mapping[PeerId, Candidate], seen: Observations
) -> Choice[int]:
    """Return the reason why ``rate_candidates`` has given a member so many chunks to lead."""
    own = candidates[peer]
    rates = [rate for member, rate in seen.uplinks.items() if member in candidates]
    if own.tier == NOT_STARTED:
        reason = "it does not train in this round"
    elif own.tier == BEHIND:
        reason = "little of its last update arrived in time"
    elif peer not in seen.uplinks:
        reason = "its uplink is not known, so it counts as a usual one"
    else:
        reason = f"its uplink counts as {describe_rate(seen.uplinks[peer])}, "
        if own.tier == SLOW:
            reason += "under half of the members' mean, and is needed for its own update"
        else:
            leading = [each.weight for each in candidates.values() if each.tier == own.tier]
            reason += (
                f"where the median is {describe_rate(median(rates))}; that is a share of "
                f"{own.weight / sum(leading):.0%} among the {len(leading)} members that may lead"
            )
    return Choice(num_led, rate_candidates, reason)


def seconds_to_spread(configured: float, uplinks: Collection[int], layout: Layout) -> float:
    """Return the part of a deadline that is left after collecting.

    If many members are slow, the model cannot do without their updates, and the fast members lead
    all chunks. These need little time for the averages, so they wait longer for the updates.

    Args:
        configured: that part according to ``federate.collect_share``.
        uplinks: of all live members.
    """
    fast = [rate for rate in uplinks if rate >= SLOW_UPLINK_RATIO * fmean(uplinks)]
    num_slow = len(uplinks) - len(fast)
    if num_slow <= max(1, OUTLIER_SHARE * len(uplinks)) or not layout.num_layers:
        return configured
    averages = layout.compression.layers.shares[layout.num_layers] * exact_bytes(layout)
    sending = averages * (len(uplinks) - 1) / sum(fast)
    return min(configured, max(LEAST_SPREAD * configured, SPREAD_MARGIN * sending))


def deep_enough[T](depths: Mapping[T, int]) -> Collection[T]:
    """Return the updates that have counted deep enough, or all if most have not."""
    deep = [update for update, depth in depths.items() if depth >= PUNCTUAL_DEPTH]
    return deep if 2 * len(deep) >= len(depths) else depths


def order_delegates(members: Sequence[PeerId], uplinks: Mapping[PeerId, int]) -> tuple[PeerId, ...]:
    """Return a committee of delegates with those last whose uplinks are far slower."""
    enough = SLOW_UPLINK_RATIO * max((uplinks[peer] for peer in members), default=0)
    return tuple(sorted(members, key=lambda peer: -min(enough, uplinks[peer])))
