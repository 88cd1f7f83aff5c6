"""Estimates how long an exchange takes on a given link, and the timeout that it needs."""

import math

HEADROOM = 1.25  # for protocol overhead, and for links that are not always at their best rate

SENT_COPIES = 2.0
"""How often a slow peer sends its update without leads: neighbours request some of the same chunks,
and chunks of other owners."""


def exchange_seconds(update_bytes: float, updates: float, rate: float) -> float:
    """Seconds in which a link can receive the updates of a round.

    Args:
        updates: number of updates to receive, such as one from each other member.
        rate: bytes per second that the link can receive.
    """
    return update_bytes * updates / rate


def round_seconds(
    sending: float, receiving: float, collect_share: float | None, lag: float = 0.0
) -> float:
    """Return the deadline that the slowest link needs, without headroom.

    Args:
        sending: seconds in which it sends its update once.
        receiving: seconds in which it receives a round's updates or, with leads, the averages.
        collect_share: ``federate.collect_share`` in a mode with leads; else None.
        lag: seconds of the deadline that pass before all peers have trained.
    """
    if collect_share is None:
        return lag + max(SENT_COPIES * sending, receiving)
    # The others begin a round while the slow peer still receives the last one's averages.
    return (receiving + lag + sending) / collect_share


def least_timeout(seconds: float) -> float:
    """The lowest sensible ``bittorrent.timeout`` in seconds, for exchanges of this duration.

    Includes some headroom, and is rounded up to two digits.
    """
    wanted = max(1.0, seconds * HEADROOM)
    step = 10.0 ** (math.floor(math.log10(wanted)) - 1)
    return round(math.ceil(round(wanted / step, 6)) * step, 6)
