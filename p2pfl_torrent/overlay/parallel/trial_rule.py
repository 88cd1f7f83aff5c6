"""Decides from a sender's rates whether further connections to one peer pay. Pure.

They pay if TCP limits a connection, and not if a link does. Only a trial tells these apart. It
compares the rates of the whole host, since on a full uplink one peer gains what the others lose.
"""

from __future__ import annotations

import math
from collections import deque
from dataclasses import dataclass
from statistics import fmean

SAMPLE_ROUND_TRIPS = 5
MIN_SAMPLE_SECONDS = 0.4
PAUSE_ROUND_TRIPS = 2  # without a byte, after which a transfer has ended

MIN_TRANSFER = 1 << 20  # bytes; a shorter transfer is over before further connections are open
MIN_RATE = 100_000  # bytes per second; on a slower link, a trial would hold up the main connection

GAIN = 1.3  # factor by which the rate must rise
SLOW_RATE = 2_000_000  # bytes per second; samples below this scatter widely
SLOW_GAIN = 2.5  # the factor for those

SINGLE_SAMPLES = 4  # the latest ones, which give the rate of one connection
STARTING_SAMPLES = 2  # of a trial; they do not count, since new connections begin slowly
TRIAL_SAMPLES = 6  # that count
SLOW_TRIAL_SAMPLES = 3  # that suffice below SLOW_RATE, where a trial delays other messages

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
        transfer_bytes: what it has sent to this peer since the transfer began.
    """

    rate: float
    transfer_bytes: int


class Sampler:
    """Turns the bytes sent to one peer into samples. Transfers that are too short give none."""

    def __init__(self) -> None:
        self._active_at = -math.inf
        self._transfer_bytes = 0
        self._began_at = 0.0  # of the next sample
        self._host_bytes = 0  # at that time

    def end_pause(self, host_bytes: int, round_trip: float, now: float) -> bool:
        """Begin a new transfer if the last one has ended, and return whether it had.

        Args:
            host_bytes: what the host has sent on all long paths so far.
        """
        if now - self._active_at <= PAUSE_ROUND_TRIPS * round_trip:
            return False
        self._active_at = self._began_at = now
        self._transfer_bytes = 0
        self._host_bytes = host_bytes
        return True

    def add(self, size: int, host_bytes: int, round_trip: float, now: float) -> Sample | None:
        """Record that ``size`` bytes were sent, and return the sample that they complete."""
        self._active_at = now
        self._transfer_bytes += size
        seconds = now - self._began_at
        if seconds < max(MIN_SAMPLE_SECONDS, SAMPLE_ROUND_TRIPS * round_trip):
            return None
        sample = Sample((host_bytes - self._host_bytes) / seconds, self._transfer_bytes)
        self._began_at = now
        self._host_bytes = host_bytes
        return sample


def pays(single_rate: float, parallel_rate: float) -> bool:
    """Whether further connections have raised a rate enough to be kept."""
    return parallel_rate >= single_rate * (GAIN if parallel_rate >= SLOW_RATE else SLOW_GAIN)


class TrialRule:
    """Tries further connections during a long transfer, and keeps them if they pay.

    Attributes:
        is_wanted: whether this side wants further connections, for a trial or for good.
    """

    def __init__(self) -> None:
        self.is_wanted = False
        self._is_kept = False
        self._single_rates: deque[float] = deque(maxlen=SINGLE_SAMPLES)
        self._trial_rates: list[float] = []
        self._is_starting = True  # the first sample has TCP's slow start, and does not count
        self._failed_rate = 0.0  # of the last trial
        self._num_failed = 0
        self._next_trial_at = -math.inf
        self._requested_at = -math.inf
        self._reopen_pause = REOPEN_PAUSE

    def record(self, sample: Sample, now: float, *, has_further: bool, has_lost: bool) -> bool:
        """Record a sample. Returns whether to send ``is_wanted`` to the other side now.

        Args:
            has_further: whether any further connection is open.
            has_lost: whether one has closed since the last request.
        """
        if not self.is_wanted:
            return self._record_single(sample, now)
        if not self._is_kept:
            # Without further connections, they are being opened or were refused.
            (self._trial_rates if has_further else self._single_rates).append(sample.rate)
            if (parallel_rate := self._parallel_rate()) is not None:
                self._end_trial(parallel_rate, now)
                return not self._is_kept
        return self._request_again(now, has_further=has_further, has_lost=has_lost)

    def _record_single(self, sample: Sample, now: float) -> bool:
        """Record a sample of one connection, and return whether a trial begins."""
        if self._is_starting:
            self._is_starting = False
            return False
        self._single_rates.append(sample.rate)
        if sample.transfer_bytes < MIN_TRANSFER or not self._is_trial_due(now):
            return False
        self.is_wanted = True
        self._requested_at = now
        return True

    def _is_trial_due(self, now: float) -> bool:
        rate = fmean(self._single_rates)
        has_fallen = (
            len(self._single_rates) == SINGLE_SAMPLES
            and 2 * rate <= self._failed_rate
            and pays(rate, self._failed_rate)
        )
        is_early = has_fallen and self._num_failed <= MAX_EARLY_TRIALS
        return rate >= MIN_RATE and (now >= self._next_trial_at or is_early)

    def _parallel_rate(self) -> float | None:
        """Return the trial's result; None if it needs more samples."""
        rates = self._trial_rates[STARTING_SAMPLES:]
        is_slow = len(rates) == SLOW_TRIAL_SAMPLES and fmean(rates) < SLOW_RATE
        return fmean(rates) if is_slow or len(rates) == TRIAL_SAMPLES else None

    def _end_trial(self, parallel_rate: float, now: float) -> None:
        self.is_wanted = self._is_kept = pays(fmean(self._single_rates), parallel_rate)
        if not self._is_kept:
            self._failed_rate = parallel_rate
            self._next_trial_at = now + TRIAL_PAUSE * 2**self._num_failed
            self._num_failed += 1
            self._single_rates.clear()
            self._trial_rates.clear()

    def _request_again(self, now: float, *, has_further: bool, has_lost: bool) -> bool:
        """Record a request for missing connections if one is due, and return whether it is."""
        if has_lost and now >= self._requested_at + self._reopen_pause:
            self._reopen_pause = min(MAX_REOPEN_PAUSE, 2 * self._reopen_pause)
        elif has_further or now < self._requested_at + REFUSED_PAUSE:
            return False
        self._requested_at = now
        return True
