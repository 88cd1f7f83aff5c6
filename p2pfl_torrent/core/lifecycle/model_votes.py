"""The votes by which a peer decides whose model it takes.

Each rule gets the number of members that may vote, and the claims of those that have. Any claim may
be a lie. A rule holds only if the claims that are missing cannot change its result. No rule waits:
its caller says when a vote ends, and what the peer does then.

==================  ====================================  ===================================
Rule                Decides                               The vote ends
==================  ====================================  ===================================
``is_attested``     the weights with which to catch up    when the members have been asked
``has_majority``    any model, if influence is limited    with ``linger``
``is_leading``      the model with which a peer leaves    after half of ``linger``
==================  ====================================  ===================================
"""

import math
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field

from p2pfl_torrent.core.membership.poll import Poll
from p2pfl_torrent.core.peers import PeerId

MAX_ASKED = 8  # members asked at once, a sufficient sample of a swarm of any size
MAX_EXTENSIONS = 100  # how many times its time-out a download of weights may take, if it progresses
FINAL_PATIENCE = 120.0  # seconds for which the final model may pause: two pieces at 9 kbit/s
ASK_PATIENCE = 10.0  # seconds to wait for a claim
SLOW_ANSWER = 30.0  # seconds for a claim that waits behind chunks on a slow link

Models = Mapping[PeerId, bytes]
"""For each member that has voted, the hash of the weights that it claims to have."""


@dataclass(frozen=True, slots=True)
class Claim:
    """The round that a member claims to be in.

    Attributes:
        start: the hash of the weights that the round starts from.
        seal: the id of the seal whose result they are; empty if there is none. Twin seals have one
            result, so two claims are equal whatever their seals.
    """

    round: int
    start: bytes
    seal: bytes = field(default=b"", compare=False)


# --- models --------------------------------------------------------------------------------------


def has_majority(model: bytes, members: int, claims: Models) -> bool:
    """Whether more than half of the members have a model."""
    return 2 * Counter(claims.values())[model] > members


def is_leading(model: bytes, members: int, claims: Models) -> bool:
    """Whether a model is the ``leading_model`` of all members. A tie needs the votes of all."""
    missing = members - len(claims)
    if not missing:
        return model == leading_model(claims)
    counts = Counter(claims.values())
    lead = counts.pop(model, 0) - max(counts.values(), default=0)
    return lead > missing


def leading_model(claims: Models) -> bytes:
    """Return the most common model; of equals, the one with the lowest hash."""
    return min(Poll(claims.items()).leaders)


# --- rounds, and the weights with which to catch up ----------------------------------------------


def is_attested(state: Claim, members: int, claims: Mapping[PeerId, Claim], quorum: float) -> bool:
    """Whether a quorum of the members that were asked claims a round's start weights."""
    needed = max(1, math.ceil(quorum * min(members, MAX_ASKED)))
    return len(holders_of(state, claims)) >= needed


def quorum_round(claims: Mapping[PeerId, Claim], quorum: float) -> int:
    """The latest round that a quorum of the claims has reached; 0 if no member is in a round."""
    rounds = sorted((each.round for each in claims.values() if each.round), reverse=True)
    return rounds[max(0, math.ceil(quorum * len(rounds)) - 1)] if rounds else 0


def confirmed_round(claims: Mapping[PeerId, Claim], num_asked: int) -> int:
    """The latest round that two members have reached, or the only member; 0 if too few answered."""
    rounds = sorted((each.round for each in claims.values()), reverse=True)
    return max(rounds[1:] if num_asked > 1 else rounds, default=0)


def rank_states(
    claims: Mapping[PeerId, Claim], at_least: int, asked: Sequence[PeerId], quorum: float
) -> list[tuple[Claim, bool]]:
    """Rank the weights to take over, the best first, each with whether they are attested.

    Weights are attested if a quorum claims to have them. Attested weights come first, then those of
    rounds that a quorum has reached. Of equals, those of later rounds come first, then those with
    more claims, then those of the member that comes first in ``asked``.

    Args:
        at_least: the lowest round to consider.
        asked: the members that were asked, including those that did not answer.
    """
    positions = {peer: position for position, peer in enumerate(asked)}
    furthest = quorum_round(claims, quorum)
    ranks: dict[tuple[Claim, bool], tuple[bool, int, int, int, bytes]] = {}
    for state in set(claims.values()):
        holders = holders_of(state, claims)
        attested = is_attested(state, len(asked), claims, quorum)
        if state.round >= at_least and (attested or state.round <= furthest):
            first = min(positions.get(peer, len(asked)) for peer in holders)
            ranks[state, attested] = attested, state.round, len(holders), -first, state.start
    return sorted(ranks, key=ranks.__getitem__, reverse=True)


def holders_of(state: Claim, claims: Mapping[PeerId, Claim]) -> list[PeerId]:
    """Return the members that claim a state."""
    return [peer for peer, claim in claims.items() if claim == state]


def seal_of(state: Claim, claims: Mapping[PeerId, Claim]) -> bytes:
    """Return the id of the seal that most holders of a state name; empty if none names one."""
    named = [(peer, claim.seal) for peer, claim in claims.items() if claim == state and claim.seal]
    return Poll(named).winner if named else b""


def rank_neighbours_states(
    claims: Mapping[PeerId, Claim], at_least: int, neighbours: Collection[PeerId], quorum: float
) -> list[tuple[Claim, bool]]:
    """As ``rank_states``, where each peer has a model of its own, so that none is attested.

    Only the neighbours' weights are ranked, the latest first. The other claims keep one neighbour
    from sending this peer to a round that nobody else has reached.
    """
    furthest = max(quorum_round(claims, quorum), confirmed_round(claims, len(claims)))
    states = {claim for peer, claim in claims.items() if peer in neighbours}
    latest_first = sorted(states, key=lambda each: (each.round, each.start), reverse=True)
    return [(state, False) for state in latest_first if at_least <= state.round <= furthest]
