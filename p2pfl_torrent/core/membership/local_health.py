"""Measures whether this peer itself is too slow to judge others.

On an overloaded machine, answers arrive after their timeouts, so that all other peers seem dead.
More probes and suspicions would add to the load, until no request succeeds at all. A peer that
notices that its own timer fires late therefore waits longer for answers, and does its periodic work
less often. It does so the more if most of its requests time out, whichever peer they go to. This is
the local health multiplier of Lifeguard (Dadgar, Hashimoto and Phillips 2018). Timeouts alone do
not raise it, because they also happen in a network partition.
"""

from collections import deque
from statistics import median_low

MAX_MULTIPLIER = 8.0  # as in Lifeguard
OVERLOADED = 2.0
"""From this multiplier on, a peer does not blame the network for a silence."""

NUM_RECENT_REQUESTS = 8
"""If most of the latest requests timed out, this peer is probably the slow one."""

RISE = 1.25  # factor for each request that times out, while most do
FALL = 0.8  # factor for each request that is answered in time
MIN_LATENESS = 1.6  # average tick interval, over the planned one, from which timeouts count
LATENESS_PER_UNIT = 3.0  # the same ratio for which the multiplier rises by one
SMOOTHING = 4  # ticks over which the interval is averaged

NUM_RECENT_TICKS = 8  # of whose delays the median counts, so that single long computations do not
DELAY_PER_UNIT = 0.02
"""The usual delay of a tick, in seconds, for which the multiplier rises by one.

The process waits that long for a core each time that it wakes, and two peers wake about a hundred
times for a new connection and a request.
"""


class LocalHealth:
    """The local health multiplier, from 1 for a peer that keeps up."""

    def __init__(self) -> None:
        self._recent: deque[bool] = deque(maxlen=NUM_RECENT_REQUESTS)
        self._delays = deque([0.0] * NUM_RECENT_TICKS, maxlen=NUM_RECENT_TICKS)
        self._usual_delay = 0.0
        self._timeout_factor = 1.0
        self._lateness = 1.0

    @property
    def multiplier(self) -> float:
        """The factor by which timeouts and intervals are extended, from 1 to ``MAX_MULTIPLIER``."""
        return min(MAX_MULTIPLIER, max(self._backlog, self._usual_delay / DELAY_PER_UNIT))

    @property
    def is_failing(self) -> bool:
        """Whether this peer is so far behind that even its broken connections prove nothing."""
        return self._backlog >= OVERLOADED

    @property
    def is_late(self) -> bool:
        """Whether this peer's ticks have recently been late."""
        return self._lateness >= MIN_LATENESS

    @property
    def _backlog(self) -> float:
        timeout_factor = self._timeout_factor if self.is_late else 1.0
        return max(timeout_factor, self._lateness / LATENESS_PER_UNIT)

    def request_finished(self, in_time: bool) -> None:
        """Record that a request to any peer was answered in time, or not."""
        self._recent.append(in_time)
        if in_time:
            self._timeout_factor = max(1.0, self._timeout_factor * FALL)
        elif (
            len(self._recent) == NUM_RECENT_REQUESTS and 2 * sum(self._recent) < NUM_RECENT_REQUESTS
        ):
            self._timeout_factor = min(MAX_MULTIPLIER, self._timeout_factor * RISE)

    def record_tick(self, gap: float, pause: float) -> None:
        """Record a tick.

        Args:
            gap: seconds since the last tick.
            pause: seconds planned between two ticks.
        """
        lateness = min(gap / pause, MAX_MULTIPLIER * LATENESS_PER_UNIT)
        self._lateness = max(1.0, self._lateness + (lateness - self._lateness) / SMOOTHING)
        self._delays.append(gap - pause)
        self._usual_delay = median_low(self._delays)
