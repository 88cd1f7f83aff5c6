"""Keeps ``Facts.absences`` up to date, and alike at all members.

An absence begins when a member is lost, and ends when that member has counted in a round. So
neither its own crashes nor the restarts of others renew the patience. Members announce a ``Stance``
on each absence. A peer that has missed a loss learns of it that way, and follows when most of the
others have stopped waiting.
"""

import math
from collections.abc import Collection, Iterable, Mapping, Set
from typing import NamedTuple

from p2pfl_torrent.core.exchange.exchange_events import RosterUpdated
from p2pfl_torrent.core.exchange.waiting import (
    LONG_ROUND,
    REUNION_SECONDS,
    SHORT_PATIENCE,
    Absence,
    Facts,
)
from p2pfl_torrent.core.membership.activity import MAX_STANCES, Activity, Stance, Task, short_id
from p2pfl_torrent.core.peers import PeerId

AGREEMENT_SECONDS = 30.0  # within which all members notice a loss, and announce their stances
GOING_ON = Stance.WAIVED, Stance.GIVEN_UP, Stance.FAILING
SAVED_STEP = 10  # seconds; what is saved changes no more often


class SavedAbsences(NamedTuple):
    """What a peer keeps across a restart. The patience does not run while the peer is down.

    Attributes:
        members: for each other member, the seconds since its first loss, the number of its losses,
            and whether it is given up.
    """

    work_seconds: int
    members: dict[PeerId, tuple[int, int, bool]]


