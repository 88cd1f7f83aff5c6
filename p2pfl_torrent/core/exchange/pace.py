"""Collects the facts from which ``waiting.decide`` works out for whom a peer waits."""

import math
from collections.abc import Callable, Mapping, Set
from dataclasses import replace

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
    decide,
    gives_up_at,
    longest_wait,
    members_to_gather,
    patience_seconds,
    strands_at,
    training_ends_at,
    wait_for_needed_member,
)
from p2pfl_torrent.core.membership.activity import Activity, Stance, Task
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.terms.genesis import RoundTerms

NO_PATIENCE = Patience(0.0, 0.0, 0.0, is_members_set=True, away=0.0)


class Pace:
    """What one peer knows of the members' work and absences.

    Args:
        is_open: as for ``Absences``.

    Attributes:
        activities: the latest that each member has announced, this peer included.
        last_activities: the same, also of members that have withdrawn theirs since.
        late_owners: the members that hand in weights from before the round.
        reasons: for which the round stays open, as of the last event.
        num_requests: how often the user has asked to go on.
    """

    def __init__(self, local: PeerId, terms: RoundTerms, *, is_open: bool = True) -> None:
        self.terms = terms
        self._facts = Facts(local, terms, NO_PATIENCE, is_open=is_open)
        self.absences = Absences(self._facts, is_open=is_open)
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

    def set_patience(self, patience: Patience) -> None:
        """Record how long this peer waits. Until then, it waits for nobody that is away."""
        self._facts.patience = patience

    def set_ends_if_alone(self, ends_if_alone: bool) -> None:
        """Record ``Facts.ends_if_alone``; it takes effect with the next event."""
        if ends_if_alone != self._facts.ends_if_alone:
            self._facts.ends_if_alone = ends_if_alone
            self._changes_at = -math.inf

    def set_unattended(self, is_unattended: bool, now: float) -> None:
        """Record ``Facts.is_unattended``. A wait with too few members counts from the next call."""
        facts = self._facts
        if facts.is_unattended and not is_unattended and facts.can_strand and facts.has_too_few:
            facts.too_few_since = now
        facts.is_unattended = is_unattended
        self._changes_at = -math.inf

    def begin_round(self, round: int, now: float, *, is_caught_up: bool) -> None:
        """Go on to another round; ``is_caught_up`` if its weights came from other members."""
        facts = self._facts
        self._count_time(now)
        self.absences.end_round(is_caught_up=is_caught_up)
        self.former_keys.end_round()
        if facts.round and not self.absences.awaited(now):
            facts.work_seconds = self._worked
        facts.round, facts.began_at, facts.owed_at, self._worked = round, now, now, 0.0
        facts.waited_since, facts.delivered = math.inf, frozenset()
        facts.too_few_since = facts.unsettled_at = -math.inf
        facts.waives_all = facts.has_only_own_update = facts.is_unattended = False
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
        facts = self._facts
        self._count_time(now)
        has_lost_work = facts.owing() & roster.dead and now >= facts.began_at + LONG_ROUND
        had_too_few = facts.has_too_few
        if len(live) < len(facts.live):
            facts.last_partners = {m for m, first in facts.live.items() if first <= facts.round}
        facts.live, facts.drawn, facts.dead, facts.left = live, drawn, roster.dead, roster.left
        facts.is_wait_ended &= facts.has_too_few
        facts.has_had_enough |= not facts.has_too_few
        if facts.has_too_few and not had_too_few:
            facts.too_few_since = now
        elif has_lost_work or (had_too_few and Reason.TOO_FEW in self.reasons):
            facts.unsettled_at = now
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
        facts = self._facts
        self.num_requests += 1  # which also ends the stay after the last round
        # A member that trains is dismissed only by name, never as one of "all missing ones".
        self.absences.dismiss(facts.full() if members is None else members)
        waived = facts.away if members is None else facts.away & members
        self.absences.waive(waived, self._reviewed_at)
        # Counted after the waiver: these are the members for which the user still wants to wait.
        awaited = sum(not facts.absences[member].is_waived for member in facts.away)
        # A request that names only live members must not end a wait for missing ones.
        is_missing = members is None or bool(members - facts.live.keys())
        if is_missing and facts.round and len(facts.live) + awaited < facts.terms.min_members:
            # Too few would remain even if those return. No average is possible, so this peer needs
            # no agreement to stop waiting.
            facts.is_wait_ended = True
        if is_missing and not awaited and (facts.round or self.absences.is_restored):
            # A run that continues then stops waiting for its usual number of members. A new run
            # still needs all of them.
            facts.waives_all = True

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
        facts = self._facts
        # The user may have given a member up, and the patience grows with a first training.
        is_due = now >= self._changes_at or Reason.AWAY in self.reasons
        is_due |= has_only_own_update != facts.has_only_own_update
        facts.has_only_own_update = has_only_own_update
        if not facts.terms.has_deadline and (self.awaits_absent or facts.delivered):
            before = facts.delivered
            if facts.away and can_follow and self.absences.follow_later_round(now):
                facts.delivered = set(facts.away)
            else:
                facts.delivered = set(filter(has_delivered, facts.away))
            is_due |= before != facts.delivered
        if is_due:
            self._count_time(now)
            self._distrust_overdue(now, has_published=has_published)
            self._review(now)

    def _distrust_overdue(self, now: float, *, has_published: bool) -> None:
        """Ignore the activities of the members that have owed their updates for too long."""
        facts = self._facts
        is_due = now >= training_ends_at(facts) and not facts.terms.is_set("train_timeout")
        if not is_due or not (overdue := facts.owing() - {facts.local}):
            return
        if not has_published and self._overdue_round < facts.round:
            # This peer has waited in a sum, with others that have yet to train.
            overdue = {member for member in overdue if facts.activities[member].is_working}
            facts.waited_since = now
        self._overdue, self._overdue_round = self._overdue | overdue, facts.round

    def _count_time(self, now: float) -> None:
        """Account for the time since the last review, before the facts change."""
        facts, since, self._reviewed_at = self._facts, self._reviewed_at, now
        if facts.owing():
            facts.owed_at = now
        if self.absences.awaited(since):
            facts.away_at = now
        # The attempts of a member that keeps crashing must not prolong the patience with it.
        steady = (each for m, each in facts.activities.items() if m not in facts.absences)
        is_unannounced = facts.local not in self.activities and not self.awaits_absent
        if facts.round and (is_unannounced or any(each.is_working for each in steady)):
            self._worked += now - since

    def _review(self, now: float) -> None:
        facts = self._facts
        trusted = facts.activities = {
            member: activity
            for member, activity in self.activities.items()
            if member in facts.live and member not in self._overdue
        }
        self.late_owners = {member for member, each in trusted.items() if each.has_late_weights}
        usual = (each.usual_seconds for each in trusted.values())
        facts.work_seconds = max(facts.work_seconds, self._worked, *usual)
        is_waited_for = any(each.waits_for(facts.round) for each in trusted.values())
        facts.waited_since = min(facts.waited_since, now) if is_waited_for else math.inf
        self.absences.review(self.activities, now)
        waits = decide(facts, Goal.CLOSE, now)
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
        return self._facts.round > 0

    @property
    def has_too_few(self) -> bool:
        """Whether there are too few live members for an exchange."""
        return self._facts.has_too_few

    @property
    def full(self) -> set[PeerId]:
        """As ``Facts.full``."""
        return self._facts.full()

    @property
    def can_spare_full(self) -> bool:
        """As ``Facts.can_spare_full``."""
        return self._facts.can_spare_full

    @property
    def can_strand(self) -> bool:
        """As ``Facts.can_strand``."""
        return self._facts.can_strand

    @property
    def is_wait_ended(self) -> bool:
        """Whether this peer has stopped waiting although too few members are left."""
        return self._facts.is_wait_ended

    @property
    def waited_since(self) -> float:
        """Since when any member announces that it waits in this round or a later one."""
        return self._facts.waited_since

    @property
    def patience_seconds(self) -> float:
        """How long rounds wait for a member, from its first loss on."""
        return patience_seconds(self._facts)

    def longest_wait(self, reason: Reason, training_seconds: float = 0.0) -> float:
        """As ``waiting.longest_wait``."""
        return longest_wait(self._facts, reason, training_seconds)

    def wait_without_this_peer(self) -> float:
        """Return how long the others wait for this peer if they are too few without it."""
        return wait_for_needed_member(self._facts)

    def strands_at(self, until: float, *, has_final_leaver: bool) -> float:
        """As ``waiting.strands_at``."""
        return strands_at(self._facts, until, has_final_leaver=has_final_leaver)

    def gives_up_at(self, training_seconds: float) -> float:
        """As ``waiting.gives_up_at``."""
        return gives_up_at(self._facts, training_seconds)

    def members_to_gather(self, usual: int, given_up: Set[PeerId], final_leavers: int) -> int:
        """As ``waiting.members_to_gather``."""
        return members_to_gather(self._facts, usual, given_up, final_leavers)

    def stances_on_this_peer(self) -> set[Stance]:
        """Return what the live members announce about their wait for this peer's return."""
        stances = (each.stance_on(self._facts.local) for each in self._facts.activities.values())
        # A newcomer that has taken this peer's place by mistake does not end that wait.
        unrelated = {Stance.DISMISSED, Stance.REPLACED, Stance.REPEATED}
        return {stance for stance in stances if stance is not None} - unrelated

    def waits(self, goal: Goal, now: float) -> list[Wait]:
        """Return what keeps this peer from a goal now."""
        return decide(self._facts, goal, now)

    def sum_waits(self, present: Set[PeerId], began_at: float, now: float) -> list[Wait]:
        """Return what a sum waits for, given the members in it and the time of the call."""
        return decide(replace(self._facts, delivered=present, began_at=began_at), Goal.SUM, now)

    def next_wakeup(self, now: float) -> float:
        """When ``reasons`` changes, unless something happens before."""
        return self._changes_at if self._changes_at > now else math.inf
