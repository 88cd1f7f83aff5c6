"""Divides a large swarm into groups, and chooses the members that connect them.

The model is divided into *sections*. For each section, each group has one *delegate*. All members
of a group are neighbours, and so are all delegates of a section.
"""

import hashlib
from collections import defaultdict
from collections.abc import Iterator, Sequence
from functools import lru_cache, partial
from itertools import combinations, cycle

from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.terms.genesis import TopologyTerms


def count_groups(members: int, group_size: int) -> tuple[int, int]:
    """Return the numbers of groups and of sections for a swarm.

    Groups differ in size by chance. With half as many sections as members, hardly any group is so
    small that a member has two sections, and the connections of both.
    """
    return -(-members // group_size), max(1, group_size // 2)


@lru_cache(1 << 15)
def _draw(label: str, seed: int, peer: PeerId) -> int:
    return int.from_bytes(hashlib.sha256(f"{label} {seed} {peer}".encode()).digest()[:6], "big")


class Groups:
    """The groups and delegates of the live members, given in join order.

    Attributes:
        members: of each group that has any, in join order.
        delegates: for each section, the delegate of each of these groups.
    """

    def __init__(self, roster: Sequence[PeerId], terms: TopologyTerms, seed: int) -> None:
        self._count = terms.groups
        self._seed = seed
        members = defaultdict(list)
        for peer in roster:
            members[self.group_of(peer)].append(peer)
        self.members: dict[int, list[PeerId]] = dict(members)
        self.delegates: list[dict[int, PeerId]] = [{} for _ in range(terms.sections)]
        for group, peers in members.items():
            # The oldest members choose first, so a newcomer displaces nobody in a full group.
            free = set(range(terms.sections))
            for peer, _ in zip(cycle(peers), range(terms.sections), strict=False):
                section = min(free, key=partial(self._preference, peer))
                free.remove(section)
                self.delegates[section][group] = peer

    def _preference(self, peer: PeerId, section: int) -> int:
        return _draw(f"section {section}", self._seed, peer)

    def group_of(self, peer: PeerId) -> int:
        """The group of a peer. It depends on no other member, and so never changes."""
        return _draw("group", self._seed, peer) % self._count

    def colleagues(self, peer: PeerId) -> list[list[PeerId]]:
        """For each section of which a member is a delegate, all its delegates."""
        group = self.group_of(peer)
        return [list(each.values()) for each in self.delegates if each.get(group) == peer]

    def edges(self) -> Iterator[tuple[PeerId, PeerId]]:
        """Yield all pairs of neighbours."""
        for peers in (*self.members.values(), *(each.values() for each in self.delegates)):
            yield from combinations(peers, 2)


form_groups = lru_cache(maxsize=16)(Groups)
"""Create ``Groups``, or return those that were created with the same arguments before."""
