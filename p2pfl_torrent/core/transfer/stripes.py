"""Divides the chunks of a slow owner's update among its neighbours.

By priority alone, all neighbours would request the same chunks, and few different ones would
arrive by the deadline. So each prefers its own stripe, and gets the rest from the other
neighbours.
"""

from typing import NamedTuple

from p2pfl_torrent.core.peers import PeerId

STRIPE_LEAD = 3
"""Chunks of its own stripe that a peer requests before a better chunk of another stripe.

A neighbour has two chunks under way, and must then announce them. If it takes longer, it is slow or
gone, and the others request its stripe too.
"""


class Stripes(NamedTuple):
    """Which neighbour of an owner requests which chunks from it first.

    Attributes:
        local: this peer, which is one of the fetchers.
        fetchers: the neighbours that can pass chunks on to each other, in an order that they share.
        slow: the other fetchers that would take too long to do so.
    """

    local: PeerId
    fetchers: tuple[PeerId, ...]
    slow: frozenset[PeerId] = frozenset()

    def is_own(self, rank: int) -> bool:
        """Whether the chunk of this rank is in this peer's stripe.

        Peers may disagree on which fetchers are slow, so that changes only those fetchers' chunks.
        """
        turn, position = divmod(rank, len(self.fetchers))
        fetcher = self.fetchers[position]
        if fetcher in self.slow:
            fast = [peer for peer in self.fetchers if peer not in self.slow]
            fetcher = fast[(turn + position) % len(fast)]
        return fetcher == self.local

    @property
    def lead(self) -> int:
        """The number of places by which this peer moves the chunks of other stripes back."""
        return STRIPE_LEAD * (len(self.fetchers) - len(self.slow))