class Absences:
    """Changes the absences among a peer's facts.

    Attributes:
        predecessor: the member whose place this peer has taken, if any.
        repeated: another member whose update of this round was probably this site's, if any.
        is_restored: whether this peer has been in a round before a restart.
        finished_apart: the members that have finished the run and left since this peer lost them.
            The last round still waits for them, or it would end with another model than theirs.
    """

    def __init__(self, facts: Facts) -> None:
        self.predecessor: PeerId | None = None
        self.repeated: PeerId | None = None
        self.is_restored = False
        self.finished_apart: Set[PeerId] = frozenset()
        self._facts = facts
        self._changed_at = 0.0  # when a member was last lost or found
        self._behind_since = math.inf  # when it saw that most others are in a later round
        self._has_gathered = False  # other members may then be in round 1 before this peer is
        self._absences = facts.lost
        self._joined: Mapping[PeerId, int] = {}
        self._by_short_id: dict[str, PeerId] = {}  # the peers that are not live, and may return
        self._replaced: set[PeerId] = set()
        self._last_predecessor: PeerId | None = None  # is kept after this peer has counted
        self._chosen_at = -math.inf  # when ``choose_predecessor`` chose it
        self._dismissed: set[PeerId] = set()

    # --- what happens ------------------------------------------------------------------------

    def set_members(
        self, roster: RosterUpdated, activities: Mapping[PeerId, Activity], now: float
    ) -> None:
        """Record the members that were lost, and forget those that will not return.

        All members must arrive at the same absences. A peer that waits for fewer members than the
        others closes the round without an update that they count, and gets another model.
        """
        facts = self._facts
        before = self._joined
        self._joined = roster.live
        if before.keys() != roster.live.keys():
            self._changed_at = now
        self._has_gathered |= len(before) >= facts.terms.client_num
        # This comes before the new losses are recorded: a member that was live until it finished
        # and left has not finished apart from this peer.
        is_patient_end = facts.round == facts.terms.total and facts.patience_seconds > 0
        self.finished_apart = roster.finished & self._absences.keys() if is_patient_end else set()
        for member in sorted(before.keys() - roster.live.keys() - {facts.local}):
            # A peer that goes while the swarm still gathers is not awaited. Once all have come, the
            # others may be in round 1 already, and wait for it. Nobody waits for a stuck one.
            if (facts.round or self._has_gathered) and not _is_stuck(activities.get(member)):
                absence = self._absences.get(member)
                # A further loss keeps ``since``, so a member that keeps crashing gets the patience
                # only once. An outage of this peer is not held against the member.
                if absence is None or absence.is_own_outage:
                    absence = self._absences[member] = Absence(now, now)
                absence.lost_at = now
                absence.first_round = before[member]
                absence.losses += 1
        # This comes after the loop, which also records the members that have just left for good.
        self._forget(roster.revoked | (roster.left - roster.away - self.finished_apart))
        found = (each for member, each in self._absences.items() if member not in roster.live)
        recent = [each for each in found if now < each.lost_at + AGREEMENT_SECONDS]
        # If more members have just vanished than remain, this peer is probably the one that is cut
        # off. That excuses only a member's first loss.
        if len(recent) > len(roster.live):
            for absence in recent:
                absence.is_own_outage = absence.losses == 1
        self._by_short_id = {short_id(member): member for member in sorted(roster.away)}
        self._replaced -= roster.live.keys()
        self._dismissed &= roster.live.keys()

    def end_round(self, *, is_caught_up: bool) -> None:
        """End the absences that the round which is over has settled.

        Args:
            is_caught_up: whether the next round begins with the weights of other members.
        """
        facts, is_patient = self._facts, self._facts.patience_seconds > 0

        def has_ended(member: PeerId, absence: Absence) -> bool:
            if member in facts.live:
                has_counted = facts.live[member] <= facts.round
                return (
                    has_counted
                    or not absence.losses
                    or (facts.round > 0 and not absence.is_given_up)
                )
            if is_caught_up and not absence.losses:
                return True  # it may have gone long ago; otherwise the others announce it
            return not (is_patient or absence.is_given_up or facts.has_too_few)

        self._behind_since = math.inf
        self.repeated = None
        self._dismissed.clear()
        self._forget(self.finished_apart)
        if facts.live.get(facts.local, 0) <= facts.round:
            self.predecessor = None
        self._forget([member for member, each in self._absences.items() if has_ended(member, each)])

    def review(self, activities: Mapping[PeerId, Activity], now: float) -> None:
        """Follow the stances of the others, and end the patience where it is over."""
        facts = self._facts
        for other, activity in facts.trusted.items():
            for name, stance in activity.stances:
                member = self._by_short_id.get(name)
                if member is not None and member not in self._replaced:
                    self._learn(member, stance, other, now)
        facts.away = {
            member
            for member in self._absences
            if member not in facts.live and not _is_stuck(activities.get(member))
        }
        self._give_up_members(now)

    def _give_up_members(self, now: float, ahead: Collection[Activity] = ()) -> None:
        """End the patience with each member for which it is over. Nothing else gives one up.

        Args:
            ahead: the activities of the members that this peer follows into a later round.
        """
        facts = self._facts
        seconds = facts.patience_seconds if self._absences else 0.0
        for member, absence in self._absences.items():
            is_away = member in facts.away
            if not facts.round:  # no stances are announced yet
                is_over = absence.is_waived
            elif ahead:  # members that joined after it was lost have no stance on it
                is_over = is_away and not any(each.stance_on(member) for each in ahead)
            elif facts.has_too_few or not seconds:
                is_over = False
            else:  # a peer that went on alone would get another model than those that wait
                votes = absence.is_waived + self._count(member, *GOING_ON)
                is_agreed = is_away and 2 * votes >= len(facts.live)
                is_over = is_agreed or now >= absence.since + seconds
            absence.is_given_up |= is_over

    def _learn(self, member: PeerId, stance: Stance, other: PeerId, now: float) -> None:
        facts = self._facts
        if stance is Stance.REPLACED:
            if not self._facts.is_open:
                return
            self._replaced.add(member)
            absence = self._absences.pop(member, None)
            if absence is not None and other != facts.local:
                self._absences.setdefault(other, absence)
        elif other != facts.local and stance not in (Stance.DISMISSED, Stance.REPEATED):
            is_awaited = stance.is_waiting
            self._absences.setdefault(member, Absence(now, now, 1, is_given_up=not is_awaited))
            if is_awaited and not facts.trusted[other].waits_briefly:
                # It has seen that rounds are long. All must wait alike, or their models differ.
                facts.work_seconds = max(facts.work_seconds, LONG_ROUND)

    def follow_later_round(self, now: float) -> bool:
        """Give up the members without which most others have gone on; return whether they have."""
        facts = self._facts
        ahead = [each for each in facts.trusted.values() if each.round > facts.round]
        if 2 * len(ahead) <= len(facts.live.keys() - {facts.local}):
            return False
        self._behind_since = min(self._behind_since, now)
        if now < max(self._changed_at + AGREEMENT_SECONDS, self._behind_since + REUNION_SECONDS):
            return False  # after an outage or a suspension, this peer meets the others one by one
        self._give_up_members(now, ahead)
        return True

    def choose_predecessor(
        self, now: float, published: Set[PeerId], *, is_settled: bool, joined_at: float = -math.inf
    ) -> bool:
        """Take the place of the member that was lost last; return whether this call has done so.

        Args:
            published: the members with an update in this round. They are replaced first, so that
                after a wrong guess the round still waits for the update that it lacks.
            is_settled: whether this peer has begun the run or has finished an exchange, and so
                replaces no member that it has met.
            joined_at: when this peer has joined, if the run was in progress. It has not met the
                members that were lost by then, although their old records made them seem live.
        """
        absences = self._absences
        vacant = self.awaited(now) or [m for m in self._facts.away if absences[m].is_given_up]
        met = {m for m in vacant if self.was_lost_after(m, joined_at)}
        if is_settled:
            vacant = [member for member in vacant if member not in met]
        if self.predecessor is not None or not vacant or not self._facts.is_open:
            return False
        self._chosen_at = now
        self._replace_last_lost([member for member in vacant if member in published] or vacant)
        return True

    def correct_predecessor(self, now: float) -> None:
        """Take another place if the chosen member is back, or another newcomer has replaced it.

        A site does not know its old key, so it can only guess among several members that are away.
        After a wrong guess, the others would wait for its old key until their patience ends.
        """
        if self._last_predecessor is None or not self._is_occupied(self._last_predecessor):
            return
        # A member that was lost much later ran beside this peer, and so is another site.
        lost_by = self._chosen_at + AGREEMENT_SECONDS
        if vacant := [m for m in self.awaited(now) if self._absences[m].since <= lost_by]:
            self._replace_last_lost(vacant)

    def _is_occupied(self, member: PeerId) -> bool:
        """Whether a member is live, or a newcomer with a lower id announces that it replaces it."""
        facts = self._facts
        lower = (each for other, each in facts.trusted.items() if other < facts.local)
        is_replaced = any(each.stance_on(member) is Stance.REPLACED for each in lower)
        return member in facts.live or is_replaced

    def _replace_last_lost(self, members: Iterable[PeerId]) -> None:
        self.predecessor = max(members, key=lambda member: (self._absences[member].lost_at, member))
        self._last_predecessor = self.predecessor

    def waive(self, members: Iterable[PeerId], now: float) -> None:
        """Record that the user wants to go on without members that are away."""
        for member in members:
            self._absences[member].is_waived = True
        self._give_up_members(now)

    def dismiss(self, members: Set[PeerId]) -> None:
        """Record that the user wants to go on without these members, if they train or are full."""
        facts = self._facts
        training = {m for m, each in facts.trusted.items() if each.task is Task.TRAINING}
        dispensable = training | facts.full if facts.can_spare_full else training - facts.full
        self._dismissed |= (dispensable & members) - {facts.local}

    def _forget(self, members: Collection[PeerId]) -> None:
        for member in members:
            self._absences.pop(member, None)
        self._facts.away = self._facts.away - set(members)

    # --- queries -----------------------------------------------------------------------------

    def __contains__(self, member: PeerId) -> bool:
        """Whether a member was lost, and has not counted in a round since."""
        return member in self._absences

    def was_lost_after(self, member: PeerId, time: float) -> bool:
        """Whether this peer has seen a member live, and has lost it after a time."""
        absence = self._absences.get(member)
        return absence is not None and absence.first_round > 0 and absence.lost_at > time

    def reconnects_until(self, member: PeerId) -> float:
        """Return until when an awaited member that is back may still be opening its streams."""
        absence = self._absences.get(member)
        if absence is None or absence.is_given_up or member not in self._facts.live:
            return -math.inf
        patient_until = absence.since + self._facts.patience_seconds
        return min(self._changed_at + REUNION_SECONDS, patient_until)

    def first_rounds(self) -> dict[PeerId, int]:
        """Return ``Absence.first_round`` of each such member."""
        return {member: each.first_round for member, each in self._absences.items()}

    def num_dead(self) -> int:
        """Return how many of the members that are away were declared dead."""
        return len(self._facts.away & self._facts.dead)

    def num_given_up(self) -> int:
        """Return how many of the members that are away were given up, as of the last review."""
        return sum(self._absences[member].is_given_up for member in self._facts.away)

    def timeout_at(self, joining: Set[PeerId]) -> float:
        """Return when ``absence_timeout`` is over for all but these; inf if it does not apply."""
        away = self._facts.away - joining
        if not away or (patience := self._facts.patience.away) is None:
            return math.inf
        return max(self._absences[member].since for member in away) + patience

    def awaited(self, now: float) -> list[PeerId]:
        """Return the members that are away, and whose patience still runs."""
        if not self._facts.away:
            return []
        seconds = self._facts.patience_seconds
        found = ((member, self._absences[member]) for member in sorted(self._facts.away))
        return [m for m, each in found if not each.is_given_up and now < each.since + seconds]

    def given_up(self, now: float) -> Set[PeerId]:
        """Return the members that are away, and whose patience is over."""
        facts = self._facts
        if facts.patience.away is not None and not facts.terms.has_deadline:
            return facts.away - set(self.awaited(now))
        return {member for member in facts.away if self._absences[member].is_given_up}

    def is_failing(self) -> bool:
        """Whether most other live members announce that this peer keeps failing."""
        return 2 * self._count(self._facts.local, Stance.FAILING) >= len(self._facts.live)

    def is_dismissed(self) -> bool:
        """Whether half of the live members want to go on without this peer.

        If its disk is full, it counts like an absent member: half of the waiting ones are enough.
        """
        facts = self._facts
        current = (each for each in facts.trusted.values() if each.round >= facts.round)
        votes = sum(each.stance_on(facts.local) is Stance.DISMISSED for each in current)
        if facts.local in (full := facts.full):
            return facts.can_spare_full and 2 * votes >= len(facts.live) - len(full)
        return 2 * votes >= max(1, len(facts.live))

    def _count(self, member: PeerId, *stances: Stance) -> int:
        """Return how many other live members announce one of these stances on a member."""
        facts = self._facts
        others = (each for other, each in facts.trusted.items() if other != facts.local)
        return sum(each.stance_on(member) in stances for each in others)

    def needs_announcing(self, now: float) -> bool:
        """Whether other members need this peer's stances, even in a short round."""
        facts = self._facts
        others = (each for member, each in facts.trusted.items() if member != facts.local)
        if any(stance.is_waiting for each in others for _, stance in each.stances):
            return True
        return any(stance is not Stance.GIVEN_UP for _, stance in self.stances(now))

    def waits_briefly(self, now: float) -> bool:
        """Whether this peer awaits a member, and no longer than is usual in short rounds."""
        return bool(self.awaited(now)) and self._facts.patience_seconds <= SHORT_PATIENCE

    def stances(self, now: float) -> tuple[tuple[str, Stance], ...]:
        """Return what this peer announces; the most important stances, if there are many."""
        found = {} if self.predecessor is None else {self.predecessor: Stance.REPLACED}
        if self.repeated is not None:
            found.setdefault(self.repeated, Stance.REPEATED)
        found |= dict.fromkeys(sorted(self._dismissed), Stance.DISMISSED)
        for member in self.awaited(now):
            is_waived = self._absences[member].is_waived
            found.setdefault(member, Stance.WAIVED if is_waived else Stance.AWAITED)
        given_up = self.given_up(now)
        for member, absence in reversed(self._absences.items()):
            if absence.is_given_up and absence.losses > 1:
                found.setdefault(member, Stance.FAILING)
            elif member in given_up:
                found.setdefault(member, Stance.GIVEN_UP)
        return tuple((short_id(member), each) for member, each in found.items())[:MAX_STANCES]

    # --- restarts ----------------------------------------------------------------------------

    def save(self, now: float) -> SavedAbsences:
        """Return what to keep across a restart."""
        facts = self._facts
        live = facts.live.keys() - {facts.local} if facts.round else ()
        members = dict.fromkeys(sorted(live), (0, 0, False))
        for member, each in self._absences.items():
            if each.is_own_outage and member in live:
                continue
            steps = 0 if each.is_given_up else int((now - each.since) / SAVED_STEP)
            members[member] = steps * SAVED_STEP, each.losses, each.is_given_up
        return SavedAbsences(int(facts.work_seconds // LONG_ROUND * LONG_ROUND), members)

    def restore(self, saved: SavedAbsences, now: float) -> None:
        """Go on from what was saved. Every member is away until this peer meets it again."""
        self._facts.work_seconds, self.is_restored = saved.work_seconds, bool(saved.members)
        for member, (seconds, losses, is_given_up) in saved.members.items():
            self._absences[member] = Absence(now - seconds, now, losses, is_given_up=is_given_up)
        self.review({}, now)


def _is_stuck(activity: Activity | None) -> bool:
    return activity is not None and activity.task is Task.STUCK
