"""Finds the leads that keep failing their members, and takes their chunks away.

A lead fails this peer if it delivers no average of a chunk, or leaves out an update that this peer
has offered it in time. Each member offers its own update. One member's complaint is not enough, so
in the next round a *witness* from the committee offers the lead that member's chunk too.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence

from p2pfl_torrent.core.membership.activity import short_id
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.routes.reduce.round_state import RoundState
from p2pfl_torrent.core.routes.reduce.tally import Average
from p2pfl_torrent.core.transfer.manifest import Manifest, UpdateId
from p2pfl_torrent.core.transfer.messages import MAX_COMPLAINTS, Complaints

TIMELY_SHARE = 0.5  # of the time for collecting; the rest allows for unequal clocks and links

# All members must get the same result, so these numbers belong to the protocol (specs/reduce.md).
LEAST_COMPLAINTS = 2  # so that no single member can take another's chunks away
COMPLAINING_SHARE = 1 / 3  # of the other members; in a large swarm, some always have slow links
SUSPENDED_ROUNDS = 16  # a lead that always fails then costs its chunks in one round of 17
REPEAT_ROUNDS = 20  # a failure is a repeated one if another was at most so many rounds earlier

MAX_MESSAGES = 4  # by one member in a round; each makes this peer choose the committees again


class LeadWatch:
    """What this peer has offered to the leads of one round, and when."""

    def __init__(self, state: RoundState, book: ComplaintBook) -> None:
        self._state = state
        self._book = book
        self._offered_at: defaultdict[int, dict[UpdateId, float]] = defaultdict(dict)  # by chunk
        self._complainants: dict[PeerId, list[PeerId]] = {}  # of the last round, by lead

    def note_published(self, update: Manifest, now: float, uplink: float) -> None:
        """Record this peer's update. It counts as offered once the uplink can have carried it."""
        chunks = range(self._state.exchange.num_chunks)
        size = sum(update.entries[file].size for k in chunks for file in _first_files(update, k))
        for chunk in chunks:
            self._offered_at[chunk][update.update] = now + size / uplink

    def read_complaints(self) -> None:
        """Look up who has complained of the last round. Call this when the committees change."""
        state = self._state
        self._complainants = {
            lead: self._book.complainants(lead, state.round - 1) for lead in state.live
        }

    def needs(self, chunk: int) -> list[tuple[UpdateId, int]]:
        """Return the files of a chunk that this peer fetches as a witness."""
        if self._state.tally.averages(chunk):
            return []
        return [(m.update, file) for m in self._witnessed(chunk) for file in _first_files(m, chunk)]

    def review(self, chunk: int, now: float) -> None:
        """As a witness, offer the lead the files of a chunk that have arrived."""
        state = self._state
        for update in self._witnessed(chunk):
            files = _first_files(update, chunk)
            is_here = state.registry[update.update].held.has_all(files)
            if is_here and update.update not in self._offered_at[chunk]:
                self._offered_at[chunk][update.update] = now
                lead = state.committees.of(chunk)[:1]
                state.exchange.announcer.add_chunks_for(lead, update.update, *files)

    def is_witness(self, chunk: int) -> bool:
        """Whether this peer passes any update's chunk on to its lead."""
        return any(self._witnessed(chunk))

    def _witnessed(self, chunk: int) -> Iterator[Manifest]:
        """Yield the updates of the members that the chunk's lead has failed in the last round.

        Nothing is yielded unless this peer comes first in the rest of the committee.
        """
        state = self._state
        committee = state.committees.of(chunk)
        if not state.has_one_author or state.local not in committee[1:3]:
            return
        for owner in self._complainants.get(committee[0], ()):
            witnesses = [member for member in committee[1:] if member != owner]
            known = state.registry.find(owner, state.round)
            if known is not None and witnesses[:1] == [state.local]:
                yield known.manifest

    def failures(self) -> dict[PeerId, str]:
        """Return the leads that have failed this peer, with a reason. Call it as the round closes.

        None is returned if this peer's own link is the likelier cause: if it was full when the
        leads should have had the update or later, or if most leads have failed.
        """
        state = self._state
        if state.exchange.link_full_at >= self._offers_due():
            return {}
        leads = set()
        failed = {}
        for chunk in range(state.exchange.num_chunks):
            authors = state.leads(chunk)
            if len(authors) != 1 or state.local in authors:  # a new lead may have had no time
                continue
            [lead] = authors
            leads.add(lead)
            if reason := self._failure(lead, chunk):
                failed[lead] = reason
        return failed if len(failed) <= max(1, len(leads) // 2) else {}

    def _failure(self, lead: PeerId, chunk: int) -> str:
        """Say how a lead has failed this peer in a chunk; empty if it has not."""
        state = self._state
        average = state.best_average(chunk)
        if average is None:
            return f"chunk {chunk} has no average"
        if lead not in average.signatures and not self._has_other_start(lead, average, chunk):
            return f"chunk {chunk} has another member's average"
        if not average.is_confirmed and not state.holds(state.copy_of(average, chunk), chunk):
            return f"its average of chunk {chunk} has not arrived"
        due = self._offers_due()
        timely = {update for update, time in self._offered_at[chunk].items() if time <= due}
        if timely.difference(average.sources):
            return f"its average of chunk {chunk} lacks an update that it was offered in time"
        return ""

    def _has_other_start(self, lead: PeerId, average: Average, chunk: int) -> bool:
        """Whether a lead has averaged the same updates, but from other start weights.

        Then the others' slow uplinks may have kept it from getting theirs.
        """
        state = self._state
        taken = state.registry[state.copy_of(average, chunk)].manifest
        own = (each.signatures.get(lead) for each in state.rivals(average, chunk))
        starts = (state.registry[each].manifest.header.base_hash for each in own if each)
        return any(start != taken.header.base_hash for start in starts)

    def _offers_due(self) -> float:
        """Return until when an offer is timely."""
        opened_at = self._state.clock.opened_at
        return opened_at + TIMELY_SHARE * (self._state.collect_end - opened_at)


def _first_files(update: Manifest, chunk: int) -> Sequence[int]:
    """Return the files of a chunk that a lead fetches first: the layers, or else the exact file."""
    return update.files(chunk, update.deepest_layer(chunk))


# Takes the chunks away from a lead that is alive, but keeps failing its members.
#
# With a deadline, nobody acts in place of a live lead (``RoundState.has_one_author``). Instead,
# each member announces which leads have failed it in a round. Members must agree on the leads, so
# all count the same complaints, and none acts on what it has only observed itself.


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
