"""Lets a peer on a slow link download the rest of the others' result after the deadline.

A peer that merged less than the others would get a model of its own. Layers are so much smaller
than a model that a link may carry them in every round, and yet never bring the common model. The
peer would then keep its own model for good, and its updates would teach the others next to nothing.
"""

from __future__ import annotations

import math

from p2pfl_torrent.core.exchange.round_clock import RoundClock

MOST_ROUNDS = 2  # the others keep the files of a round for so many further ones by default


class Overtime:
    """The time for which one round stays open at this peer after its deadline.

    Attributes:
        until: when it ends at the latest; infinite until it has begun.
    """

    def __init__(self) -> None:
        self.until = math.inf
        self._began_at = math.inf

    @property
    def has_begun(self) -> bool:
        """Whether the round has stayed open after its deadline. It is not extended after that."""
        return self.until < math.inf

    def poll(self, clock: RoundClock, now: float) -> bool:
        """Return whether a round that lacks a part of the others' result may stay open.

        The first call after the deadline begins the overtime. It lasts ``MOST_ROUNDS`` times as
        long as the round has so far, so a holder that never sends cannot stall this peer.
        """
        if clock.is_over(now) and not self.has_begun:
            self._began_at = now
            self.until = now + MOST_ROUNDS * (now - clock.began_at)
        return now < self.until

    def seconds(self, now: float) -> float:
        """Return how long it has lasted."""
        return max(0.0, now - self._began_at)
