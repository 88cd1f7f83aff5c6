"""Observes the leads of a round, to find those of which this peer complains.

A lead fails this peer if it delivers no average of a chunk, or leaves out an update that this peer
has offered it in time. Each member offers its own update. One member's complaint is not enough, so
in the next round a *witness* from the committee offers the lead that member's chunk too.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence

from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.routes.reduce.complaints import ComplaintBook
from p2pfl_torrent.core.routes.reduce.round_state import RoundState
from p2pfl_torrent.core.routes.reduce.tally import Average
from p2pfl_torrent.core.transfer.manifest import Manifest, UpdateId

TIMELY_SHARE = 0.5  # of the time for collecting; the rest allows for unequal clocks and links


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
