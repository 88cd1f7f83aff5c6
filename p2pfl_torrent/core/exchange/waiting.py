"""Decides for whom a peer waits, until when, and why. ``Pace`` collects the facts.

A time-out that the user has set is a deadline. Any other time-out counts only the time in which
``Facts.waits`` returns nothing. So a round takes as long as its work does, and a member that is
merely silent costs no more in a round of hours than in one of seconds.

``longest_wait`` has a case for each row of "Who waits for whom" in docs/reference/failures.md.
"""

import math
from collections.abc import Collection, Iterator, Mapping, Set
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import NamedTuple

from p2pfl_torrent.core.membership.activity import Activity, Task
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.terms.genesis import RoundTerms

LONG_ROUND = 60.0  # seconds, a tenth of the default time-out; shorter rounds need no announcements
MAX_WAIT = 86_400.0  # seconds for which announced work is trusted
TRAININGS = 3  # how many usual trainings a silent program, or a lost member, is given
MIN_SILENCE = 600.0  # seconds; enough to save or to plot, and to restart a machine
SHORT_PATIENCE = 60.0  # seconds, in short rounds; enough to restart a program, or for an outage
MAX_PATIENT_MEMBERS = 20  # in a larger swarm some member is always away, and each matters less
RECENT_TRAININGS = 10  # the longest of these is usual, since every tenth round may validate
MAX_BLOCK_SECONDS = 120.0  # a transfer keeps its pace if a block arrives at least this often
LEAST_RATE = 125_000  # bytes per second (1 Mbit/s), for transfers whose progress is not watched
REUNION_SECONDS = 10.0  # in an outage, members are lost and found again one after the other
DESERTED_SECONDS = 10.0  # in which a site that has left for good may still be started again
STRANDING_LEAD = 1.0  # seconds; at the limit itself, the round would end with this peer's weights


class Goal(Enum):
    """What a peer does when its wait is over."""

    CLOSE = auto()  # it closes the round
    DEAL = auto()  # it draws secrets; a member that restarts after that must sit the round out
    SUM = auto()  # it adds up the values of ``peer.sum``
    LEAVE = auto()  # it leaves after its last round


class Reason(Enum):
    """Why a peer waits."""

    MEMBERS = auto()  # a run begins, or continues after all have stopped
    TRAINING = auto()  # a member announces that it works on its update
    TRANSFER = auto()  # a member announces that its transfers make progress
    AWAY = auto()  # a member is lost, stopped or starting again
    TOO_FEW = auto()  # too few members remain for an exchange
    FINAL_MODEL = auto()  # a member may lack the result of the last round


ABSENT = frozenset({Reason.AWAY, Reason.TOO_FEW})


class Wait(NamedTuple):
    """A peer waits for a member, at most until a time."""

    member: PeerId
    reason: Reason
    until: float


@dataclass(frozen=True, slots=True)
class Patience:
    """How long this peer waits for others, in seconds; each peer chooses for itself.

    Attributes:
        edges: for the connections to its neighbours, before the first round.
        members: for members to return, if too few are left in the middle of a run.
        linger: after the last round, while no other member comes closer to the final model.
        is_members_set: whether the user has set ``members``.
        away: for a member that is away; None if the user has not set that.
    """

    edges: float
    members: float
    linger: float
    is_members_set: bool = False
    away: float | None = None


@dataclass(slots=True)
class Absence:
    """A member was lost, and has not counted in a round since. It may be back.

    Attributes:
        since, lost_at: the times of its first loss and of its last.
        losses: their number; 0 if this peer has not seen the member since its own restart.
        first_round: the first round that awaits the member; 0 if this peer has not met it.
        is_given_up: whether the patience with it has ended.
        is_waived: whether the user wants to go on without it.
        is_own_outage: whether this peer lost most members at that time, and so was probably cut off
            itself. The patience then begins anew once the member is back.
    """

    since: float
    lost_at: float
    losses: int = 0
    first_round: int = 0
    is_given_up: bool = False
    is_waived: bool = False
    is_own_outage: bool = False


