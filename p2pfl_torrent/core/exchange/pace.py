"""Decides how long a peer waits for other members, and why.

A time-out that the user has written is a deadline. Any other time-out counts only the time in which
no awaited member works. For that, the members of a long round announce their ``Activity``, and the
``RoundClock`` of every peer stands still meanwhile. So a round takes as long as its work does, and
a member that is merely silent costs no more in a round of hours than in one of seconds.

    a peer waits for                    until                                    decided by
    ----------------------------------  ---------------------------------------  -------------------
    a member that owes its update       a day after anybody began to wait        Pace.holds
    a member that transfers chunks      a day after the last training            Pace.holds
    dead members, if too few are left   three trainings, or wait_timeout         Pace.alone_seconds
    its own program, while others wait  three trainings without a sign of work   stuck_after
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Set
from enum import Enum, auto

from p2pfl_torrent.core.genesis import RoundTerms
from p2pfl_torrent.core.membership.activity import Activity, Task
from p2pfl_torrent.core.peers import PeerId

LONG_ROUND = 60.0  # seconds, a tenth of the default time-out; shorter rounds need no announcements
MAX_WAIT = 86_400.0  # seconds for which announced work is believed
TRAININGS = 3  # how many usual trainings a silent program, or a dead member, is given
MIN_SILENCE = 600.0  # seconds; a program with short trainings may still pause to save or to plot
RECENT_TRAININGS = 10  # the longest of these is usual, since every tenth round may validate
MAX_BLOCK_SECONDS = 120.0  # a transfer keeps its pace if a block arrives at least this often
LEAST_RATE = 125_000  # bytes per second (1 Mbit/s), for transfers whose progress is not watched
REUNION_SECONDS = 10.0  # in an outage, members are lost and found again one after the other


class Hold(Enum):
    """Why a clock stands still."""

    TRAINING = auto()
    TRANSFER = auto()
    MEMBERS = auto()  # too few are left, and others may return


def stops_clock(terms: RoundTerms, holds: Collection[Hold], *, has_quorum: bool) -> bool:
    """Whether a clock stands still for these reasons. That of a written time-out never does.

    Args:
        has_quorum: whether the clock counts ``exchange_timeout``, and not ``train_timeout``.
    """
    if not holds or terms.is_written("exchange_timeout" if has_quorum else "train_timeout"):
        return False
    return not (has_quorum and terms.has_countdown) or set(holds) != {Hold.TRAINING}


def transfer_seconds(terms: RoundTerms, nbytes: int, share: float = 1.0) -> float:
    """Return the time for a single transfer that gets a share of the exchange's time-out."""
    needed = 0.0 if terms.is_written("exchange_timeout") else min(MAX_WAIT, nbytes / LEAST_RATE)
    return max(share * terms.exchange_timeout, needed)


def stuck_after(terms: RoundTerms, usual_seconds: float) -> float:
    """Return for how long a program may give no sign of work while other members wait for it.

    Args:
        usual_seconds: the longest of its recent trainings; 0 if it has not finished any.
    """
    if terms.is_written("train_timeout"):
        return math.inf
    return min(MAX_WAIT, max(MIN_SILENCE, TRAININGS * usual_seconds)) if usual_seconds else MAX_WAIT


def planning_seconds(terms: RoundTerms, training_seconds: float) -> float:
    """Return the length of an exchange to plan for, when choosing how many bytes to send."""
    if terms.is_written("exchange_timeout"):
        return terms.exchange_timeout
    return max(terms.exchange_timeout, training_seconds)


