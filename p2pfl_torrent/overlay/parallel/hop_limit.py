"""Limits what the further connections of a hop have in flight while its link is full.

A hop keeps further connections even without a gain, see ``trial_rule``. On a full link they would
overflow its queue, and each lost packet would hold up a whole circuit.
"""

import math
from collections import deque

FAST_LINK = 4_000_000  # bytes per second from which an overflow costs little
QUICK_PING = 2.0  # shortest round trips; a ping that takes longer has waited in a queue
ROUND_TRIPS_IN_FLIGHT = 1.5  # as long as an acknowledgement takes without any queue
NUM_SAMPLES = 7  # the latest ones, which give the rate and the duration of pings


class HopLimit:
    """Follows the samples of one hop.

    Attributes:
        max_bytes: that its further connections may leave unacknowledged.
    """

    def __init__(self) -> None:
        self.max_bytes = math.inf
        self._rates: deque[float] = deque(maxlen=NUM_SAMPLES)
        self._pings: deque[float] = deque(maxlen=NUM_SAMPLES)

    def record(self, rate: float, ping: float, round_trip: float) -> None:
        """Record a sample's bytes per second, and the latest and shortest round trip in seconds."""
        self._rates.append(rate)
        self._pings.append(ping)
        peak = max(self._rates)
        num_quick = sum(each <= QUICK_PING * round_trip for each in self._pings)
        is_full = peak < FAST_LINK and num_quick <= 1  # a transfer's first ping meets no queue
        self.max_bytes = ROUND_TRIPS_IN_FLIGHT * round_trip * peak if is_full else math.inf
