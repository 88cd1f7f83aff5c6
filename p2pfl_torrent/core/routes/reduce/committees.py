"""Chooses the members that are responsible for each chunk, without any message.

Members are ranked for each chunk by weighted rendezvous hashing (Schindelhauer and Schomaker, SPAA
2005). If a member dies, those behind it move up and nothing else changes. So peers whose rosters
differ for a moment still agree on nearly all committees.
"""

from __future__ import annotations

import functools
import hashlib
import math
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from statistics import fmean, median
from typing import NamedTuple, Protocol

from p2pfl_torrent.core.peers import PeerId

COMMITTEE_SIZE = 4  # a lead, a second, and one more for each of them that may fail
LEAD_CHOICES = 3  # the lead is the least busy of a committee's first three members
MAX_UPLINK_RATIO = 8.0  # times the median; a member that claims a faster uplink gains nothing by it
SLOW_UPLINK_RATIO = 0.5  # times the mean; a slower member needs all its time for its own update
FAST_UPLINK_RATIO = 2.0  # times the median; such a member can send more than its own update
DELEGATE_WEIGHT = 0.8  # times its weight; it sends about a fifth of a model as a delegate

MAX_BALANCED_CHUNKS = 256  # balancing takes quadratic time, and more chunks even out without it

CHUNKS_PER_MEMBER = 8  # at most, so that the work can be shared out evenly among unequal members
SHARE_UNIT = 256 << 10  # bytes; a member's share of n * n times this is cut into n chunks
ENOUGH_CHUNKS = 128  # each manifest lists all chunks, and goes to all members

REGULAR, SLOW, BEHIND, NOT_STARTED = range(4)
"""Tiers of candidates. Those of a later tier only fill up a committee that is not full."""


class Candidate(NamedTuple):
    """A live member.

    Attributes:
        weight: its share of the work among the members of its tier, in any unit.
    """

    peer: PeerId
    tier: int
    weight: float


