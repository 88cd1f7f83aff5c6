"""Decides from a sender's rates whether further connections to one peer pay. Pure.

They pay if TCP limits a connection, and not if a link does. Only a trial tells these apart. It
compares the rates of the whole host, since on a full uplink one peer gains what the others lose.
The peer's own gain suffices only if the host has kept further connections to others, which then
crowd out a single one.

A circuit has two hops, and is only as fast as the slower one. So the trial of one hop may show no
gain until the other has further connections too. A hop therefore needs a gain only on a very slow
link. On other links, ``HopLimit`` keeps useless connections from costing much time.
"""

import math
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass
from statistics import fmean

SAMPLE_ROUND_TRIPS = 5
MIN_SAMPLE_SECONDS = 0.4
PAUSE_ROUND_TRIPS = 2  # without a byte, after which a transfer has ended

MIN_TRANSFER = 640 << 10  # bytes; a shorter transfer is over before further connections are open
MIN_RATE = 100_000  # bytes per second; on a slower link, a trial would hold up the main connection

GAIN = 1.3  # factor by which the rate must rise
SLOW_RATE = 2_000_000  # bytes per second; samples below this scatter widely
SLOW_GAIN = 2.5  # the factor for those

FAST_HOP = 500_000  # bytes per second; one such sample shows that a hop's link is not very slow

SAME_RATE = 1.5  # factor within which two rates are taken to have the same limit

SINGLE_SAMPLES = 4  # the latest ones, which give the rate of one connection
STARTING_SAMPLES = 2  # of a trial; they do not count, since new connections begin slowly
TRIAL_SAMPLES = 6  # that count
SLOW_TRIAL_SAMPLES = 2  # that suffice below SLOW_RATE, where a trial delays other messages

TRIAL_PAUSE = 600.0  # seconds after a failed trial; doubles with each
MAX_EARLY_TRIALS = 2
"""Trials that need not wait for that pause, because the rate has fallen to half of the failed
trial's. A new connection is often fast until it loses its first packets."""

REOPEN_PAUSE = 2.0  # seconds between two requests that replace lost connections; doubles with each
MAX_REOPEN_PAUSE = 300.0
REFUSED_PAUSE = 3600.0  # seconds until the next request, if the last one has opened no connection


@dataclass(frozen=True, slots=True)
class Sample:
    """A part of a transfer to one peer.

    Attributes:
        rate: bytes per second that the host has sent meanwhile, on all its long paths.
        own_rate: the part of it that has gone to this peer.
        transfer_bytes: what it has sent to this peer since the transfer began.
        begins_transfer: whether it is the transfer's first sample.
    """

    rate: float
    own_rate: float
    transfer_bytes: int
    begins_transfer: bool = False


class Sampler:
    """Turns the bytes sent to one peer into samples. Transfers that are too short give none."""

    def __init__(self) -> None:
        self._active_at = -math.inf
        self._transfer_bytes = 0
        self._began_at = 0.0  # of the next sample
        self._host_bytes = 0  # at that time
        self._own_bytes = 0  # since then

    def end_pause(self, host_bytes: int, round_trip: float, now: float) -> bool:
        """Begin a new transfer if the last one has ended, and return whether it had.

        Args:
            host_bytes: what the host has sent on all long paths so far.
        """
        if now - self._active_at <= PAUSE_ROUND_TRIPS * round_trip:
            return False
        self._active_at = self._began_at = now
        self._transfer_bytes = self._own_bytes = 0
        self._host_bytes = host_bytes
        return True

    def add(self, size: int, host_bytes: int, round_trip: float, now: float) -> Sample | None:
        """Record that ``size`` bytes were sent, and return the sample that they complete."""
        self._active_at = now
        self._transfer_bytes += size
        self._own_bytes += size
        seconds = now - self._began_at
        if seconds < max(MIN_SAMPLE_SECONDS, SAMPLE_ROUND_TRIPS * round_trip):
            return None
        rate = (host_bytes - self._host_bytes) / seconds
        begins_transfer = self._own_bytes == self._transfer_bytes
        sample = Sample(rate, self._own_bytes / seconds, self._transfer_bytes, begins_transfer)
        self._own_bytes = 0
        self._began_at = now
        self._host_bytes = host_bytes
        return sample


@dataclass(frozen=True, slots=True)
class Situation:
    """The further connections at the time of a sample.

    Attributes:
        has_further: whether any to this peer is open.
        has_lost: whether one has closed since the last request.
        others_have_kept: whether the host has kept some to another peer.
        failed_rates: the host's rates in the trials that have lately failed with other peers.
        is_hop: whether the connections lie between a peer and its relay, and carry circuits.
    """

    has_further: bool
    has_lost: bool
    others_have_kept: bool
    failed_rates: tuple[float, ...] = ()
    is_hop: bool = False


def _mean_rate(samples: Iterable[Sample]) -> float:
    return fmean(sample.rate for sample in samples)


def _mean_own_rate(samples: Iterable[Sample]) -> float:
    return fmean(sample.own_rate for sample in samples)


def pays(single_rate: float, parallel_rate: float) -> bool:
    """Whether further connections have raised a rate enough to be kept."""
    return parallel_rate >= single_rate * (GAIN if parallel_rate >= SLOW_RATE else SLOW_GAIN)


