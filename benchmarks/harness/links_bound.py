"""Computes the shortest possible time in which all peers can get all updates, or their average."""

from collections.abc import Iterator, Mapping, Sequence, Set
from dataclasses import dataclass
from itertools import combinations

MAX_PEERS = 14  # every subset of them is checked


@dataclass(frozen=True, slots=True)
class Goodput:
    """The measured throughput of a link in bytes of TCP payload per second."""

    up: float
    down: float


@dataclass(frozen=True, slots=True)
class Bound:
    """A time that no schedule can beat.

    Attributes:
        peers: indices of the peers whose links are busy during all of it.
        up: whether these are their uplinks, not their downlinks.
    """

    seconds: float
    peers: tuple[int, ...]
    up: bool


def bound(size: float, links: Sequence[Goodput], edges: Mapping[int, Set[int]]) -> Bound:
    """Return the longest time that any set of links needs.

    All uplinks together carry each update to each other peer, N (N - 1) transfers. Also, every set
    of peers must receive each update from outside at least once: through the uplinks of outside
    peers with a neighbour inside, and through the downlinks of inside peers with a neighbour
    outside. So a peer's uplink carries at least its own update, and its downlink those of all
    others.

    Args:
        size: bytes of an update.
        links: of the peers, in order.
        edges: neighbours of each peer, by index.
    """
    everybody = range(len(links))
    if len(links) > MAX_PEERS:
        raise ValueError(f"{len(links)} peers are too many: at most {MAX_PEERS} are possible")
    whole = len(links) * (len(links) - 1) * size / sum(link.up for link in links)
    cuts = (
        found
        for count in range(1, len(links))
        for inside in combinations(everybody, count)
        for found in _cut(size, links, edges, frozenset(inside))
    )
    return max((Bound(whole, tuple(everybody), True), *cuts), key=lambda found: found.seconds)


def average_bound(size: float, links: Sequence[Goodput]) -> Bound:
    """Return the longest time that links need until all peers have the average of all updates.

    Each average depends on every update. So each update must leave its owner at least once, and
    each peer must receive as many bytes as an average has. All together need 2 (N - 1) transfers:
    until the first peer has an average, the N - 1 others must have sent something, and then each of
    them must still receive something. A server and all-reduce need no more.

    Args:
        size: bytes of an update, and of the average.
        links: of the peers, in order.
    """
    everybody = tuple(range(len(links)))
    transfers = 2 * (len(links) - 1) * size
    single = [
        bound
        for peer, link in enumerate(links)
        for bound in (
            Bound(size / link.up, (peer,), True),
            Bound(size / link.down, (peer,), False),
        )
    ]
    together = [
        Bound(transfers / sum(link.up for link in links), everybody, True),
        Bound(transfers / sum(link.down for link in links), everybody, False),
    ]
    return max((*together, *single), key=lambda found: found.seconds)


def _cut(
    size: float,
    links: Sequence[Goodput],
    edges: Mapping[int, Set[int]],
    inside: frozenset[int],
) -> Iterator[Bound]:
    needed = (len(links) - len(inside)) * size
    into = tuple(peer for peer in range(len(links)) if peer not in inside and edges[peer] & inside)
    through = tuple(peer for peer in sorted(inside) if edges[peer] - inside)
    if not into:
        raise ValueError("the overlay is not connected")
    yield Bound(needed / sum(links[peer].up for peer in into), into, True)
    yield Bound(needed / sum(links[peer].down for peer in through), through, False)
