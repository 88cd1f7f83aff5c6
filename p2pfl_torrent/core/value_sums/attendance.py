"""Decides who leads a sum, whom a member asks next, and when the lead stops waiting."""

import math
from collections.abc import Callable, Mapping, Set

from p2pfl_torrent.core.exchange.pace import Pace
from p2pfl_torrent.core.exchange.waiting import ABSENT, stops_clock
from p2pfl_torrent.core.lifecycle.wait_reports import Pending
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.value_sums.messages import Offer

FIRST_PAUSE, MAX_PAUSE = 0.05, 2.0  # seconds before a member is asked again; the pause doubles
HELD_PAUSE = 20.0  # replaces MAX_PAUSE while members work; each sends its offer when it arrives
LEAD_TIMEOUTS = 3  # exchange time-outs that a lead may take: to wait, to collect, and to retry


class SumAttendance:
    """What one member knows of the others in one sum.

    Args:
        live: returns the live members, each with the round from which it takes part.
        expected: the number of members to wait for, even if some of them are dead now.
        drawn: the members that train in this round; empty if all do.
        finished: returns the members that have left with the final model.

    Attributes:
        offers: of the members that are known to wait in the sum, this one included.
        passed: the members that will not make this sum.
    """

    def __init__(
        self,
        local: PeerId,
        own: Offer,
        pace: Pace,
        live: Callable[[], Mapping[PeerId, int]],
        expected: int,
        now: float,
        drawn: Set[PeerId] = frozenset(),
        finished: Callable[[], Set[PeerId]] = frozenset,
    ) -> None:
        terms = pace.terms
        self.offers = {local: own}
        self.passed: set[PeerId] = set()
        self.live = live
        self._local, self._place, self._terms, self._expected = local, own.place, terms, expected
        self._deadline = now + terms.train_timeout
        self._leads_itself_at = self._deadline + LEAD_TIMEOUTS * terms.exchange_timeout
        self._pace = pace
        self._drawn = drawn
        self._finished = finished
        self._finished_before = finished()
        self._began_at = self._advanced_at = now
        self._has_quorum = self._is_held = self._lacks_members = False
        self._excluded: set[PeerId] = set()
        self._pauses: dict[PeerId, tuple[float, float]] = {}  # their ends and lengths

    def advance(self, now: float) -> None:
        """Put off the deadline by the time in which other members have worked, as in a round."""
        if self._is_held:
            self._deadline += now - self._advanced_at
            self._leads_itself_at += now - self._advanced_at
        present = (self.offers.keys() & self.live().keys()) | self.passed
        waits = self._pace.sum_waits(present, self._began_at, now)
        reasons = {wait.reason for wait in waits}
        self._is_held = stops_clock(self._terms, reasons, has_quorum=self._has_quorum)
        self._lacks_members, self._advanced_at = bool(reasons & ABSENT), now
        if self._terms.is_set("train_timeout"):
            self._deadline = min(self._deadline, self._began_at + self._terms.train_timeout)

    @property
    def _max_pause(self) -> float:
        return HELD_PAUSE if self._is_held and not self._lacks_members else MAX_PAUSE

    def record(self, member: PeerId, offer: Offer) -> None:
        """Record that a member waits in the sum."""
        if member not in self._excluded:
            self.offers[member] = offer
            self.passed.discard(member)

    def forget(self, member: PeerId) -> None:
        """Drop the offer of another member, which may have restarted."""
        if member != self._local:
            self.offers.pop(member, None)

    def record_failure(self, member: PeerId, now: float) -> None:
        """Record that a member has not sent its values. After the deadline, it is left out."""
        self.forget(member)
        if now >= self._deadline and member != self._local:
            self._excluded.add(member)

    def lead(self, now: float) -> PeerId:
        """Return the first live member that waits in the sum, preferably one with values."""
        for member in self.offers.keys() - self.live().keys():
            self.forget(member)
        if now >= self._leads_itself_at:
            return self._local
        return min(self.offers, key=lambda member: (not self.offers[member].fields, member))

    def to_ask(self, now: float) -> list[PeerId]:
        """Return the members to send this one's offer to: its lead, or all that the lead lacks."""
        lead = self.lead(now)
        members = self._unknown() if lead == self._local else [lead]
        return [member for member in members if self._pauses.get(member, (now, 0.0))[0] <= now]

    def pause(self, member: PeerId, now: float) -> None:
        """Do not ask a member again for a while."""
        last = self._pauses.get(member, (now, FIRST_PAUSE / 2))[1]
        seconds = min(self._max_pause, 2 * last)
        self._pauses[member] = now + seconds, seconds

    def next_wakeup(self, now: float) -> float:
        """Return when the next pause ends. The live members are looked at then, too."""
        ends = (self._deadline, *(end for end, _ in self._pauses.values()))
        return min([now + self._max_pause, *(end for end in ends if end > now)])

    def _unknown(self) -> list[PeerId]:
        return sorted(self.live().keys() - self.offers.keys() - self.passed - self._excluded)

    def is_gathered(self, now: float) -> bool:
        """Whether the lead stops waiting. As in a round, a quorum starts the countdown."""
        live, unknown = self.live(), self._unknown()
        # Members that are not drawn come at once, and must not hurry those that train.
        counted = (live.keys() & self._drawn) or live.keys()
        if len(counted - set(unknown)) >= math.ceil(self._terms.quorum * len(counted)):
            self._has_quorum = True
            self.advance(now)
            self._deadline = min(self._deadline, now + self._terms.exchange_timeout)
        if self._place.is_in_loop:  # one that joins in this round may skip the place
            unknown = [m for m in unknown if live[m] <= self._place.round or m not in self._pauses]
        gone = self._pace.absences.num_given_up() + len(self._finished() - self._finished_before)
        is_lacking = unknown or len(live) + gone < self._expected or self._lacks_members
        return now >= self._deadline or not is_lacking

    def pending(self, now: float) -> Pending:
        """Return for whom this member waits, and until when."""
        lead = self.lead(now)
        if lead != self._local:
            return Pending([lead], self._leads_itself_at, "federate.train_timeout")
        until = self._deadline
        if now >= until:
            until += LEAD_TIMEOUTS * self._terms.exchange_timeout
        key = "bittorrent.timeout" if self._has_quorum else "federate.train_timeout"
        missing = self._unknown() or self._pace.absences.first_rounds().keys() - self.live().keys()
        return Pending(missing, math.inf if self._is_held else until, key)

    def is_hopeless(self, now: float) -> bool:
        """Whether attempts to collect the values have failed for too long."""
        return now >= self._deadline + LEAD_TIMEOUTS * self._terms.exchange_timeout

    def absent(self) -> int:
        """Return the number of expected members that do not wait in the sum."""
        round = self._place.round if self._place.is_in_loop else math.inf
        awaited = {member for member, since in self.live().items() if since <= round} - self.passed
        return max(len(awaited - self.offers.keys()), self._expected - len(self.offers))
