"""Links of different speeds, scaled so that a small model takes as long as a large one."""

import random
from collections.abc import Callable, Mapping
from dataclasses import replace

from benchmarks.harness.link_namespaces import LinkRates
from benchmarks.harness.uneven_links import UnevenLinks
from benchmarks.speed.links import MBIT, devices_of
from p2pfl_torrent.core.peers import PeerId
from simulation import Link

MODEL_BYTES = 23.5e6  # as in ``benchmarks.speed.links``
UNEQUAL_MBIT = 10.0
UNEQUAL_UPLINKS = (1 / 60, 1 / 60, 1 / 18, 1 / 6, 1.0, 1.0, 1.0, 1.0, 1.0, 1.0)
"""Times ``UNEQUAL_MBIT``. The first four deliver about 0.3, 0.3, 1 and 3 % of an update."""

MAX_CHANGE = 3.0  # factor by which a changing uplink is faster or slower than usual


def scaled(rates: LinkRates, factor: float) -> Link:
    """Return a simulated link with these rates times a factor; both must be limited."""
    assert rates.up is not None
    assert rates.down is not None
    return Link(factor / 8 * rates.up, factor / 8 * rates.down)


def devices(peers: int, model_bytes: int) -> list[Link]:
    """Return the links of a server, phones and Raspberry Pis, the best first."""
    return [scaled(rates, model_bytes / MODEL_BYTES) for _, rates in devices_of("seed", peers)]


def unequal(peers: int, model_bytes: int) -> list[Link]:
    """Return links of which four in ten have a far slower uplink, the slowest first."""
    rate = UNEQUAL_MBIT * MBIT * model_bytes / MODEL_BYTES / 8
    shares = (UNEQUAL_UPLINKS[index * len(UNEQUAL_UPLINKS) // peers] for index in range(peers))
    return [Link(share * rate, 4 * rate) for share in shares]


LINKS: dict[str, Callable[[int, int], list[Link]]] = {"devices": devices, "unequal": unequal}


class ChangingLinks(UnevenLinks):
    """Links whose uplinks can get new random rates."""

    def __init__(self, links: Mapping[PeerId, Link], rng: random.Random) -> None:
        super().__init__(links)
        self._usual = dict(links)
        self._rng = rng

    def redraw(self, peer: PeerId) -> None:
        """Make a peer's uplink up to ``MAX_CHANGE`` times faster or slower than usual."""
        usual = self._usual[peer]
        self.links[peer] = replace(usual, up=usual.up * MAX_CHANGE ** self._rng.uniform(-1, 1))
