"""Which uplink a member reports."""

import math
from bisect import bisect_left
from itertools import accumulate, pairwise
from statistics import median

from p2pfl_torrent.core.adaptation.choice import Choice, describe_rate
from p2pfl_torrent.core.adaptation.observations import Observations
from p2pfl_torrent.core.adaptation.time_rules import FAR_SLOWER, LATENCY, MIN_SPARE_SECONDS
from p2pfl_torrent.core.model.chunking import Layout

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
