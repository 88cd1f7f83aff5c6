"""Sets the exchange deadline of a round.

The peers' clocks need not be synchronised. A peer sets the deadline when it has received the
manifests of a quorum of the live members, or when its own training deadline passes. So no single
peer can start the countdown by publishing early. ``waiting`` says when the clock stands still.
"""

import math
from collections.abc import Collection, Set

from p2pfl_torrent.core.exchange.waiting import Reason, planning_seconds, stops_clock
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.terms.genesis import RoundTerms
from p2pfl_torrent.core.user_events import DeadlineSet

EXTENSION_SHARE = 0.5  # of the exchange timeout: enough for updates that are nearly complete
# without doubling the wait
MAX_PAUSES = 256  # in a round; further ones prolong the last
MIN_QUORUM = 2  # members; a single manifest, even this peer's own, never sets the deadline


def quorum(round_terms: RoundTerms, members: int) -> int:
    """How many members are a quorum of ``members``."""
    return max(MIN_QUORUM, math.ceil(round_terms.quorum * members))


class LatestRounds:
    """The latest round of which each other member has signed an update.

    A peer publishes an update only after it has closed all earlier rounds. So a peer that receives
    headers from two or more rounds ahead was left behind, and the others will not wait for it.

    Attributes:
        furthest: the latest round of any member.
    """

    def __init__(self) -> None:
        self._newest: dict[PeerId, int] = {}
        self.furthest = 0

    def record(self, owner: PeerId, round: int) -> None:
        """Record a verified header of a member."""
        self._newest[owner] = max(round, self._newest.get(owner, 0))
        self.furthest = max(round, self.furthest)

    def beyond(self, round: int) -> set[PeerId]:
        """Return the members that have reached a later round."""
        return {member for member, newest in self._newest.items() if newest > round}

    def has_passed(self, round: int, others: Collection[PeerId], quorum: int) -> bool:
        """Whether a quorum of the others, or all if they are fewer, are beyond the next round."""
        beyond = sum(self._newest.get(peer, 0) > round + 1 for peer in others)
        return 0 < min(quorum, len(others)) <= beyond


