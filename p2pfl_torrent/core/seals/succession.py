"""The order in which members may decide a round."""

import hashlib
from collections.abc import Iterable

from p2pfl_torrent.core.membership.activity import short_id
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.seals.seal import Seal

GRACE_SHARE = 0.25  # of the deadline
LEAST_GRACE = 1.0  # seconds, in which a seal passes several hops
MOST_GRACE = 5.0  # seconds


def grace_seconds(deadline_seconds: float) -> float:
    """Return how long a member waits for each one that comes before it."""
    return min(MOST_GRACE, max(LEAST_GRACE, GRACE_SHARE * deadline_seconds))


def deciders(members: Iterable[PeerId], round: int, previous: Seal | None) -> list[PeerId]:
    """Return the decider of a round, followed by its successors.

    Members that were on time in the round before come first, since a slow member would delay the
    round. The previous decider comes last, so that it cannot choose itself by omitting the others.
    Nothing else of its seal enters the draw, or it could try seals until it likes the result.
    """
    on_time = {each.owner for each in previous.updates if not each.chunks} if previous else set()
    last_decider = previous.decider if previous else None

    def position(member: PeerId) -> tuple[bool, bool, bytes]:
        draw = hashlib.sha256(f"decider {round} {member}".encode()).digest()
        return member == last_decider, short_id(member) not in on_time, draw

    return sorted(members, key=position)
