"""The members that sum together, and how many of them may be missing or dishonest."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Annotated

import msgspec

from p2pfl_torrent.core.peers import PeerId

MIN_SUM_MEMBERS = 3  # of two, each can subtract its own update from the sum
MAX_SUM_MEMBERS = 48  # each member deals shares to all others, so the work grows with the square
MAX_SUM_CHUNKS = 1024  # that a user may choose, since each has secrets; a large model gets more

Members = frozenset[int]
"""Members by their numbers: their positions in the sorted allowlist, from 0."""


class SecureSumTerms(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The part of a genesis about secure sums.

    Attributes:
        needed: as ``SumGroup.needed``.
        range: the largest change of a value, times its owner's weight, that can be summed.
        members: hex hash of their list if they are admitted by invitation; else empty, which is
            not encoded.
    """

    needed: Annotated[int, msgspec.Meta(ge=MIN_SUM_MEMBERS, le=MAX_SUM_MEMBERS)]
    range: Annotated[float, msgspec.Meta(gt=0, le=1e30)]
    members: Annotated[str, msgspec.Meta(max_length=64)] = ""


@dataclass(frozen=True, slots=True)
class SumGroup:
    """What all members know before the first round.

    Attributes:
        swarm: the swarm's id.
        members: the allowlist, sorted.
        needed: how many owners a sum must have, and how many members must sign and open it.
    """

    swarm: bytes
    members: tuple[PeerId, ...]
    needed: int
    num_chunks: int

    def numbers(self, peers: Iterable[PeerId]) -> Members:
        """Return the numbers of those peers that are members."""
        return frozenset(self.members.index(peer) for peer in peers if peer in self.members)

    def context(self, round: int, chunk: int) -> bytes:
        """Return the bytes that tie a seed or a signature to one chunk of one round."""
        return self.swarm + round.to_bytes(8, "big") + chunk.to_bytes(4, "big")


def default_needed(members: int) -> int:
    """Return the threshold of the paper: more than two thirds."""
    return 2 * members // 3 + 1


def max_conspirators(members: int, needed: int) -> int:
    """Return how many members may break every rule together without reading another's update.

    With one more, either two lists of one chunk can get enough signatures, or a list can have a
    single honest owner.
    """
    return min(2 * needed - members - 1, needed - 2)


def to_bits(members: Iterable[int]) -> int:
    """Encode a set of members as an integer in which bit i stands for member i."""
    return sum(1 << member for member in members)


def from_bits(bits: int) -> Members:
    """Invert ``to_bits``."""
    return frozenset(member for member in range(bits.bit_length()) if bits >> member & 1)


def mutual_members(named: Mapping[int, Members], needed: int) -> Members:
    """Return members that all name each other; none if fewer than ``needed`` are found.

    The member with the most missing links is removed until none is missing. In a tie, that is the
    one that others do not name.

    Args:
        named: for each candidate, the members that it names. It need not name itself.
    """
    left = set(named)

    def missing_links(member: int) -> tuple[int, int]:
        unnamed_by = sum(member not in named[other] for other in left - {member})
        return unnamed_by + len(left - named[member] - {member}), unnamed_by

    while len(left) >= needed:
        worst = max(sorted(left), key=missing_links)
        if missing_links(worst) == (0, 0):
            return frozenset(left)
        left.remove(worst)
    return frozenset()
