"""Limits how many events about peers that are not members are reported.

Each time such a peer connects, breaks the protocol and is dropped, the logs grow by a few hundred
bytes, and it can return at once under a new identity.
"""

from collections.abc import Container

from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.user_events import (
    BlockRefused,
    EdgeChanged,
    PeerDropped,
    PeerEvent,
)
from p2pfl_torrent.overlay.limits import TokenBuckets

EVENT_BURST = 1000  # events about non-members that are reported and logged, in a burst
EVENTS_PER_SECOND = 1.0  # of all non-members together: at most some 30 MB of log a day


class EventRateLimiter:
    """Decides whether to report an event."""

    def __init__(self) -> None:
        self._buckets = TokenBuckets(EVENTS_PER_SECOND, EVENT_BURST)

    def allows(self, event: PeerEvent, members: Container[PeerId], now: float) -> bool:
        """Whether to report an event. Only events about non-members are limited to a rate."""
        if isinstance(event, EdgeChanged):
            about = event.neighbour
        elif isinstance(event, PeerDropped):
            about = event.peer
        elif isinstance(event, BlockRefused):
            about = event.sender
        else:
            return True
        return about in members or self._buckets.take("strangers", now)
