"""Simulated links: how long messages take, and how peers share the bandwidth."""

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Protocol

from p2pfl_torrent.core.peers import PeerId


class Links(Protocol):
    """The links between all peers. Only pieces take bandwidth; other messages take the latency."""

    def latency(self, sender: PeerId, receiver: PeerId) -> float:
        """Return the seconds that a small message takes."""
        ...

    def carry(self, sender: PeerId, receiver: PeerId, size: int, now: float) -> tuple[float, float]:
        """Send a piece, and return the times when the sender is free and when it arrives."""
        ...


@dataclass(frozen=True, slots=True)
class EqualLinks:
    """Each pair of peers has a link of its own, all with the same rate.

    Attributes:
        delay: seconds.
        rate: bytes per second.
    """

    delay: float
    rate: float

    def latency(self, sender: PeerId, receiver: PeerId) -> float:
        """Return the seconds that a small message takes."""
        return self.delay

    def carry(self, sender: PeerId, receiver: PeerId, size: int, now: float) -> tuple[float, float]:
        """Send a piece, and return the times when the sender is free and when it arrives."""
        sent = now + size / self.rate
        return sent, sent + self.delay


@dataclass(frozen=True, slots=True)
class Link:
    """The connection of one peer to the network.

    Attributes:
        up, down: bytes per second.
        delay: seconds in one direction. A message takes the sender's delay and the receiver's.
    """

    up: float
    down: float
    delay: float = 0.01


class SharedLinks:
    """Each peer has one uplink and one downlink, which it shares among all its neighbours.

    Pieces pass a link one after the other, in the order in which they were sent. They pass the
    uplink and the downlink at the same time, so between two idle links the slower one counts. The
    sender can send the next piece to the same peer when the previous one has passed both links, as
    with a transport whose window is full.
    """

    def __init__(self, links: Mapping[PeerId, Link]) -> None:
        self.links = dict(links)
        self._up: dict[PeerId, float] = {}
        self._down: dict[PeerId, float] = {}
        self._slowdowns: dict[PeerId, list[tuple[float, float]]] = {}  # (until, factor), sorted

    def slow_down(self, peer: PeerId, factor: float, until: float) -> None:
        """Divide the rates of a peer's link from now until a time, on top of other slowdowns."""
        self._slowdowns[peer] = sorted([*self._slowdowns.get(peer, ()), (until, factor)])

    def _passed_at(self, peer: PeerId, rate: float, start: float, size: float) -> float:
        """Return when some bytes have passed one direction of a link."""
        slowdowns = [each for each in self._slowdowns.get(peer, ()) if each[0] > start]
        for place, (until, _) in enumerate(slowdowns):
            slow_rate = rate / math.prod(factor for _, factor in slowdowns[place:])
            if start + size / slow_rate <= until:
                return start + size / slow_rate
            start, size = until, size - (until - start) * slow_rate
        return start + size / rate

    def latency(self, sender: PeerId, receiver: PeerId) -> float:
        """Return the seconds that a small message takes."""
        return self.links[sender].delay + self.links[receiver].delay

    def carry(self, sender: PeerId, receiver: PeerId, size: int, now: float) -> tuple[float, float]:
        """Send a piece, and return the times when the sender is free and when it arrives."""
        delay = self.latency(sender, receiver)
        starts = max(now, self._up.get(sender, 0.0))
        sent = self._passed_at(sender, self.links[sender].up, starts, size)
        received = self._receive(receiver, size, starts + delay, now)
        arrived = max(received, sent + delay)
        self._up[sender] = sent
        return max(sent, arrived - delay), arrived

    def _receive(self, peer: PeerId, size: int, earliest: float, now: float) -> float:
        """Reserve a downlink for a piece, and return when the piece has passed it."""
        # A slow sender does not fill the receiver's link: others can use the rest.
        start = max(earliest, self._down.get(peer, 0.0))
        self._down[peer] = self._passed_at(peer, self.links[peer].down, start, size)
        return self._down[peer]
