"""The rules by which a peer adapts to the links, with all their numbers.

An update should count with its first tenth, ``USUAL_DEPTH``. It is exact if that costs little time,
or if layers would lose work for good. It is shallower if its owner is far slower than the others.
Members with faster uplinks lead more chunks.

Every function here is pure. A ``Choice`` names the function that has made it, and the run's report
shows that name.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate, pairwise
from statistics import fmean, median, median_low
from typing import Generic, NamedTuple, TypeVar

from p2pfl_torrent.core.adaptation.observations import Arrival, ChunkArrivals, Observations
from p2pfl_torrent.core.model.chunking import Layout
from p2pfl_torrent.core.model.depths import EXACT, MIN_AVERAGE_DEPTH, USUAL_DEPTH
from p2pfl_torrent.core.peers import PeerId

T = TypeVar("T")


@dataclass(frozen=True)
class Choice(Generic[T]):
    """The result of a rule.

    Attributes:
        reason: completes the sentence "It was chosen because ...".
    """

    value: T
    rule: Callable[..., object]
    reason: str


def describe_rate(rate: float) -> str:
    """Return bytes per second in Mbit/s, with three digits."""
    return f"{float(f'{8e-6 * rate:.3g}'):g} Mbit/s"


# --- time ----------------------------------------------------------------------------------------

MIN_SPARE_SECONDS = 1.0  # a shorter time may be all latency
SPARE_SHARE = 0.05  # of the training time; with the way back, an exchange gets a tenth
CODINGS = 1.5  # each way: layers cost an update's coding at its owner, its leads and its checkers
FAR_SLOWER = 1.5  # times the seconds that the median member needs
EXACT_SHARE = 0.25  # of the time until the deadline; checking and spreading take as long again each
SPREAD_SHARE = 2 * EXACT_SHARE  # of that time, in which exact values should reach every member


def spare_seconds(training_seconds: float) -> float:
    """Return for how long updates may be sent without making a round noticeably longer."""
    return max(MIN_SPARE_SECONDS, SPARE_SHARE * training_seconds)


def exact_seconds(seen: Observations, training_seconds: float) -> float:
    """Return how long exact values may take one way, for layers not to be worth their coding."""
    return spare_seconds(training_seconds) + CODINGS * seen.coding_seconds


def was_quick(seen: Observations, training_seconds: float, exchange_seconds: float) -> bool:
    """Whether an exact exchange was so short that layers would not have paid."""
    return exchange_seconds <= 2 * exact_seconds(seen, training_seconds)


def estimate_downlink(received: int, seconds: float) -> int:
    """Return the rate at which averages have arrived; 0 if they came too soon to tell."""
    seconds -= MIN_SPARE_SECONDS  # delays do not grow with the depth
    return max(1, round(received / max(seconds, 1e-3))) if seconds > 0 else 0


# --- downlinks -----------------------------------------------------------------------------------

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


def exact_bytes(layout: Layout) -> int:
    """Return the bytes to which the shares of layers refer: four for each value."""
    return 4 * max(1, sum(tensor.size for tensor in layout.spec.tensors))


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


# --- the uplink that a member reports ------------------------------------------------------------

FAST_MODEL_SECONDS = 2.0  # uplinks that send the model within this time count as equally fast
FAST_LEAD_SECONDS = 0.05  # the same with a coarse cut, whose few leads each send several models
LEAST_CHANGE = 1.25  # times the reported rate; a smaller change may be noise
MOST_RISE = 2.0  # in a round, times the reported or the median rate; only with a coarse cut
OUTLIER_SHARE = 1 / 3  # of the bytes may go to slow receivers, at less than this share of the rate
DISTRUST_ROUNDS = 10  # after lowering a rate; a link may be fast only for its first megabytes
LEAST_TIMED_BYTES = 48 << 10  # fewer arrive in a few packets each, which show no rate


def fastest_uplink(layout: Layout) -> int:
    """Return the highest rate that a member reports."""
    return int(layout.spec.nbytes / (FAST_LEAD_SECONDS if layout.is_coarse else FAST_MODEL_SECONDS))


def is_fast(layout: Layout, uplink: float) -> bool:
    """Whether a reported uplink is too fast to be measured well, so the link may be far faster."""
    return LEAST_CHANGE * uplink * FAST_MODEL_SECONDS >= layout.spec.nbytes


def estimate_uplink(seen: Observations, uploaded: int) -> int:
    """Return the bytes of all bursts over the time in which any went on; 0 if it is unknown.

    Times with a far lower rate than most bytes had are left out: a receiver was the limit then.

    Args:
        uploaded: all bytes that were sent in the last round, also those in no burst.
    """
    bursts = [burst for of_member in seen.bursts.values() for burst in of_member]
    if sum(burst.size for burst in bursts) <= OUTLIER_SHARE * uploaded:
        return 0
    steps = [(ended - seconds, size / seconds) for size, seconds, ended in bursts]
    steps += [(ended, -size / seconds) for size, seconds, ended in bursts]
    times, changes = zip(*sorted(steps), strict=True)
    periods = sorted(zip(accumulate(changes), pairwise(times), strict=False))  # the slowest first
    sent = list(accumulate(rate * (end - begin) for rate, (begin, end) in periods))
    reached: float = periods[bisect_left(sent, OUTLIER_SHARE * sent[-1])][0]
    busy = [
        (rate, end - begin) for rate, (begin, end) in periods if rate >= OUTLIER_SHARE * reached
    ]
    size, seconds = sum(rate * time for rate, time in busy), sum(time for _, time in busy)
    return max(1, int(size / seconds))


def choose_uplink(
    seen: Observations, layout: Layout, reported: int, round: int
) -> Choice[int] | None:
    """Return the rate to report; None to keep the reported one.

    A link that was idle for most of the exchange may be faster than it looks, and has held up
    nobody, so its rate is not lowered. Nor is that of a link whose receivers were the limit.
    """
    if not seen.uplink:
        return None
    rate = min(seen.uplink, fastest_uplink(layout))
    if layout.is_coarse:  # a few pieces may arrive at once, and their sender would lead all chunks
        usual = median(seen.uplinks.values() or [reported])
        rate = min(rate, int(MOST_RISE * max(reported, usual)))
    timed = sum(burst.size for each in seen.bursts.values() for burst in each)
    seconds = timed / seen.uplink
    is_credible = timed >= LEAST_TIMED_BYTES or seen.exchange_seconds <= LATENCY
    is_trusted = is_credible and round > seen.lowered_in + DISTRUST_ROUNDS
    if seconds < MIN_SPARE_SECONDS and not is_trusted:
        rate = min(rate, _least_uplink(timed))
    was_busy = seconds >= max(MIN_SPARE_SECONDS, seen.exchange_seconds / 2)
    may_fall = was_busy and not _were_receivers_the_limit(seen, reported, seconds)
    if rate > LEAST_CHANGE * reported or (may_fall and LEAST_CHANGE * rate < reported):
        reason = f"its transfers arrived at {describe_rate(seen.uplink)}"
        return Choice(rate, choose_uplink, f"{reason}, not {describe_rate(reported)}")
    return None


def _least_uplink(timed: int) -> int:
    """Return the rate that a link has at least if its bursts were too short to be measured.

    After a jam, a member offers few layers and leads nothing. Its bursts stay short, so without
    this bound it would keep the jam's rate, and its updates would stay shallow for good.
    """
    return int(min(timed, LEAST_TIMED_BYTES) / MIN_SPARE_SECONDS)


def _were_receivers_the_limit(seen: Observations, reported: int, busy_seconds: float) -> bool:
    """Whether slow receivers explain the time for which this peer's link has looked busy.

    A link that is the limit delays all its receivers, also those whose uplinks are as fast as it is
    reported to be. And a receiver gets little more than the rate of its own uplink from any sender:
    its requests wait behind its own update, and its downlink may be as slow.
    """
    uplinks = {member: seen.uplinks.get(member, math.inf) for member in seen.bursts}
    waited = {member: sum(each.seconds for each in seen.bursts[member]) for member in uplinks}
    fast = [waited[member] for member, rate in uplinks.items() if FAR_SLOWER * rate >= reported]
    if fast and sum(fast) < OUTLIER_SHARE * busy_seconds:
        return True
    explained = sum(
        each.size / uplinks[member] for member in uplinks for each in seen.bursts[member]
    )
    return sum(waited.values()) < FAR_SLOWER * explained


# --- who leads -----------------------------------------------------------------------------------
# All members must get the same result, so these numbers belong to the protocol (specs/reduce.md).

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


def deep_enough(depths: Mapping[T, int]) -> Collection[T]:
    """Return the updates that have counted deep enough, or all if most have not."""
    deep = [update for update, depth in depths.items() if depth >= PUNCTUAL_DEPTH]
    return deep if 2 * len(deep) >= len(depths) else depths


def order_delegates(members: Sequence[PeerId], uplinks: Mapping[PeerId, int]) -> tuple[PeerId, ...]:
    """Return a committee of delegates with those last whose uplinks are far slower."""
    enough = SLOW_UPLINK_RATIO * max((uplinks[peer] for peer in members), default=0)
    return tuple(sorted(members, key=lambda peer: -min(enough, uplinks[peer])))


# --- what an owner offers to leads ---------------------------------------------------------------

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
    seen: Observations, layout: Layout, round: int, last: LastRound | None, most: int = EXACT
) -> Choice[Sequence[int]]:
    """Return the depths at which an update's files of layers end. It has exact files too.

    It has no layers if leads are sure to take the exact files.

    Args:
        last: None before the last round.
        most: the least of ``affordable_depth``, ``sendable_depth`` and ``depth_worth_offering``.
    """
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


# --- what a lead takes ---------------------------------------------------------------------------

QUICK_SLACK = 2.0  # exact files may arrive this many times as fast as the small files of layers
EXACT_PATIENCE = 2 * QUICK_SLACK  # times the allowed seconds; giving up wastes what has arrived
SLOW_DOWNLOAD = 3.0  # times the seconds of collecting, in which all members should get the averages
FOLLOW_SECONDS = 0.5  # after an update's first file; some round trips, which its other layers need
SHALLOW_PATIENCE = 10.0  # seconds for ``MIN_AVERAGE_DEPTH``; as long as the training, if longer
ASKED = "chunk.progressive_share asks for that"


class ExactFiles(NamedTuple):
    """The exact files that a lead fetches after the layers, and for how many seconds at most.

    Attributes:
        are_needed: whether layers would lose work. Half of the files then make an exact average.
    """

    of: Sequence[Arrival] = ()
    seconds: float = 0.0
    are_needed: bool = False


def layers_end(chunk: ChunkArrivals, seen: Observations) -> float:
    """Return when a lead stops waiting for layers. It waits for the first file of every update.

    It waits longer for an update that is still so shallow that it would teach the model little.
    """
    slow = [each for each in chunk.all if not each.has_ended]
    if not slow:
        return -math.inf
    if chunk.layout.compression.progressive_share or any(each.first == math.inf for each in slow):
        return math.inf
    patience = max(spare_seconds(chunk.training_seconds), FAR_SLOWER * _usual_seconds(chunk))
    if any(each.depth < MIN_AVERAGE_DEPTH for each in slow):
        patience = max(patience, SHALLOW_PATIENCE, chunk.training_seconds)
    # A busy processor alone can delay layers by as long as their coding took.
    allowed = max(each.began for each in slow) + max(patience, seen.coding_seconds)
    # After a short outage, the first file is late, but the others are just behind it.
    return max(allowed, max(each.first for each in slow) + FOLLOW_SECONDS)


def idle_from(chunk: ChunkArrivals) -> float:
    """Return from when a lead that waits for a late member takes the links to be idle.

    It fetches exact files then, so that the average can be exact even if that member never comes.
    """
    longest = max(each.ended - each.began for each in chunk.all)  # other leads may be slower
    ended = max(each.ended for each in chunk.all)
    return ended + max(spare_seconds(chunk.training_seconds), longest)


def can_all_take_exact(chunk: ChunkArrivals, seen: Observations, late: Iterable[PeerId]) -> bool:
    """Whether exact averages suit also the members whose updates are missing.

    A member may be late because of its link, and not its training. It could never catch up with
    exact averages, and so would be late in every further round.
    """
    uplink = min((seen.uplinks.get(member, math.inf) for member in late), default=math.inf)
    sending = 0.0 if is_fast(chunk.layout, uplink) else chunk.layout.spec.nbytes / uplink
    allowed = QUICK_SLACK * exact_seconds(seen, chunk.training_seconds)
    return max(sending, _download_seconds(chunk)) <= allowed


def choose_exact_files(
    chunk: ChunkArrivals,
    seen: Observations,
    seconds_left: float,
    *,
    has_layers: bool,
    timeout: float = math.inf,
) -> Choice[ExactFiles] | None:
    """Decide whether an average should be exact; None if the layers have to arrive first.

    Where exact files are needed, the manifests alone decide. The time that layers take says nothing
    then, since they share the links with the exact files for other leads.

    Args:
        seconds_left: the length of the exchange to plan for.
        timeout: the exchange timeout, if it is set. Slower files would only fill the link.
    """
    layout, loss = chunk.layout, _lasting_loss(chunk)
    full = [e for e in chunk.others if e.last_layer >= layout.num_layers and EXACT in e.offered]
    if layout.compression.asked_depth == EXACT:
        return Choice(ExactFiles(full, math.inf), choose_exact_files, ASKED)
    sending = layout.spec.nbytes / fmean(seen.uplinks.values() or [math.inf])
    spreading = max(sending, _download_seconds(chunk))
    is_in_time = spreading < min(SPREAD_SHARE * seconds_left, timeout)
    is_possible = 2 * len(full) >= len(chunk.others) and is_in_time
    if loss and is_possible:
        files = ExactFiles(full, EXACT_SHARE * seconds_left, are_needed=True)
        return Choice(files, choose_exact_files, loss)
    if not has_layers:
        return None
    allowed = exact_seconds(seen, chunk.training_seconds)
    if layout.compression.progressive_share:
        obstacle = ASKED
    elif len(full) < len(chunk.others):
        obstacle = "a member's link is too slow even for all layers"
    else:
        obstacle = _why_too_slow(chunk, seen, allowed)
    if not obstacle:
        files = ExactFiles(full, EXACT_PATIENCE * allowed)
        return Choice(files, choose_exact_files, "the links are fast enough")
    if loss:
        obstacle = f"exact values would take too long, although {loss}"
    return Choice(ExactFiles(), choose_exact_files, obstacle)


def explain_average(planned: Choice[ExactFiles] | None, *, is_exact: bool) -> Choice[bool]:
    """Return why an average is exact or not, given the result of ``choose_exact_files``."""
    if planned is not None and bool(planned.value.of) == is_exact:
        reason = planned.reason
    elif is_exact:
        reason = "the exact values were there when collecting ended"
    elif planned is None:
        reason = "collecting ended while an update was still missing"
    else:
        reason = "the exact values were requested, but did not arrive in time"
    return Choice(is_exact, choose_exact_files, reason)


def _lasting_loss(chunk: ChunkArrivals) -> str:
    """Return why layers would lose what no later round brings back; empty if they would not."""
    if chunk.is_last_round:
        return "it is the last round"
    if len({each.manifest.header.base_hash for each in chunk.all}) > 1:
        return "members have trained from different weights"
    if any(each.manifest.needs.is_jump for each in chunk.all):
        return "a member's weights have changed far more than usual"
    return ""


def _why_too_slow(chunk: ChunkArrivals, seen: Observations, allowed: float) -> str:
    """Return what shows that exact files need more than some seconds; empty if nothing does.

    A busy processor makes links look slow, so the estimates get some slack, until exact files have
    really been too slow.
    """
    if 2 * sum(each.last_layer == EXACT for each in chunk.others) > len(chunk.others):
        return ""  # most owners have left out their layers, and the rest wait behind exact files
    slack, busy = (1.0, 0.0) if seen.was_exact_slow else (QUICK_SLACK, seen.coding_seconds)
    uplink = min(seen.uplinks.get(each.manifest.owner, math.inf) for each in chunk.all)
    if seen.uplink and seen.lowered_in == chunk.all[0].manifest.round:
        uplink = min(uplink, seen.uplink)  # its lower report holds only from the next round on
    needed = chunk.layout.spec.nbytes / uplink * len(chunk.others) / len(chunk.all)
    if needed > allowed + busy and not is_fast(chunk.layout, uplink):
        return f"on the slowest uplink, {describe_rate(uplink)}, {_exceeds(needed, allowed)}"
    needed = max((_seconds_by_layers(chunk.layout, each, busy) for each in chunk.others), default=0)
    if needed == math.inf:
        return "a member's link is too slow even for all layers"
    if needed > slack * allowed:
        return f"at the pace of the layers, {_exceeds(needed, allowed)}"
    return ""


def _exceeds(needed: float, allowed: float) -> str:
    return (
        f"exact values would take {needed:.1f} s, and with this round's training and coding time "
        f"only {allowed:.1f} s are allowed"
    )


def _seconds_by_layers(layout: Layout, arrival: Arrival, busy: float) -> float:
    """Estimate the time for an exact file from that of the layers after the first file.

    Args:
        busy: seconds by which the processor alone may have delayed them.
    """
    layers = [depth for depth in arrival.offered if depth != EXACT]
    if len(layers) < 2:
        return 0.0
    shares = layout.compression.layers.shares
    return (arrival.ended - arrival.first - busy) / (shares[layers[-1]] - shares[layers[0]])


def choose_average_depth(chunk: ChunkArrivals, spread_seconds: float, most: int) -> Choice[int]:
    """Return the depth of an average that is not exact. It is lower for a slow downlink.

    Fewer layers keep a slow member from starting the next round late. So the last round keeps them
    all: what it rounds away is lost from the final model.

    Args:
        spread_seconds: the part of the exchange window after collecting.
        most: the result of ``affordable_depth``.
    """
    compression = chunk.layout.compression
    usual = depth = max(MIN_AVERAGE_DEPTH, chunk.layout.num_layers)
    if not (compression.progressive_share or chunk.is_last_round):
        collecting = max(spare_seconds(chunk.training_seconds), _usual_seconds(chunk))
        allowed = min(SLOW_DOWNLOAD * collecting, SPREAD_SHARE * spread_seconds)
        exact = _download_seconds(chunk)
        while depth > MIN_AVERAGE_DEPTH and compression.layers.shares[depth] * exact > allowed:
            depth -= 1
    if most < depth:
        reason = "the uplinks would not carry more by the deadline"
        return Choice(most, choose_average_depth, reason)
    reason = "a member's downlink would hold up the round with more" if depth < usual else ""
    return Choice(depth, choose_average_depth, reason)


def _usual_seconds(chunk: ChunkArrivals) -> float:
    """Return the time in which half of the other members have delivered all layers."""
    seconds = [
        each.ended - each.began if each.last_layer >= chunk.layout.num_layers else math.inf
        for each in chunk.others
    ]
    return median_low(seconds or [math.inf])


def _download_seconds(chunk: ChunkArrivals) -> float:
    """Estimate how long the member with the slowest downlink needs for exact averages."""
    return chunk.layout.averages.spec.nbytes / chunk.downlink


# --- how a checker gets what the lead has taken --------------------------------------------------

FAST_UPLINK_RATIO = 2.0  # times the median; such a member can send more than its own update
MAX_SPARE_SECONDS = 10.0  # for which only a lead is asked for a file that its owner has too


def has_spare_uplink(lead: Candidate) -> bool:
    """Whether a lead forwards each layer as it arrives. Others do so once they have collected."""
    return lead.weight >= FAST_UPLINK_RATIO


def sends_own_copies(owner: Candidate, lead: Candidate) -> bool:
    """Whether a checker requests a file from its owner first, and not from the lead.

    The copies then use all connections, and are ahead of the averages on each. So they are checked
    while the averages spread.
    """
    return owner.tier == REGULAR and LEAST_CHANGE * owner.weight >= lead.weight


def seconds_without_owner(grace_period: float) -> float:
    """Return for how long a checker spares an owner, whose uplink may be slow."""
    return min(MAX_SPARE_SECONDS, grace_period / 2)


# --- the mode swarm, in which every member fetches whole updates ---------------------------------

LATENCY = 0.5  # seconds for manifests and announcements, which do not grow with the depth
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
        reason = _exceeds(needed, min(spare, limit))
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
