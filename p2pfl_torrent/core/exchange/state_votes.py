"""Chooses which weights to take over, from what other members claim to have.

Each member claims the round that it is in and the hash of that round's start weights. It may be
wrong or lie, so only a round that a quorum has reached is accepted.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.poll import Poll

MAX_EXTENSIONS = 100  # how many times its time-out a download of weights may take, if it progresses
FINAL_PATIENCE = 120.0  # seconds for which the final model may pause: two pieces at 9 kbit/s
ASK_PATIENCE = 10.0  # seconds to wait for a claim
MAX_ASKED = 8  # members asked at once, a sufficient sample of a swarm of any size

Claim = tuple[int, bytes]
"""(round, hash of its start weights)."""


class Derivation(NamedTuple):
    """How a member got the model of a round. The same sources and start must give the same model.

    Attributes:
        sources: hash of what was merged into each chunk, with the weights.
        start_hash: of the weights that the merge began with.
    """

    sources: bytes
    start_hash: bytes
    model_hash: bytes


def quorum_round(claims: Mapping[PeerId, Claim], quorum: float) -> int:
    """The latest round that a quorum of the claims has reached; 0 if no member is in a round."""
    rounds = sorted((round for round, _ in claims.values() if round), reverse=True)
    return rounds[max(0, math.ceil(quorum * len(rounds)) - 1)] if rounds else 0


def confirmed_round(claims: Mapping[PeerId, Claim], num_asked: int) -> int:
    """The latest round that two members have reached, or the only member; 0 if too few answered."""
    rounds = sorted((round for round, _ in claims.values()), reverse=True)
    return max(rounds[1:] if num_asked > 1 else rounds, default=0)


def rank_states(
    claims: Mapping[PeerId, Claim], at_least: int, asked: Sequence[PeerId], quorum: float
) -> list[tuple[int, bytes, bool]]:
    """Rank the weights to take over, the best first, as (round, hash, is_attested).

    Weights are attested if a quorum claims to have them. Attested weights come first, then those of
    rounds that a quorum has reached. Of equals, those of later rounds come first, then those with
    more claims, then those of the member that comes first in ``asked``.

    Args:
        at_least: the lowest round to consider.
        asked: the members that were asked, including those that did not answer.
    """
    need = max(1, math.ceil(quorum * min(len(asked), MAX_ASKED)))
    positions = {peer: position for position, peer in enumerate(asked)}
    furthest = quorum_round(claims, quorum)
    states = []
    for (round, base_hash), holders in Poll(claims.items()).voters.items():
        attested = len(holders) >= need
        if round >= at_least and (attested or round <= furthest):
            first = min(positions.get(peer, len(asked)) for peer in holders)
            states.append((attested, round, len(holders), -first, base_hash))
    states.sort(reverse=True)
    return [(round, base_hash, attested) for attested, round, _, _, base_hash in states]


def rank_neighbours_states(
    claims: Mapping[PeerId, Claim], at_least: int, neighbours: Collection[PeerId], quorum: float
) -> list[tuple[int, bytes, bool]]:
    """As ``rank_states``, where each peer has a model of its own, so that none is attested.

    Only the neighbours' weights are ranked, the latest first. The other claims keep one neighbour
    from sending this peer to a round that nobody else has reached.
    """
    furthest = max(quorum_round(claims, quorum), confirmed_round(claims, len(claims)))
    states = {claim for peer, claim in claims.items() if peer in neighbours}
    return [
        (round, base_hash, False)
        for round, base_hash in sorted(states, reverse=True)
        if at_least <= round <= furthest
    ]