@dataclass(eq=False)
class Facts:
    """All that ``waits`` depends on. Times are those of this peer's clock.

    Attributes:
        began_at: when the round began, or for ``Goal.SUM`` the call.
        live: the live members, each with the first round that awaits it.
        dead, left: the members that were declared dead, and those that have left.
        trusted: the activities of the live members, unless they have claimed to work for too long.
        lost: the absences that have not ended.
        away: the members with an absence that are neither back nor stuck.
        drawn: the members that train in this round; None if all do.
        delivered: the members whose part has arrived.
        work_seconds: the longest recent training of a member, or the work of a recent round.
        waited_since: since when any member announces that it waits in this round or a later one.
        owed_at: when a member last owed its update.
        away_at: when the patience with a member that was away last ran.
        too_few_since: when too few members were left in this round.
        unsettled_at: when an outage of this peer itself may last have begun or ended.
        is_open: whether the swarm admits any key, so that newcomers can fill it up.
        is_wait_ended: whether this peer has stopped waiting although too few members are left.
        ends_if_alone: whether this peer would rather end its rounds than average only its update.
        is_unattended: whether the round is exchanged while the program trains, as with overlap.
        last_partners: the members that this round awaited before the roster last shrank.
        has_only_own_update: whether this peer is alone in an exchange, with no other's update.
        waives_all: whether the user has given up all members that are missing in this round.
        has_had_enough: whether this peer has had enough members for an exchange since it started.
    """

    local: PeerId
    terms: RoundTerms
    patience: Patience
    round: int = 0
    began_at: float = 0.0
    live: Mapping[PeerId, int] = field(default_factory=dict)
    dead: Set[PeerId] = frozenset()
    left: Set[PeerId] = frozenset()
    trusted: Mapping[PeerId, Activity] = field(default_factory=dict)
    lost: dict[PeerId, Absence] = field(default_factory=dict)
    away: Set[PeerId] = frozenset()
    drawn: Set[PeerId] | None = None
    delivered: Set[PeerId] = frozenset()
    work_seconds: float = 0.0
    waited_since: float = math.inf
    owed_at: float = 0.0
    away_at: float = -math.inf
    too_few_since: float = -math.inf
    unsettled_at: float = -math.inf
    is_open: bool = True
    is_wait_ended: bool = False
    ends_if_alone: bool = False
    is_unattended: bool = False
    last_partners: Set[PeerId] = frozenset()
    has_only_own_update: bool = False
    waives_all: bool = False
    has_had_enough: bool = False

    @property
    def has_too_few(self) -> bool:
        """Whether there are too few live members for an exchange."""
        return len(self.live) < self.terms.min_members

    @property
    def can_strand(self) -> bool:
        """Whether this peer ends its rounds by itself if too few members are left."""
        return self.ends_if_alone and not (self.is_open or self.terms.has_deadline)

    @property
    def full(self) -> set[PeerId]:
        """The live members that announce a full disk."""
        return {member for member, each in self.trusted.items() if each.is_disk_full}

    @property
    def can_spare_full(self) -> bool:
        """Whether enough members remain for an average, or a secure sum, without the full ones."""
        return len(self.live) - len(self.full) >= self.terms.min_members

    def owing(self) -> set[PeerId]:
        """Return the awaited members that announce that their update is yet to come."""
        return {
            member
            for member, activity in self.trusted.items()
            if self.live[member] <= self.round and activity.owes_update(self.round)
        }

    def waits(self, goal: Goal, now: float) -> list[Wait]:
        """Return the members for which a peer waits now, each with the reason and the limit."""
        if goal is Goal.SUM and self.is_wait_ended:
            return []
        if goal is Goal.DEAL:
            is_late = self.terms.has_countdown or now >= self.training_ends_at()
            if is_late or self.has_too_few:  # with too few, the peer gathers members instead
                return []
        rules = _for_work, _for_absent, _for_enough, _for_any_partner
        return [wait for rule in rules for wait in rule(self, goal) if now < wait.until]

    def may_return(self) -> Set[PeerId]:
        """Return the members for which a round stays open if too few are left."""
        if self.terms.has_deadline:
            return self.away & self.dead
        is_patient = self.patience.is_members_set or self.patience_seconds
        return self.away if is_patient else self.away - self.left

    # --- limits --------------------------------------------------------------------------------

    def longest_wait(self, reason: Reason, training_seconds: float = 0.0) -> float:
        """Return for how many seconds a peer waits for a reason.

        Args:
            training_seconds: the length of this peer's last training, if it is not announced yet.
        """
        terms = self.terms
        patience = self.patience
        match reason:
            case Reason.MEMBERS:
                return terms.join_timeout
            case Reason.TRAINING:
                return terms.train_timeout if terms.is_set("train_timeout") else MAX_WAIT
            case Reason.TRANSFER:
                return MAX_WAIT
            case Reason.AWAY:
                return self.patience_seconds
            case Reason.TOO_FEW:
                if patience.is_members_set or not self.may_return():
                    return patience.members
                return self._wait_for_return(training_seconds)
            case Reason.FINAL_MODEL:
                return patience.linger

    def _wait_for_return(self, training_seconds: float) -> float:
        longest = max(training_seconds, self.work_seconds)
        return max(self.patience.members, min(MAX_WAIT, TRAININGS * longest))

    def wait_without_this_peer(self) -> float:
        """Return how long the others wait for this peer if they are too few without it."""
        if self.patience.is_members_set:
            return self.patience.members
        return max(self.patience_seconds, self._wait_for_return(0.0))

    @property
    def patience_seconds(self) -> float:
        """How long rounds wait for a member, from its first loss on."""
        if self.terms.has_deadline:
            return 0.0
        if self.patience.away is not None:
            return self.patience.away
        members = len(self.live) + sum(not self.lost[each].is_given_up for each in self.away)
        if max(members, self.terms.client_num) > MAX_PATIENT_MEMBERS:
            return 0.0
        return SHORT_PATIENCE if self.work_seconds < LONG_ROUND else _trainings(self.work_seconds)

    def strands_at(self, until: float, *, has_final_leaver: bool) -> float:
        """Return when a site with too few members ends its rounds, rather than train on alone.

        Args:
            until: the limit of its wait for them.
        """
        if self.is_open or self.terms.has_deadline:
            return math.inf
        if has_final_leaver and len(self.live) + len(self.away) < self.terms.min_members:
            return min(self.too_few_since + DESERTED_SECONDS, until - STRANDING_LEAD)
        return until - STRANDING_LEAD if self.patience_seconds else math.inf

    def gives_up_at(self, training_seconds: float) -> float:
        """Return when a site with a deadline stops repeating a round that has too few members.

        The others do not wait for it, so they may have finished. If they are too few to go on
        without it, and it has not restarted, they must be waiting too.

        Args:
            training_seconds: the length of this peer's last training.
        """
        missing = self.terms.client_num - len(self.live)
        may_have_finished = missing >= self.terms.min_members or not self.has_had_enough
        if not (self.terms.has_deadline and self.has_too_few and may_have_finished):
            return math.inf
        patience = self.patience
        seconds = _trainings(training_seconds) if patience.away is None else patience.away
        return max(self.began_at, self.too_few_since) + max(seconds, patience.members)

    def members_to_gather(self, usual: int, given_up: Set[PeerId], final_leavers: int) -> int:
        """Return for how many members a run waits before it continues, this peer included.

        Args:
            usual: how many it has had recently.
            given_up: the members that are away, and whose patience is over.
            final_leavers: the number of members that have left for good.
        """
        expected = len({self.local, *self.live, *self.away} - given_up)
        if not (given_up or self.waives_all):
            # If all others have ended their loops, the run was paused, and all of them will return.
            is_under_way = self.round and self.lost
            expected = max(expected, usual - final_leavers) if is_under_way else usual
        return min(usual, max(self.terms.min_members, expected))

    def training_ends_at(self) -> float:
        """Return when a peer stops waiting for members that announce that they work."""
        is_deadline = self.terms.is_set("train_timeout")
        since = self.began_at if is_deadline else max(self.waited_since, self.away_at)
        return since + self.longest_wait(Reason.TRAINING)


