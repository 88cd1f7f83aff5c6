"""The part of the roster with which a peer averages."""

from collections.abc import Iterable, Mapping

from p2pfl_torrent.core.membership.groups import form_groups
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.terms.genesis import Terms
from p2pfl_torrent.core.transfer.manifest import Level, Manifest


class OwnGroup:
    """This peer's group. If the swarm has no groups, it has all members and no delegates.

    Attributes:
        number: None if the swarm has no groups.
        members: the live ones, each with the round from which it takes part.
        groups: all groups of the swarm.
        delegates: the members that connect this group with other groups.
        colleagues: for each section of which this peer is a delegate, all its delegates.
    """

    def __init__(self, local: PeerId, terms: Terms) -> None:
        self._local = local
        self._terms = terms
        self.set_members({local: 1})

    def __contains__(self, peer: PeerId) -> bool:
        """Whether a peer, live or not, belongs to this group."""
        return self.number is None or self.groups.group_of(peer) == self.number

    def set_members(self, live: Mapping[PeerId, int]) -> None:
        """Go on with the live members of the whole swarm, given in join order."""
        topology = self._terms.topology
        self.groups = form_groups(tuple(live), topology, self._terms.seed)
        self.number = self.groups.group_of(self._local) if topology.groups > 1 else None
        self.members: Mapping[PeerId, int] = {
            peer: first for peer, first in live.items() if peer in self
        }
        self.delegates = {
            each[self.number] for each in self.groups.delegates if self.number in each
        }
        self.colleagues = self.groups.colleagues(self._local) if self.delegates else []

    def own(self, peers: Iterable[PeerId]) -> frozenset[PeerId]:
        """Return those of some peers that belong to this group."""
        return frozenset(peer for peer in peers if peer in self)

    def is_for(self, peer: PeerId, manifest: Manifest) -> bool:
        """Whether a peer has any use for a manifest.

        Totals are for all, copies also for delegates, and the rest for the signer's group.
        """
        if self.number is None or manifest.level is Level.TOTAL:
            return True
        if self.groups.group_of(peer) == self.groups.group_of(manifest.owner):
            return True
        # Any neighbour in another group may be a delegate: rosters differ for a moment.
        may_be_delegate = self._local in (manifest.owner, peer) or peer not in self
        return manifest.level is Level.COPY and may_be_delegate