class Pace:
    """What one peer knows of the members' work, and what it therefore waits for.

    Attributes:
        activities: the latest that each member has announced, this peer included.
        last_activities: the same, also of members that have withdrawn theirs since.
        owing: the awaited members that announce that their update of the round is yet to come.
        early: the members that hand in weights from before the round.
        waited_since: since when any member announces that it waits in this round or a later one.
        lost_until: until when the round waits for members that were declared dead.
        wait_timeout: ``federate.wait_timeout``.
        is_wait_written: whether the user has set that key.
    """

    def __init__(self, local: PeerId, terms: RoundTerms) -> None:
        self.activities: dict[PeerId, Activity] = {}
        self.last_activities: dict[PeerId, Activity] = {}
        self.owing: Set[PeerId] = frozenset()
        self.early: Set[PeerId] = frozenset()
        self.waited_since = math.inf
        self.wait_timeout, self.is_wait_written = 0.0, True
        self._local = local
        self.terms = terms
        self._round = 0
        self._opened_at = self._owed_at = 0.0  # the latter: when a member last owed its update
        self._live: Mapping[PeerId, int] = {}
        self._believed: Mapping[PeerId, Activity] = {}
        self._is_transferring = False
        self._overdue: set[PeerId] = set()  # not believed again before they have published
        self._overdue_round = 0  # the last in which a member became overdue
        self._lost: Set[PeerId] = frozenset()  # members that were declared dead, and may return
        self._longest_training = 0.0  # that was known when the last of them was lost
        self.lost_until = -math.inf
        self._first_loss_at = math.inf  # in this round; members that come and go must not hold it

    # --- what happens ------------------------------------------------------------------------

    def begin_round(self, round: int, now: float) -> None:
        """Go on to another round."""
        self._round, self._opened_at, self._owed_at = round, now, now
        self.waited_since, self._first_loss_at, self.lost_until = math.inf, math.inf, -math.inf
        if len(self._live) >= self.terms.min_members:
            self._lost = frozenset()  # the swarm has gone on without them
        self._review(now)

    def set_activity(self, member: PeerId, activity: Activity | None, now: float) -> None:
        """Record what a member announces; None if it has stopped announcing."""
        if activity is None:
            self.activities.pop(member, None)
        else:
            self.activities[member] = self.last_activities[member] = activity
        if activity is None or activity.has_published or activity.task is Task.STUCK:
            self._overdue.discard(member)
        self._review(now)

    def set_members(self, live: Mapping[PeerId, int], dead: Set[PeerId], now: float) -> None:
        """Record the live members with the first round that awaits each, and those that died."""
        needed = self.terms.min_members
        if lost := self._live.keys() & dead:
            self._first_loss_at = min(self._first_loss_at, now)
            seconds = (each.usual_seconds for each in self._believed.values())
            so_far = (now if self.owing else self._owed_at) - self._opened_at
            self._longest_training = max([so_far, *seconds])
        had_enough, self._live = len(self._live) >= needed, live
        self._lost = (self._lost | lost) & dead
        if not self._lost or len(live) + len(self._lost) < needed:
            self.lost_until = -math.inf
        elif len(live) >= needed and lost & self.owing and now >= self._opened_at + LONG_ROUND:
            self.lost_until = now + REUNION_SECONDS  # it may be this peer that is cut off
        elif len(live) >= needed:
            self.lost_until = min(self.lost_until, now + REUNION_SECONDS)
        elif had_enough:
            self.lost_until = now + self.alone_seconds()
        limit = self._first_loss_at + max(MAX_WAIT, self.wait_timeout)
        self.lost_until = min(self.lost_until, limit)
        self._review(now)

    def _review(self, now: float) -> None:
        round, live = self._round, self._live
        self._owed_at = now if self.owing else self._owed_at
        believed = self._believed = {
            member: activity
            for member, activity in self.activities.items()
            if member in live and member not in self._overdue
        }
        self.early = {member for member, each in believed.items() if each.is_early}
        self.owing = {
            member
            for member, each in believed.items()
            if live[member] <= round and each.owes_update(round)
        }
        self._is_transferring = any(
            each.is_transferring and each.round <= round for each in believed.values()
        )
        is_waited_for = any(map(self._waits_for_round, believed.values()))
        self.waited_since = min(self.waited_since, now) if is_waited_for else math.inf

    def _waits_for_round(self, activity: Activity) -> bool:
        if activity.task is Task.LEAVING:
            return activity.round > self._round
        return activity.task is Task.WAITING and activity.round >= self._round

    # --- rounds ------------------------------------------------------------------------------

    @property
    def training_ends_at(self) -> float:
        """When this peer stops waiting for members that announce that they work."""
        if self.terms.is_written("train_timeout"):
            return self._opened_at + self.terms.train_timeout
        return self.waited_since + MAX_WAIT

    def advance(self, now: float, *, has_published: bool) -> None:
        """Stop believing the members that have owed their updates for too long."""
        is_due = now >= self.training_ends_at and not self.terms.is_written("train_timeout")
        if not is_due or not (overdue := self.owing - {self._local}):
            return
        if not has_published and self._overdue_round < self._round:
            # This peer has waited in a sum, with others that have yet to train.
            overdue = {member for member in overdue if self._believed[member].is_working}
            self.waited_since = now
        self._overdue, self._overdue_round = self._overdue | set(overdue), self._round
        self._review(now)

    def holds(self, now: float) -> Collection[Hold]:
        """Return the reasons for which the round's clock should stand still now."""
        found = []
        if self.owing and now < self.training_ends_at:
            found.append(Hold.TRAINING)
        if self._is_transferring and now < self._transfers_end_at:
            found.append(Hold.TRANSFER)
        if self.awaits_lost_members(now):
            found.append(Hold.MEMBERS)
        return found

    @property
    def _transfers_end_at(self) -> float:
        trained_at = math.inf if self.owing else self._owed_at
        return min(trained_at, self.training_ends_at) + MAX_WAIT

    def next_wakeup(self, now: float) -> float:
        """When ``holds`` changes, unless something happens before."""
        times = [self.lost_until]
        if self._believed:
            times += self.training_ends_at, self._transfers_end_at
        return min([time for time in times if time > now], default=math.inf)

    # --- too few members ---------------------------------------------------------------------

    def alone_seconds(self, training_seconds: float = 0.0) -> float:
        """Return how long to wait if too few members are left, given this peer's last training."""
        if self.is_wait_written or not self._lost:
            return self.wait_timeout
        longest = max(training_seconds, self._longest_training)
        return max(self.wait_timeout, min(MAX_WAIT, TRAININGS * longest))

    def awaits_lost_members(self, now: float) -> bool:
        """Whether too few members are left in this round, and enough may still return."""
        return now < self.lost_until

    # --- other waits -------------------------------------------------------------------------

    def sum_holds(self, present: Collection[PeerId], began_at: float, now: float) -> list[Hold]:
        """Return the reasons for which the clock of a sum should stand still now.

        Args:
            present: the members that wait in the sum.
            began_at: when this peer began to wait.
        """
        terms = self.terms
        limit = terms.train_timeout if terms.is_written("train_timeout") else MAX_WAIT
        is_worked_for = now < began_at + limit and any(
            each.is_working for member, each in self._believed.items() if member not in present
        )
        return [Hold.TRAINING] * is_worked_for + [Hold.MEMBERS] * self.awaits_lost_members(now)

    def delays_dealing(self, now: float) -> bool:
        """Whether secure sums should not fix their partners yet, since members still train.

        A member that restarts after it has dealt must sit the round out.
        """
        if self.terms.has_countdown or now >= self.training_ends_at:
            return False
        if len(self._live) < self.terms.min_members:
            return False  # the peer waits for members instead
        if self.awaits_lost_members(now):
            return True
        others = (self._believed[member] for member in self.owing - {self._local})
        return any(each.task is Task.TRAINING or each.round < self._round for each in others)

    def delays_leaving(self, now: float) -> bool:
        """Whether a member that will need this peer's last model is still at work.

        A member's first training does not count, since nobody could tell it from a hang.
        """
        return now < min(self.training_ends_at, self._opened_at + MAX_WAIT) and any(
            each.is_working and (each.usual_seconds or each.task is not Task.TRAINING)
            for each in self._believed.values()
            if each.round < self._round
        )