class RoundClock:
    """The deadlines of one round at one peer, in seconds of the caller's monotonic clock.

    Args:
        least: with fewer updates, nothing can be averaged, so a quorum is at least so many.
        is_secure: whether the swarm has secure sums. They carry nothing over, so even a deadline
            stands still while too few members remain for a sum.

    Attributes:
        began_at: when the round began.
        opened_at: when the exchange window opened; infinite until then.
        deadline: when the exchange ends; None until it is set, and while the clock stands still.
        extended: whether the deadline was extended.
        changes: how often the window has opened, and the clock has stopped or gone on.
    """

    def __init__(
        self,
        round_terms: RoundTerms,
        round: int,
        now: float,
        least: int = 1,
        *,
        is_secure: bool = False,
    ) -> None:
        self.round = round
        self.began_at = now
        self.opened_at = math.inf
        self.deadline: float | None = None
        self.extended = False
        self.changes = 0
        self._least = least
        self._is_secure = is_secure
        self._terms = round_terms
        self._train_deadline = now + round_terms.train_timeout
        self._window = math.inf, round_terms.exchange_timeout  # its start and its length
        self._published: set[PeerId] = set()
        self._pauses: list[tuple[float, float]] = []  # the end of a current one is infinite
        self._is_paused = False

    def add_publisher(self, owner: PeerId) -> None:
        """Record that a verified header by this owner is known for the round."""
        self._published.add(owner)

    def quorum(self, live: int) -> int:
        """How many of ``live`` members must have published before the deadline is set."""
        return quorum(self._terms, live)

    def after(self, time: float, seconds: float) -> float:
        """Return when the clock has run for some seconds since a time; infinite if that is open."""
        for start, end in self._pauses:
            if time < end and start < time + seconds:
                time, seconds = end, seconds - max(0.0, start - time)
        return time + seconds

    def advance(
        self,
        live: Set[PeerId],
        now: float,
        reasons: Collection[Reason] = (),
        late_owners: Set[PeerId] = frozenset(),
    ) -> DeadlineSet | None:
        """Set the deadline if it is time, or stop the clock. Returns a new deadline, or None.

        Args:
            reasons, late_owners: as in ``Pace``.
        """
        before, why = self.changes, "resumed"
        if self.opened_at == math.inf:
            has_quorum = self._has_quorum(live, late_owners)
            if has_quorum or now >= self._train_deadline:
                why = "quorum" if has_quorum else "train_timeout"
                self.opened_at, self._window = now, (now, self._terms.exchange_timeout)
                self.changes += 1
        is_held = stops_clock(self._terms, reasons, has_quorum=self.opened_at < math.inf)
        is_held |= self._is_secure and Reason.TOO_FEW in reasons
        self._set_paused(is_held and not self.is_over(now), now)
        if self.changes == before:
            return None
        self._train_deadline = self.after(self.began_at, self._terms.train_timeout)
        deadline = self.after(*self._window)
        self.deadline = None if deadline == math.inf else deadline
        if self.deadline is None:
            return None
        return DeadlineSet(self.round, deadline - now, why, self._terms.has_deadline)

    def _has_quorum(self, live: Set[PeerId], late_owners: Set[PeerId]) -> bool:
        """Whether enough members have published. Late weights must not hurry the others."""
        needed = self.quorum(len(live))
        if len(self._published) < needed or len(self._published) < self._least <= len(live):
            return False
        published = self._published & live
        is_enough_on_time = len(published - late_owners) >= min(needed, len(live - late_owners))
        return len(published) >= needed and is_enough_on_time

    def _set_paused(self, is_paused: bool, now: float) -> None:
        if is_paused == self._is_paused:
            return
        is_new = is_paused and len(self._pauses) < MAX_PAUSES
        start = now if is_new else self._pauses.pop()[0]
        self._pauses.append((start, math.inf if is_paused else now))
        self._is_paused = is_paused
        self.changes += 1

    def extension(self) -> float:
        """Seconds by which the deadline can be extended, once."""
        return self._terms.exchange_timeout * EXTENSION_SHARE

    def extend(self, now: float) -> DeadlineSet:
        """Extend the deadline, counted from now."""
        if self.extended or self.deadline is None:
            raise AssertionError("a deadline can be extended once, after it was set")
        self.extended, self._window = True, (now, self.extension())
        self.deadline = now + self.extension()
        return DeadlineSet(self.round, self.deadline - now, "extension", self._terms.has_deadline)

    def seconds_to_plan_for(self, now: float) -> float:
        """Return the time that is left for transfers which the round could do without.

        If the window has opened only with the last update, as it does for two members, the end of
        collecting is the only limit.
        """
        if now <= self.opened_at:
            return math.inf
        if self.deadline is not None and self._terms.is_set("exchange_timeout"):
            return self.deadline - now
        return planning_seconds(self._terms, now - self.began_at)

    def is_over(self, now: float) -> bool:
        """Whether the exchange deadline has passed."""
        return self.deadline is not None and now >= self.deadline

    def latest_end(self, resumes_at: float = math.inf) -> float:
        """Return when the deadline passes at the latest, with its extension, if the clock runs.

        Args:
            resumes_at: when a clock that stands still goes on.
        """
        is_open = self.opened_at < math.inf
        end = self.next_wakeup()
        if end == math.inf:
            end = resumes_at + (self._window[1] if is_open else self._terms.train_timeout)
        if not is_open:
            end += self._terms.exchange_timeout
        return end if self.extended else end + self.extension()

    def next_wakeup(self) -> float:
        """When to call ``advance`` and ``is_over`` again, because a deadline passes."""
        if self.opened_at == math.inf:
            return self._train_deadline
        return math.inf if self.deadline is None else self.deadline
