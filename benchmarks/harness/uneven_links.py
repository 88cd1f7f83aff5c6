"""Simulated links for swarms in which some uplinks are far slower than others."""

import bisect
from collections.abc import Mapping

from p2pfl_torrent.core.peers import PeerId
from simulation import Link, SharedLinks


class UnevenLinks(SharedLinks):
    """Shared links on which a piece that waits at its sender does not hold up the receiver's link.

    With ``SharedLinks``, pieces of fast senders wait behind it. That matters where some uplinks are
    far slower than others. Here each piece takes the first gap on the downlink that is long enough.
    """

    def __init__(self, links: Mapping[PeerId, Link]) -> None:
        super().__init__(links)
        self._busy: dict[PeerId, list[tuple[float, float]]] = {}  # (from, until), sorted

    def _receive(self, peer: PeerId, size: int, earliest: float, now: float) -> float:
        busy = self._busy[peer] = [each for each in self._busy.get(peer, ()) if each[1] > now]
        rate, start = self.links[peer].down, earliest
        for since, until in busy:
            if self._passed_at(peer, rate, start, size) <= since:
                break
            start = max(start, until)
        received = self._passed_at(peer, rate, start, size)
        bisect.insort(busy, (start, received))
        return received
