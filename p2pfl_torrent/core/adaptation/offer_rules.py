"""Which layers an owner offers to the leads."""

import math
from collections.abc import Collection, Sequence
from statistics import fmean, median_low
from typing import NamedTuple

from p2pfl_torrent.core.adaptation.choice import ASKED, Choice
from p2pfl_torrent.core.adaptation.observations import Observations
from p2pfl_torrent.core.adaptation.time_rules import (
    EXACT_SHARE,
    FAR_SLOWER,
    exact_bytes,
    spare_seconds,
)
from p2pfl_torrent.core.model.chunking import Layout
from p2pfl_torrent.core.model.depths import EXACT, MIN_AVERAGE_DEPTH, USUAL_DEPTH

DEPTH_MARGIN = 2  # layers more and fewer than counted last; each about doubles the bytes
SAFE_SHARE = EXACT_SHARE / 10  # of the time until a deadline that an update must not miss


class LastRound(NamedTuple):
    """What limits an owner's exact update in the last round.

    Attributes:
        uplink: the owner's; 0 if it is unknown.
        downlink: the slowest of any member that counts; infinite for none.
        seconds: the length of the exchange to plan for.
        is_timeout_set: whether the user has set the exchange time-out, which leaves out late data.
    """

    uplink: int
    downlink: float
    seconds: float
    is_timeout_set: bool


def affordable_depth(seen: Observations, layout: Layout, timeout: float) -> int:
    """Return the most layers that the members together can exchange well within a deadline.

    Each member sends about two models: its update, and averages. Fast members take over the
    averages of slow ones, so the depth is lower only if all uplinks are slow.

    Args:
        timeout: of the exchange; infinite if the user has not set one.
    """
    uplink = fmean(seen.uplinks.values() or [math.inf])
    return max(MIN_AVERAGE_DEPTH, sendable_depth(layout, uplink, timeout))


def sendable_depth(layout: Layout, uplink: float, timeout: float) -> int:
    """Return the most layers that an uplink sends well within a deadline; at least one.

    Leads request all layers that are offered. Even those that come too late block the link, and
    their owner's requests for the averages wait behind them. It would be late in the next round.

    Args:
        timeout: as in ``affordable_depth``.
    """
    depth = layout.num_layers
    if not layout.compression.progressive_share:
        share = EXACT_SHARE * timeout * uplink / exact_bytes(layout)
        while depth > 1 and layout.compression.layers.shares[depth] > share:
            depth -= 1
    return depth


def depth_worth_offering(
    seen: Observations, layout: Layout, uplink: float, training_seconds: float
) -> int:
    """Return the most layers that an owner offers beside members with faster uplinks.

    Leads wait for ``MIN_AVERAGE_DEPTH`` even on a far slower uplink. Further layers for one lead
    would then be in the way of those that another lead waits for.

    So few layers may not suffice to correct a reported uplink that is too low. A probe alone thus
    sets no limit, and a higher rate in the last round lifts it.
    """
    if layout.compression.progressive_share or not seen.counted_depths:
        return layout.num_layers
    shares = layout.compression.layers.shares
    usual_uplink = median_low(seen.uplinks.values() or [uplink])
    usual = shares[USUAL_DEPTH] * exact_bytes(layout) / usual_uplink
    needed = shares[MIN_AVERAGE_DEPTH] * exact_bytes(layout) / max(uplink, seen.uplink)
    is_far_slower = needed > FAR_SLOWER * max(spare_seconds(training_seconds), usual)
    return MIN_AVERAGE_DEPTH if is_far_slower else layout.num_layers


def choose_layers(
    seen: Observations,
    layout: Layout,
    round: int,
    last: LastRound | None,
    most: int = EXACT,
    *,
    has_deadline: bool = False,
) -> Choice[Sequence[int]]:
    """Return the depths at which an update's files of layers end. It has exact files too.

    It has no layers if leads are sure to take the exact files.

    Args:
        last: None before the last round.
        most: the least of ``affordable_depth``, ``sendable_depth`` and ``depth_worth_offering``.
        has_deadline: whether a lead may have to average before the exact files have arrived.
    """
    if layout.compression.progressive_share == 1 and not has_deadline:
        return Choice([], choose_layers, ASKED)
    counted = seen.counted_depths
    is_asked = bool(layout.compression.progressive_share)
    depths = _file_depths(min(most, layout.num_layers), counted)
    has_counted = len(counted) == len(layout.chunks)
    if has_counted and seen.quick_round == round - 1 and not is_asked:
        return Choice([], choose_layers, "the round before was quick, and not lossy")
    if (
        last is not None
        and layout.num_layers in depths
        and _can_omit_last_layers(layout, last, has_counted)
    ):
        return Choice([], choose_layers, "the last round is exact, and its uplink allows that")
    if is_asked:  # leads wait for all layers
        return Choice(sorted({*depths, layout.num_layers}), choose_layers, ASKED)
    if most < layout.num_layers:
        reason = "more layers would take the uplinks too long"
    elif not counted:
        reason = "it has not seen yet what the links deliver"
    elif median_low(counted) == EXACT and seen.was_exact_slow:
        reason = "slow links or a late site made an earlier round too long"
    elif median_low(counted) == EXACT:
        reason = "it does not know whether exact values are quick enough"
    else:
        reason = f"its last update counted with {median_low(counted)} layers"
    return Choice(depths, choose_layers, reason)


def _can_omit_last_layers(layout: Layout, last: LastRound, has_counted: bool) -> bool:
    if last.is_timeout_set and not has_counted:
        return False  # a probe alone is too little to risk the update on
    share = SAFE_SHARE if last.is_timeout_set else EXACT_SHARE
    return layout.spec.nbytes <= share * last.seconds * min(last.uplink, last.downlink)


def _file_depths(num_layers: int, counted: Collection[int]) -> Sequence[int]:
    """Return depths around those that have counted last.

    Each file costs messages, so layers share one where a lead is unlikely to stop between them. On
    a slow link, layers far beyond those that count would only be in the way of the averages.
    """
    if not counted:
        return range(1, num_layers + 1)
    usual = min(median_low(counted), num_layers)
    least, most = max(1, usual - DEPTH_MARGIN), min(usual + DEPTH_MARGIN, num_layers)
    return sorted({least, most}) if usual == num_layers else range(least, most + 1)
