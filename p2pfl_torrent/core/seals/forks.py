"""The rule by which one of two chains of seals wins."""

from collections.abc import Mapping

LastRounds = Mapping[str, int]
"""The last round in which each member has counted in a chain, by its short id."""


def supporters(chain: LastRounds, other: LastRounds) -> set[str]:
    """Return the members whose latest update has counted in a chain, and not in the other.

    Up to a fork, both chains have the same rounds for each member. So these members have counted
    since the fork, and nobody needs to know where that was. Each counts once, however long the
    chain is.
    """
    return {member for member, last in chain.items() if last > other.get(member, 0)}
