"""Takes the chunks away from a lead that is alive, but keeps failing its members.

With a deadline, nobody acts in place of a live lead (``RoundState.has_one_author``). Instead, each
member announces which leads have failed it in a round. Members must agree on the leads, so all
count the same complaints, and none acts on what it has only observed itself.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Collection, Mapping

from p2pfl_torrent.core.membership.activity import short_id
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.transfer.messages import MAX_COMPLAINTS, Complaints

# All members must get the same result, so these numbers belong to the protocol (specs/reduce.md).
LEAST_COMPLAINTS = 2  # so that no single member can take another's chunks away
COMPLAINING_SHARE = 1 / 3  # of the other members; in a large swarm, some always have slow links
SUSPENDED_ROUNDS = 16  # a lead that always fails then costs its chunks in one round of 17
REPEAT_ROUNDS = 20  # a failure is a repeated one if another was at most so many rounds earlier

MAX_MESSAGES = 4  # by one member in a round; each makes this peer choose the committees again


class ComplaintBook:
    """The recent complaints of each member, this peer included."""

    def __init__(self, local: PeerId) -> None:
        self._local = local
        self._latest = {local: Complaints(())}
        self._num_messages: Counter[PeerId] = Counter()  # in the current round

    @property
    def own(self) -> Complaints:
        """The message with this peer's complaints."""
        return self._latest[self._local]

    def complain(self, leads: Collection[PeerId], round: int) -> None:
        """Add this peer's complaints of a round, and forget those that no longer count."""
        oldest = round - SUSPENDED_ROUNDS - REPEAT_ROUNDS
        kept = [(name, failed_in) for name, failed_in in self.own.failures if failed_in > oldest]
        kept += [(short_id(lead), round) for lead in sorted(leads)]
        self._latest[self._local] = Complaints(tuple(kept[-MAX_COMPLAINTS:]))

    def add(self, member: PeerId, message: Complaints) -> bool:
        """Take a member's message in place of its last one, and return whether it differs."""
        is_same = message == self._latest.get(member, Complaints(()))
        if is_same or self._num_messages[member] >= MAX_MESSAGES:
            return False
        self._num_messages[member] += 1
        self._latest[member] = message
        return True

    def remove(self, peer: PeerId) -> None:
        """Forget a holder that is no member."""
        self._latest.pop(peer, None)

    def begin_round(self) -> None:
        """Accept further messages."""
        self._num_messages.clear()

    def complainants(self, lead: PeerId, round: int) -> list[PeerId]:
        """Return the members that a lead has failed in a round."""
        failure = short_id(lead), round
        return [member for member, each in self._latest.items() if failure in each.failures]

    def suspended(self, live: Mapping[PeerId, int], round: int) -> set[PeerId]:
        """Return the members that must not lead in a round.

        Args:
            live: the members whose complaints count, each with the round from which it takes part.
        """
        counts: defaultdict[str, Counter[int]] = defaultdict(Counter)
        for member in live.keys() & self._latest.keys():
            for name, failed_in in set(self._latest[member].failures):
                if failed_in < round and name != short_id(member):
                    counts[name][failed_in] += 1
        others = sum(first <= round for first in live.values()) - 1
        needed = max(LEAST_COMPLAINTS, math.ceil(COMPLAINING_SHARE * others))
        names = {name for name, each in counts.items() if _keeps_failing(each, needed, round)}
        return {member for member in live if short_id(member) in names}


def _keeps_failing(counts: Mapping[int, int], needed: int, round: int) -> bool:
    """Whether enough members complain of a recent round, which was not the lead's first failure.

    Args:
        counts: the number of complaints, by the round of the failure.
    """
    upheld = {failed_in for failed_in, count in counts.items() if count >= needed}
    recent = (failed_in for failed_in in upheld if round <= failed_in + SUSPENDED_ROUNDS)
    # One complaint in the round before is enough, since a second member can confirm an omitted
    # update only a round later (see ``lead_watch``).
    return any(
        failed_in - 1 in counts
        or not upheld.isdisjoint(range(failed_in - REPEAT_ROUNDS, failed_in))
        for failed_in in recent
    )
