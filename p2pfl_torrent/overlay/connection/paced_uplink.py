"""Slows the sending of one process down, so that the demo can show a slow link without root.

This is no setting of a peer. To try a program on slow links, use the testnet.
"""

import math
import os

VARIABLE = "_P2PFL_TORRENT_PACED_UPLINK"  # bytes per second


class PacedUplink:
    """A link that all connections share, and that carries their frames one after the other."""

    def __init__(self, rate: float) -> None:
        self._rate = rate
        self._free_at = -math.inf

    def reserve(self, size: int, now: float) -> float:
        """Queue some bytes, and return when they will have passed the link."""
        self._free_at = max(now, self._free_at) + size / self._rate
        return self._free_at


UPLINK = PacedUplink(float(os.environ[VARIABLE])) if VARIABLE in os.environ else None
"""This process's link, if the demo has slowed it down."""