def chunks_to_share_out(members: int, model_bytes: int) -> int:
    """Return the number of chunks that suits a model and this many members.

    Each chunk costs every member messages, while the time that uneven shares cost falls with the
    size of a chunk. Their sum is least if the number grows as the root of a member's share.
    A few chunks are taken off: among many members some are in few committees, and others would have
    to lead a whole chunk more in their place.
    """
    by_size = math.isqrt(model_bytes // (members * SHARE_UNIT))
    per_member = max(1, min(by_size, CHUNKS_PER_MEMBER, ENOUGH_CHUNKS // members))
    return min(per_member * members - max(0, members - 2) // 5, ENOUGH_CHUNKS)


def most_chunks(members: int) -> int:
    """Return the number of chunks for work that cannot be shared out exactly, as in groups."""
    return min(CHUNKS_PER_MEMBER * members, ENOUGH_CHUNKS)


def rate_candidates(
    live: Mapping[PeerId, int],
    round: int,
    uplinks: Mapping[PeerId, float],
    punctual: Collection[PeerId],
    delegates: Collection[PeerId] = (),
) -> tuple[Candidate, ...]:
    """Decide how much work each member should get.

    Args:
        live: each with the round from which it takes part.
        uplinks: rates that members have announced. Others count as the median.
        punctual: members whose updates arrived in time in the round before. The others may still
            be training for that round, or have too slow a link.
        delegates: members that also connect their group with other groups.
    """
    announced = [uplinks[peer] for peer in live if peer in uplinks]
    usual = median(announced) if announced else 1.0
    weights = {peer: min(uplinks.get(peer, usual) / usual, MAX_UPLINK_RATIO) for peer in live}
    slow_below = SLOW_UPLINK_RATIO * fmean(weights.values()) if weights else 0.0

    def tier(peer: PeerId) -> int:
        if live[peer] > round:
            return NOT_STARTED
        if punctual and peer not in punctual:
            return BEHIND
        return SLOW if weights[peer] < slow_below else REGULAR

    def weight(peer: PeerId) -> float:
        return weights[peer] * (DELEGATE_WEIGHT if peer in delegates else 1.0)

    return tuple(Candidate(peer, tier(peer), weight(peer)) for peer in sorted(live))


class Signers(Protocol):
    """Names the members that sign the averages of each chunk; see ``Committees``."""

    def of(self, chunk: int) -> tuple[PeerId, ...]: ...

    def may_sign(self, peer: PeerId, chunk: int) -> bool: ...

    def has_fast_lead(self, chunk: int) -> bool: ...


class Committees:
    """The committees of all chunks in one round.

    Args:
        is_balanced: whether earlier chunks get other leads where that evens out the work.

    Attributes:
        candidates: by id.
    """

    def __init__(
        self,
        seed: int,
        round: int,
        num_chunks: int,
        candidates: tuple[Candidate, ...],
        is_balanced: bool = False,
    ) -> None:
        self.candidates = {candidate.peer: candidate for candidate in candidates}
        self._salt = f"committee {seed} {round}"
        self._ranked = [
            sorted(candidates, key=functools.partial(self._rank, chunk))[:COMMITTEE_SIZE]
            for chunk in range(num_chunks)
        ]
        leads = _choose_leads(self._ranked, is_balanced and num_chunks <= MAX_BALANCED_CHUNKS)
        self._members = [
            tuple(each.peer for each in sorted(ranked, key=leads[chunk].__ne__)) if ranked else ()
            for chunk, ranked in enumerate(self._ranked)
        ]
        self._led: defaultdict[PeerId, list[int]] = defaultdict(list)
        for chunk, lead in sorted(leads.items()):
            self._led[lead.peer].append(chunk)

    def led_by(self, peer: PeerId) -> Sequence[int]:
        """The chunks that a member leads."""
        return self._led.get(peer, ())

    def of(self, chunk: int) -> tuple[PeerId, ...]:
        """The members of a chunk's committee in the order in which they act, the lead first."""
        return self._members[chunk]

    def has_fast_lead(self, chunk: int) -> bool:
        """Whether a chunk's lead has uplink to spare while it still sends its own update."""
        leads = self._members[chunk][:1]
        return any(self.candidates[lead].weight >= FAST_UPLINK_RATIO for lead in leads)

    def may_sign(self, peer: PeerId, chunk: int) -> bool:
        """Whether a member's signature counts for a chunk.

        It does if the member is in the committee, or would be as a live and regular one: it may
        have died since it signed, and other peers may know more of its last round.
        """
        ranked = self._ranked[chunk]
        if peer in self._members[chunk] or len(ranked) < COMMITTEE_SIZE:
            return True
        weight = self.candidates[peer].weight if peer in self.candidates else 1.0
        return self._rank(chunk, Candidate(peer, REGULAR, weight)) < self._rank(chunk, ranked[-1])

    def _rank(self, chunk: int, candidate: Candidate) -> tuple[int, float]:
        """The sort key of a candidate; the lowest is the first."""
        digest = hashlib.sha256(f"{self._salt} {chunk} {candidate.peer}".encode()).digest()
        uniform = (int.from_bytes(digest[:6], "big") + 1) / 2**48
        return candidate.tier, -math.log(uniform) / candidate.weight


def _choose_leads(
    committees: Sequence[Sequence[Candidate]], is_balanced: bool
) -> dict[int, Candidate]:
    """Give each chunk in turn to the least busy member that may lead it.

    If ``is_balanced``, a busy member may take it and pass one of its chunks on, and so on. That
    gives an optimal semi-matching (Harvey, Ladner, Lovász and Tamir, WADS 2003).
    """
    choices = [
        [each for each in ranked[:LEAD_CHOICES] if each.tier == ranked[0].tier]
        for ranked in committees
    ]
    leads: dict[int, Candidate] = {}
    led: defaultdict[Candidate, list[int]] = defaultdict(list)
    for chunk, first in enumerate(choices):
        takes, reached = dict.fromkeys(first, chunk), list(first)
        for member in reached if is_balanced else ():
            for passed_on in sorted(led[member]):
                for other in choices[passed_on]:
                    if other not in takes:
                        takes[other] = passed_on
                        reached.append(other)
        taker = min(reached, key=lambda each: (len(led[each]) + 1) / each.weight, default=None)
        while taker is not None:
            taken = takes[taker]
            giver, leads[taken] = leads.get(taken), taker
            led[taker].append(taken)
            if giver is not None:
                led[giver].remove(taken)
            taker = giver
    return leads


choose_committees = functools.lru_cache(maxsize=16)(Committees)
"""Create ``Committees``, or return those that were created with the same arguments before."""
