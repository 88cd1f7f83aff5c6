"""Chooses the members that are responsible for each chunk, without any message.

Members are ranked for each chunk by weighted rendezvous hashing (Schindelhauer and Schomaker, SPAA
2005). If a member dies, those behind it move up and nothing else changes. So peers whose rosters
differ for a moment still agree on nearly all committees.
"""

import functools
import hashlib
import math
from collections import defaultdict
from collections.abc import Sequence
from typing import Protocol

from p2pfl_torrent.core.adaptation.lead_rules import REGULAR, Candidate
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.transfer.manifest import Manifest

COMMITTEE_SIZE = 4  # a lead, a second, and one more for each of them that may fail
LEAD_CHOICES = 3  # the members of a committee that may lead, unless all roles are balanced

MAX_BALANCED_CHUNKS = 256  # balancing takes quadratic time, and more chunks even out without it

CHUNKS_PER_MEMBER = 8  # at most, so that the work can be shared out evenly among unequal members
SHARE_UNIT = 256 << 10  # bytes; a member's share of n * n times this is cut into n chunks
ENOUGH_CHUNKS = 128  # each manifest lists all chunks, and goes to all members
LEAST_LEADS = 4  # of a small model; with fewer, the exact last round would wait for their uplinks
FEW_MEMBERS = 6  # up to so many all lead, since their manifests are cheap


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


def least_chunks(members: int, coarse_cut: int) -> int:
    """Return the number of chunks that shares out the work on even a small model.

    If half of the members lead, none of them sends more than two models of averages.

    Args:
        coarse_cut: its version. Swarms keep the one with which they have begun.
    """
    least = max(LEAST_LEADS, FEW_MEMBERS**2 // members)
    return least if coarse_cut < 4 else max(least, members // 2)


def most_chunks(members: int) -> int:
    """Return the number of chunks for work that cannot be shared out exactly, as in groups."""
    return min(CHUNKS_PER_MEMBER * members, ENOUGH_CHUNKS)


class Signers(Protocol):
    """Names the members that sign the averages of each chunk; see ``Committees``."""

    def of(self, chunk: int) -> tuple[PeerId, ...]: ...

    def may_sign(self, peer: PeerId, chunk: int) -> bool: ...


class Committees:
    """The committees of all chunks in one round.

    Args:
        is_balanced: whether any member of a committee may lead or check, and earlier chunks get
            other leads and checkers where that evens out the work.

    Attributes:
        candidates: by id.
        leads: the members that lead any chunk.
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
        may_reassign = is_balanced and num_chunks <= MAX_BALANCED_CHUNKS
        choices = COMMITTEE_SIZE if is_balanced else LEAD_CHOICES
        leads = _share_out([ranked[:choices] for ranked in self._ranked], may_reassign)
        rest = [
            [each for each in ranked if each != leads[k]] for k, ranked in enumerate(self._ranked)
        ]
        if is_balanced:
            for chunk, checker in _share_out(rest, may_reassign).items():
                rest[chunk].sort(key=checker.__ne__)
        self._members = [
            tuple(each.peer for each in (leads[chunk], *others)) if chunk in leads else ()
            for chunk, others in enumerate(rest)
        ]
        self._led: defaultdict[PeerId, list[int]] = defaultdict(list)
        for chunk, lead in sorted(leads.items()):
            self._led[lead.peer].append(chunk)
        self.leads = frozenset(self._led)

    def share_of(self, peer: PeerId, manifest: Manifest) -> list[int]:
        """Return the files that a member gets without requesting each.

        Of an update, these are the chunks that it leads; of averages, those of their lead.
        """
        if manifest.has_averages:
            led = self.led_by(manifest.owner)
            # The checker of an average of layers computes the same file.
            computed = [k for k in led if manifest.depths.get(k) and peer in self.of(k)[1:2]]
            return [k for k in led if manifest.sources.get(k) and k not in computed]
        depth = manifest.deepest_layer(0)  # exact files can wait
        chunks = self.led_by(peer)
        return sorted([file for chunk in chunks for file in manifest.files(chunk, depth)])

    def led_by(self, peer: PeerId) -> Sequence[int]:
        """The chunks that a member leads."""
        return self._led.get(peer, ())

    def of(self, chunk: int) -> tuple[PeerId, ...]:
        """The members of a chunk's committee in the order in which they act, the lead first."""
        return self._members[chunk]

    def lead(self, chunk: int) -> Candidate | None:
        """The lead of a chunk; None if there is no member."""
        return next((self.candidates[peer] for peer in self._members[chunk]), None)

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


def _share_out(
    committees: Sequence[Sequence[Candidate]], is_balanced: bool
) -> dict[int, Candidate]:
    """Give each chunk in turn to the least busy of its candidates in the best tier.

    If ``is_balanced``, a busy member may take it and pass one of its chunks on, and so on. That
    gives an optimal semi-matching (Harvey, Ladner, Lovász and Tamir, WADS 2003).
    """
    choices = [[each for each in ranked if each.tier == ranked[0].tier] for ranked in committees]
    leads: dict[int, Candidate] = {}
    led: defaultdict[Candidate, list[int]] = defaultdict(list)
    for chunk, first in enumerate(choices):
        takes, reached = dict.fromkeys(first, chunk), list(first)
        if is_balanced:
            for member in reached:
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
