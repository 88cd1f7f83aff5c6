"""The votes by which a peer decides whose model it takes, or whose merge it follows.

Each rule gets the number of members that may vote, and the claims of those that have. Any claim may
be a lie. A vote is pending while the claims that are missing could still change its result. No rule
waits: its caller says when a pending vote ends, and what the peer does then.

=======================  ====================================  ===================================
Rule                     Decides                               A pending vote ends
=======================  ====================================  ===================================
``vote_on_start``        the start weights of leads' averages  with the round
``vote_on_merge``        whether to follow a cut merge         at the round's deadline
``vote_on_repair``       the start after a wrong computation   when the members have been asked
``vote_on_state``        the weights with which to catch up    when the members have been asked
``vote_on_majority``     any model, if influence is limited    with the round, or with ``linger``
``vote_on_final``        the model with which a peer leaves    after half of ``linger``
=======================  ====================================  ===================================
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from enum import Enum, auto
from typing import NamedTuple

from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.poll import Poll

MAX_ASKED = 8  # members asked at once, a sufficient sample of a swarm of any size
SECONDED = 2  # members; fewer could be one that lies

Models = Mapping[PeerId, bytes]
"""For each member that has voted, the hash of the weights that it claims to have."""

Claim = tuple[int, bytes]
"""(round, hash of its start weights)."""


class Verdict(Enum):
    """The result of a vote so far."""

    WON = auto()
    LOST = auto()
    PENDING = auto()


def _verdict(votes: int, needed: int, missing: int) -> Verdict:
    if votes >= needed:
        return Verdict.WON
    return Verdict.PENDING if votes + missing >= needed else Verdict.LOST


# --- models --------------------------------------------------------------------------------------


def vote_on_majority(model: bytes, members: int, claims: Models) -> Verdict:
    """Decide whether more than half of the members have a model."""
    votes = Counter(claims.values())[model]
    return _verdict(votes, members // 2 + 1, members - len(claims))


def vote_on_start(start: bytes, members: int, claims: Models) -> Verdict:
    """Decide whether averages may be read with the start weights that their leads have named.

    One member may lead most chunks, and its checkers do not sign what it names. So these weights
    need two members that have trained from them, unless no other weights have two either.
    """
    counts = Counter(claims.values())
    missing = members - len(claims)
    verdict = _verdict(counts.pop(start, 0), SECONDED, missing)
    rival = _verdict(max(counts.values(), default=0), SECONDED, missing)
    if verdict is Verdict.WON or rival is Verdict.LOST:
        return Verdict.WON
    return Verdict.LOST if (verdict, rival) == (Verdict.LOST, Verdict.WON) else Verdict.PENDING


def vote_on_repair(model: bytes, members: int, claims: Models) -> Verdict:
    """Decide whether a peer replaces its model by another that came from the same updates.

    Half of the members must have that model. It loses if the other half is known to have one with a
    lower hash, so that two halves do not swap their models.
    """
    counts = Counter(claims.values())
    if any(other < model and 2 * count >= members for other, count in counts.items()):
        return Verdict.LOST
    return _verdict(counts[model], math.ceil(members / 2), members - len(claims))


def vote_on_final(
    model: bytes, members: int, claims: Models, num_updates: Mapping[bytes, int]
) -> Verdict:
    """Decide whether a model is the ``leading_model`` of all members.

    A tie stays pending until all have voted, since each claim can change ``num_updates``.
    """
    missing = members - len(claims)
    if not missing:
        return Verdict.WON if model == leading_model(claims, num_updates) else Verdict.LOST
    counts = Counter(claims.values())
    lead = counts.pop(model, 0) - max(counts.values(), default=0)
    if abs(lead) <= missing:
        return Verdict.PENDING
    return Verdict.WON if lead > 0 else Verdict.LOST


def leading_model(claims: Models, num_updates: Mapping[bytes, int]) -> bytes:
    """Return the most common model; of equals, the one with the most updates, then the lowest.

    Args:
        num_updates: how many updates each model contains; 0 if it is not listed.
    """
    leaders = Poll(claims.items()).leaders
    return min(leaders, key=lambda model: (-num_updates.get(model, 0), model))


# --- a neighbour's merge -------------------------------------------------------------------------


class CutMerge(NamedTuple):
    """What a peer knows of a neighbour's merge that lacks a part of the round.

    Attributes:
        arrived: the number of chunks that are here, of updates of neither of the two.
        merged: the number of those chunks that the merge has.
        is_over: whether the deadline has ended the round here, too.
    """

    arrived: int
    merged: int
    is_over: bool


def vote_on_merge(merge: CutMerge, neighbours: int, claims: Mapping[PeerId, bool]) -> Verdict:
    """Decide whether a peer may follow such a merge. One member must not choose what others merge.

    Args:
        neighbours: the number of the peer's other neighbours. Without any, all updates come through
            the only one, which could withhold them in any case.
        claims: for each other member that has closed the round, whether it confirms the cut.
    """
    if 2 * merge.merged < merge.arrived:
        return Verdict.LOST
    is_won = merge.is_over or not neighbours or any(claims.values())
    return Verdict.WON if is_won else Verdict.PENDING


# --- rounds, and the weights with which to catch up ----------------------------------------------


def vote_on_state(
    state: Claim, members: int, claims: Mapping[PeerId, Claim], quorum: float
) -> Verdict:
    """Decide whether a quorum of the members that were asked attests a round's start weights."""
    asked = min(members, MAX_ASKED)
    votes = Counter(claims.values())[state]
    return _verdict(votes, max(1, math.ceil(quorum * asked)), asked - len(claims))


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
    positions = {peer: position for position, peer in enumerate(asked)}
    furthest = quorum_round(claims, quorum)
    states = []
    for (round, base_hash), holders in Poll(claims.items()).voters.items():
        attested = vote_on_state((round, base_hash), len(asked), claims, quorum) is Verdict.WON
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