def _is_same_limit(rate: float, other: float) -> bool:
    return rate / SAME_RATE < other < rate * SAME_RATE


class TrialRule:
    """Tries further connections during a long transfer, and keeps them if they pay.

    Attributes:
        is_wanted: whether this side wants further connections, for a trial or for good.
        is_kept: whether a trial has shown that they pay.
    """

    def __init__(self) -> None:
        self.is_wanted = False
        self.is_kept = False
        self._single: deque[Sample] = deque(maxlen=SINGLE_SAMPLES)
        self._trial: list[Sample] = []
        self._is_starting = True  # the first sample has TCP's slow start, and does not count
        self._failed_rate = 0.0  # of the last trial
        self._num_failed = 0
        self._next_trial_at = -math.inf
        self._requested_at = -math.inf
        self._reopen_pause = REOPEN_PAUSE

    def failed_rate(self, now: float) -> float | None:
        """Return the host's rate in the last trial, during the pause after its failure."""
        return self._failed_rate if not self.is_wanted and now < self._next_trial_at else None

    def record(self, sample: Sample, situation: Situation, now: float) -> bool:
        """Record a sample. Returns whether to send ``is_wanted`` to the other side now."""
        if not self.is_wanted:
            return self._record_single(sample, situation, now)
        if not self.is_kept:
            if not situation.has_further:  # they are being opened, or were refused
                self._single.append(sample)
            elif not self._is_slow_start(sample):
                self._trial.append(sample)
            if self._is_trial_over():
                self._end_trial(situation, now)
                return not self.is_kept
        return self._request_again(situation, now)

    def share_failure(self, failed_rate: float, now: float) -> bool:
        """End a trial on a slow uplink that another trial has found full. Returns whether it has.

        The transfer may be over, and then no sample would end the trial before the next round.
        """
        if not self.is_wanted or self.is_kept or failed_rate >= SLOW_RATE:
            return False
        if not _is_same_limit(_mean_rate(self._single), failed_rate):
            return False
        self._fail(failed_rate, now)
        return True

    def _record_single(self, sample: Sample, situation: Situation, now: float) -> bool:
        """Record a sample of one connection, and return whether a trial begins."""
        if self._is_starting:
            self._is_starting = False
            return False
        self._single.append(sample)
        # Connections that the other side has asked for serve a short transfer too.
        is_long = sample.transfer_bytes >= MIN_TRANSFER or situation.has_further
        if not (is_long and self._is_trial_due(situation, now)):
            return False
        self.is_wanted = True
        self._requested_at = now
        return True

    def _is_trial_due(self, situation: Situation, now: float) -> bool:
        rate = _mean_rate(self._single)
        if any(_is_same_limit(rate, failed) for failed in situation.failed_rates):
            return False  # the uplink is full, and that holds for all peers
        has_fallen = (
            len(self._single) == SINGLE_SAMPLES
            and 2 * rate <= self._failed_rate
            and pays(rate, self._failed_rate)
        )
        is_early = has_fallen and self._num_failed <= MAX_EARLY_TRIALS
        return rate >= MIN_RATE and (now >= self._next_trial_at or is_early)

    def _is_slow_start(self, sample: Sample) -> bool:
        """Whether a sample is too early in its transfer to reach the rate of one connection.

        Otherwise the short transfers of rounds with layers would make a trial fail, and the exact
        round that follows them would begin with one connection.
        """
        return sample.begins_transfer and _mean_rate(self._single) >= SLOW_RATE

    def _is_trial_over(self) -> bool:
        counted = self._trial[STARTING_SAMPLES:]
        is_slow = len(counted) >= SLOW_TRIAL_SAMPLES and _mean_rate(counted) < SLOW_RATE
        return is_slow or len(counted) == TRIAL_SAMPLES

    def _end_trial(self, situation: Situation, now: float) -> None:
        counted = self._trial[STARTING_SAMPLES:]
        host_gains = pays(_mean_rate(self._single), _mean_rate(counted))
        peer_gains = pays(_mean_own_rate(self._single), _mean_own_rate(counted))
        is_fast_hop = situation.is_hop and any(each.own_rate >= FAST_HOP for each in self._trial)
        self.is_kept = host_gains or (peer_gains and situation.others_have_kept) or is_fast_hop
        self.is_wanted = self.is_kept
        if not self.is_kept:
            self._fail(_mean_rate(counted), now)

    def _fail(self, rate: float, now: float) -> None:
        self.is_wanted = False
        self._failed_rate = rate
        self._next_trial_at = now + TRIAL_PAUSE * 2**self._num_failed
        self._num_failed += 1
        self._single.clear()
        self._trial.clear()

    def _request_again(self, situation: Situation, now: float) -> bool:
        """Record a request for missing connections if one is due, and return whether it is."""
        if situation.has_lost and now >= self._requested_at + self._reopen_pause:
            self._reopen_pause = min(MAX_REOPEN_PAUSE, 2 * self._reopen_pause)
        elif situation.has_further or now < self._requested_at + REFUSED_PAUSE:
            return False
        self._requested_at = now
        return True
