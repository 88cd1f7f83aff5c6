"""The rule by which one of two chains of seals wins."""

from collections.abc import Mapping, Set
from dataclasses import dataclass
from typing import NamedTuple

from p2pfl_torrent.core.seals.seal import Seal

LastRounds = Mapping[str, int]
"""The last round in which each member has counted in a chain, by its short id."""


def supporters(chain: LastRounds, other: LastRounds) -> set[str]:
    """Return the members whose latest update has counted in a chain, and not in the other.

    Up to a fork, both chains have the same rounds for each member. So these members have counted
    since the fork, and nobody needs to know where that was. Each counts once, however long the
    chain is.
    """
    return {member for member, last in chain.items() if last > other.get(member, 0)}


def continues(later: Seal, earlier: Seal) -> bool:
    """Whether all that has counted up to one seal may have counted up to another."""
    return not supporters(earlier.last_rounds(), later.last_rounds())


class Support(NamedTuple):
    """The support of a chain. The greater wins, and each field breaks a tie in the one before.

    Attributes:
        live_members: the number of live members that count for it.
        supporters: the number of its ``supporters``, live or not.
        is_ahead: whether it has a seal of the round that this peer is in, or of a later one.
    """

    live_members: int
    supporters: int
    is_ahead: bool


@dataclass(frozen=True, slots=True)
class OwnChain:
    """The chain that a peer is in, and what the peer knows of the members, by their short ids.

    Attributes:
        round: the round that the peer is in.
        last_rounds: an update of this round counts for the chain if it was trained from it.
        presumed: the members that count for this chain unless they back a rival.
        live: all live members.
        departed: the members whose own signatures show a later round, or another start.
    """

    round: int
    last_rounds: LastRounds
    presumed: Set[str]
    live: Set[str]
    departed: Set[str]

    def loses_to(self, rival: Seal) -> bool:
        """Whether the chain of a seal has more support than this one."""
        rival_rounds = rival.last_rounds()
        rival_supporters = supporters(rival_rounds, self.last_rounds)
        own_supporters = supporters(self.last_rounds, rival_rounds)
        # A seal may lie, so members that it names in this round or later must confirm that.
        backing = {
            member
            for member in rival_supporters & self.live
            if member in self.departed or rival_rounds[member] < self.round
        }
        opposing = ((own_supporters | rival_supporters | self.presumed) & self.live) - backing
        theirs = Support(len(backing), len(rival_supporters), is_ahead=rival.round >= self.round)
        ours = Support(len(opposing), len(own_supporters), is_ahead=False)
        return bool(backing) and theirs > ours
