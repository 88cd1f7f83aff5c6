"""Estimates how long an exchange takes on a given link, and the timeout that it needs."""

from __future__ import annotations

import math

HEADROOM = 1.25  # for protocol overhead, and for links that are not always at their best rate


def exchange_seconds(update_bytes: float, updates: float, rate: float) -> float:
    """Seconds in which a link can receive the updates of a round.

    Args:
        updates: number of updates to receive, such as one from each other member.
        rate: bytes per second that the link can receive.
    """
    return update_bytes * updates / rate


def least_timeout(seconds: float) -> float:
    """The lowest sensible ``bittorrent.timeout`` in seconds, for exchanges of this duration.

    Includes some headroom, and is rounded up to two digits.
    """
    wanted = max(1.0, seconds * HEADROOM)
    step = 10.0 ** (math.floor(math.log10(wanted)) - 1)
    return round(math.ceil(round(wanted / step, 6)) * step, 6)