def _for_work(facts: Facts, goal: Goal) -> Iterator[Wait]:
    """Yield the waits for live members that announce work which this goal needs.

    An announcement is only a claim, so the waits have limits even while the claim is repeated.
    """
    terms = facts.terms
    owing = facts.owing()
    until = facts.training_ends_at()
    # The limit for transfers counts from the last training, or a long one would use it up.
    trained_at = until if owing else min(until, max(facts.owed_at, facts.away_at))
    if goal is Goal.SUM and not terms.is_set("train_timeout"):
        # A program may call ``sum`` at any point of a round, so the limit counts from the call.
        until = max(facts.began_at, facts.away_at) + facts.longest_wait(Reason.TRAINING)
    elif goal is Goal.LEAVE:
        # This peer has finished, so it stays for a day at most, however long a training may take.
        until = min(until, facts.began_at + MAX_WAIT)
    for member, activity in facts.trusted.items():
        is_training = activity.task is Task.TRAINING
        is_behind = activity.round < facts.round
        match goal:
            case Goal.CLOSE:
                is_awaited = member in owing
                # The transfers of a member in a later round add nothing to this one.
                if activity.is_transferring and activity.round <= facts.round:
                    seconds = facts.longest_wait(Reason.TRANSFER)
                    yield Wait(member, Reason.TRANSFER, trained_at + seconds)
            case Goal.DEAL:
                # A member that has trained and waits to deal still owes its update. If members
                # waited for all that owe one, they would wait for each other.
                is_awaited = (
                    member in owing and member != facts.local and (is_training or is_behind)
                )
            case Goal.SUM:
                # Any work counts, since the member may have to end a round before it gets to the
                # sum.
                is_awaited = activity.is_working and member not in facts.delivered
            case Goal.LEAVE:
                # A member that is behind will need the final model.
                # A full disk may stay full, and a deadline promises that nobody waits for it.
                is_held_up = activity.is_disk_full and terms.has_deadline
                is_awaited = is_behind and activity.is_working and not is_held_up
                if is_awaited and is_training and not activity.usual_seconds:
                    # A first training has no usual length, so only the others' limits it.
                    seconds = _trainings(facts.work_seconds)
                    yield Wait(member, Reason.TRAINING, min(until, facts.began_at + seconds))
                    continue
        if is_awaited:
            yield Wait(member, Reason.TRAINING, until)


