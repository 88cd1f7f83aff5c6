"""Collects the facts from which ``Facts.waits`` works out for whom a peer waits."""

import copy
import math
from collections.abc import Callable, Mapping, Set

from p2pfl_torrent.core.exchange.absences import Absences
from p2pfl_torrent.core.exchange.exchange_events import RosterUpdated
from p2pfl_torrent.core.exchange.former_keys import FormerKeys
from p2pfl_torrent.core.exchange.waiting import (
    ABSENT,
    LONG_ROUND,
    Facts,
    Goal,
    Patience,
    Reason,
    Wait,
)
from p2pfl_torrent.core.membership.activity import Activity, Stance, Task
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.terms.genesis import RoundTerms

NO_PATIENCE = Patience(0.0, 0.0, 0.0, is_members_set=True, away=0.0)


class Pace(Facts):
    """One peer's facts, kept up to date with the members' work and absences.

    Until ``patience`` is set, the peer waits for nobody that is away.

    Attributes:
        activities: the latest that each member has announced, this peer included.
        last_activities: the same, also of members that have withdrawn theirs since.
        late_owners: the members that hand in weights from before the round.
        reasons: for which the round stays open, as of the last event.
        num_requests: how often the user has asked to go on.
    """

    def __init__(self, local: PeerId, terms: RoundTerms, *, is_open: bool = True) -> None:
        super().__init__(local, terms, NO_PATIENCE, is_open=is_open)
        self.absences = Absences(self)
        self.former_keys = FormerKeys(is_open=is_open)
        self.activities: dict[PeerId, Activity] = {}
        self.last_activities: dict[PeerId, Activity] = {}
        self.late_owners: Set[PeerId] = frozenset()
        self.reasons: Set[Reason] = frozenset()
        self.num_requests = 0
        self._overdue: set[PeerId] = set()  # not trusted again before they have published
        self._overdue_round = 0  # the last in which a member became overdue
        self._worked = 0.0  # seconds of this round in which any member has worked
        self._reviewed_at, self._changes_at = 0.0, math.inf

    # --- what happens ------------------------------------------------------------------------

    def set_ends_if_alone(self, ends_if_alone: bool) -> None:
        """Record ``Facts.ends_if_alone``; it takes effect with the next event."""
        if ends_if_alone != self.ends_if_alone:
            self.ends_if_alone = ends_if_alone
            self._changes_at = -math.inf

    def set_unattended(self, is_unattended: bool, now: float) -> None:
        """Record ``Facts.is_unattended``. A wait with too few members counts from the next call."""
        if self.is_unattended and not is_unattended and self.can_strand and self.has_too_few:
            self.too_few_since = now
        self.is_unattended = is_unattended
        self._changes_at = -math.inf

    def begin_round(self, round: int, now: float, *, is_caught_up: bool) -> None:
        """Go on to another round; ``is_caught_up`` if its weights came from other members."""
        self._count_time(now)
        self.absences.end_round(is_caught_up=is_caught_up)
        self.former_keys.end_round()
        if self.round and not self.absences.awaited(now):
            self.work_seconds = self._worked
        self.round = round
        self.began_at = self.owed_at = now
        self._worked = 0.0
        self.waited_since = math.inf
        self.delivered = frozenset()
        self.too_few_since = self.unsettled_at = -math.inf
        self.waives_all = self.has_only_own_update = self.is_unattended = False
        self._review(now)

    def set_activity(self, member: PeerId, activity: Activity | None, now: float) -> None:
        """Record what a member announces; None if it has stopped announcing."""
        self._count_time(now)
        if activity is None:
            self.activities.pop(member, None)
        else:
            self.activities[member] = self.last_activities[member] = activity
            self.former_keys.read_claims({member: activity})
        if activity is None or activity.has_published or activity.task is Task.STUCK:
            self._overdue.discard(member)
        self._review(now)

    def set_members(
        self,
        roster: RosterUpdated,
        live: Mapping[PeerId, int],
        drawn: Set[PeerId] | None,
        now: float,
    ) -> None:
        """Record a roster. ``live`` and ``drawn`` are as in ``Facts``."""
        self._count_time(now)
        has_lost_work = self.owing() & roster.dead and now >= self.began_at + LONG_ROUND
        had_too_few = self.has_too_few
        if len(live) < len(self.live):
            self.last_partners = {m for m, first in self.live.items() if first <= self.round}
        self.live, self.drawn, self.dead, self.left = live, drawn, roster.dead, roster.left
        self.is_wait_ended &= self.has_too_few
        self.has_had_enough |= not self.has_too_few
        if self.has_too_few and not had_too_few:
            self.too_few_since = now
        elif has_lost_work or (had_too_few and Reason.TOO_FEW in self.reasons):
            self.unsettled_at = now
        self.absences.set_members(roster, self.activities, now)
        self.former_keys.set_members(live.keys(), roster.away)
        self.former_keys.read_claims(self.activities)
        self._review(now)

    def go_on(self, members: Set[PeerId] | None) -> None:
        """Record that the user wants to go on without some members; None for all missing ones.

        While enough members remain, this is only a vote, which the peer announces. It takes effect
        when half of the live members agree, since a peer that went on alone would get another model
        than those that wait.
        """
        self.num_requests += 1  # which also ends the stay after the last round
        # A member that trains is dismissed only by name, never as one of "all missing ones".
        self.absences.dismiss(self.full if members is None else members)
        waived = self.away if members is None else self.away & members
        self.absences.waive(waived, self._reviewed_at)
        # Counted after the waiver: these are the members for which the user still wants to wait.
        awaited = sum(not self.lost[member].is_waived for member in self.away)
        # A request that names only live members must not end a wait for missing ones.
        is_missing = members is None or bool(members - self.live.keys())
        if is_missing and self.round and len(self.live) + awaited < self.terms.min_members:
            # Too few would remain even if those return. No average is possible, so this peer needs
            # no agreement to stop waiting.
            self.is_wait_ended = True
        if is_missing and not awaited and (self.round or self.absences.is_restored):
            # A run that continues then stops waiting for its usual number of members. A new run
            # still needs all of them.
            self.waives_all = True

    def advance(
        self,
        now: float,
        has_delivered: Callable[[PeerId], bool],
        *,
        has_published: bool,
        can_follow: bool,
        has_only_own_update: bool,
    ) -> None:
        """Bring ``reasons`` up to date. Call this after each event.

        Args:
            has_delivered: whether the round needs nothing more of a member that is away.
            can_follow: whether this peer can follow members that are in a later round.
        """
        # The user may have given a member up, and the patience grows with a first training.
        is_due = now >= self._changes_at or Reason.AWAY in self.reasons
        is_due |= has_only_own_update != self.has_only_own_update
        self.has_only_own_update = has_only_own_update
        if not self.terms.has_deadline and (self.awaits_absent or self.delivered):
            before = self.delivered
            if self.away and can_follow and self.absences.follow_later_round(now):
                self.delivered = set(self.away)
            else:
                self.delivered = set(filter(has_delivered, self.away))
            is_due |= before != self.delivered
        if is_due:
            self._count_time(now)
            self._distrust_overdue(now, has_published=has_published)
            self._review(now)

    def _distrust_overdue(self, now: float, *, has_published: bool) -> None:
        """Ignore the activities of the members that have owed their updates for too long."""
        is_due = now >= self.training_ends_at() and not self.terms.is_set("train_timeout")
        if not is_due or not (overdue := self.owing() - {self.local}):
            return
        if not has_published and self._overdue_round < self.round:
            # This peer has waited in a sum, with others that have yet to train.
            overdue = {member for member in overdue if self.trusted[member].is_working}
            self.waited_since = now
        self._overdue, self._overdue_round = self._overdue | overdue, self.round

    def _count_time(self, now: float) -> None:
        """Account for the time since the last review, before the facts change."""
        since = self._reviewed_at
        self._reviewed_at = now
        if self.owing():
            self.owed_at = now
        if self.absences.awaited(since):
            self.away_at = now
        # The attempts of a member that keeps crashing must not prolong the patience with it.
        steady = (each for m, each in self.trusted.items() if m not in self.lost)
        is_unannounced = self.local not in self.activities and not self.awaits_absent
        if self.round and (is_unannounced or any(each.is_working for each in steady)):
            self._worked += now - since

    def _review(self, now: float) -> None:
        self.trusted = {
            member: activity
            for member, activity in self.activities.items()
            if member in self.live and member not in self._overdue
        }
        self.late_owners = {
            member for member, each in self.trusted.items() if each.has_late_weights
        }
        usual = (each.usual_seconds for each in self.trusted.values())
        self.work_seconds = max(self.work_seconds, self._worked, *usual)
        is_waited_for = any(each.waits_for(self.round) for each in self.trusted.values())
        self.waited_since = min(self.waited_since, now) if is_waited_for else math.inf
        self.absences.review(self.activities, now)
        waits = self.waits(Goal.CLOSE, now)
        self.reasons = {wait.reason for wait in waits}
        self._changes_at = min((wait.until for wait in waits), default=math.inf)

    # --- for whom the peer waits -------------------------------------------------------------

    @property
    def awaits_absent(self) -> bool:
        """Whether the round waits for a member that is away."""
        return not ABSENT.isdisjoint(self.reasons)

    @property
    def expected_back(self) -> list[PeerId]:
        """The members that are away and whose patience runs, as of the last event."""
        return self.absences.awaited(self._reviewed_at)

    @property
    def is_in_run(self) -> bool:
        """Whether this peer has begun a round."""
        return self.round > 0

    def stances_on_this_peer(self) -> set[Stance]:
        """Return what the live members announce about their wait for this peer's return."""
        stances = (each.stance_on(self.local) for each in self.trusted.values())
        # A newcomer that has taken this peer's place by mistake does not end that wait.
        unrelated = {Stance.DISMISSED, Stance.REPLACED, Stance.REPEATED}
        return {stance for stance in stances if stance is not None} - unrelated

    def sum_waits(self, present: Set[PeerId], began_at: float, now: float) -> list[Wait]:
        """Return what a sum waits for, given the members in it and the time of the call."""
        for_sum = copy.copy(self)
        for_sum.delivered = present
        for_sum.began_at = began_at
        return for_sum.waits(Goal.SUM, now)

    def next_wakeup(self, now: float) -> float:
        """When ``reasons`` changes, unless something happens before."""
        return self._changes_at if self._changes_at > now else math.inf