def _for_absent(facts: Facts, goal: Goal) -> Iterator[Wait]:
    patience = facts.patience
    seconds = facts.longest_wait(Reason.AWAY)
    for member, absence in facts.lost.items():
        is_drawn = facts.drawn is None or member in facts.drawn
        trains = is_drawn and facts.live.get(member, absence.first_round) <= facts.round
        is_needed = trains or goal in (Goal.SUM, Goal.LEAVE)
        if absence.is_given_up or member in facts.delivered or not is_needed:
            continue
        until = absence.since + seconds
        if facts.has_too_few and patience.is_members_set:
            until = min(until, absence.lost_at + patience.members)
        if member in facts.away:
            yield Wait(member, Reason.AWAY, until)
        elif member in facts.live and member not in facts.trusted and goal is not Goal.LEAVE:
            yield Wait(member, Reason.TRAINING, until)  # it is back, and has yet to announce that


def _for_enough(facts: Facts, goal: Goal) -> Iterator[Wait]:
    returning = facts.may_return()
    if goal is Goal.LEAVE or len(facts.live) + len(returning) < facts.terms.min_members:
        return
    until = facts.unsettled_at + REUNION_SECONDS
    if facts.has_too_few:
        until = _too_few_until(facts)
    longest = max(MAX_WAIT, facts.patience.members)  # for a member that comes and goes
    for member in sorted(returning - facts.delivered):
        yield Wait(member, Reason.TOO_FEW, min(until, facts.lost[member].since + longest))


def _for_any_partner(facts: Facts, goal: Goal) -> Iterator[Wait]:
    """Keep the round open until ``strands_at``, if the last partner has left or is stuck."""
    if goal is Goal.CLOSE and facts.can_strand and facts.has_too_few and facts.has_only_own_update:
        until = _too_few_until(facts)
        for member in sorted(facts.last_partners - facts.away - facts.live.keys()):
            yield Wait(member, Reason.TOO_FEW, until)


def _too_few_until(facts: Facts) -> float:
    """Return when the wait with too few members ends. A site can strand only in a call."""
    if facts.can_strand and facts.is_unattended:
        return math.inf
    return facts.too_few_since + facts.longest_wait(Reason.TOO_FEW)


def stuck_after(terms: RoundTerms, usual_seconds: float) -> float:
    """Return for how long a program may give no sign of work while other members wait for it.

    Args:
        usual_seconds: the longest of its recent trainings; 0 if it has not finished any.
    """
    if terms.is_set("train_timeout"):
        return math.inf
    return _trainings(usual_seconds) if usual_seconds else MAX_WAIT


def _trainings(usual_seconds: float) -> float:
    return min(MAX_WAIT, max(MIN_SILENCE, TRAININGS * usual_seconds))


def stops_clock(terms: RoundTerms, reasons: Collection[Reason], *, has_quorum: bool) -> bool:
    """Whether a clock stands still for these reasons. That of a set time-out never does.

    Args:
        has_quorum: whether the clock counts ``exchange_timeout``, and not ``train_timeout``.
    """
    if not reasons or terms.is_set("exchange_timeout" if has_quorum else "train_timeout"):
        return False
    return not (has_quorum and terms.has_countdown) or set(reasons) != {Reason.TRAINING}


def transfer_seconds(terms: RoundTerms, nbytes: int) -> float:
    """Return the time for a single transfer of so many bytes."""
    needed = 0.0 if terms.is_set("exchange_timeout") else min(MAX_WAIT, nbytes / LEAST_RATE)
    return max(terms.exchange_timeout, needed)


def planning_seconds(terms: RoundTerms, training_seconds: float) -> float:
    """Return the length of an exchange to plan for, when choosing how many bytes to send."""
    if terms.is_set("exchange_timeout"):
        return terms.exchange_timeout
    return max(terms.exchange_timeout, training_seconds)
