"""Decides when a peer that has found its swarm can begin its first round.

A new run waits until enough members are online. So does a run that all members have stopped and
start again. A peer that joins a run in progress need not wait.
"""

import math
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass
from enum import Enum, auto

from p2pfl_torrent.core.exchange.pace import Pace
from p2pfl_torrent.core.lifecycle.model_votes import (
    ASK_PATIENCE,
    MAX_ASKED,
    MAX_EXTENSIONS,
    Claim,
    quorum_round,
)
from p2pfl_torrent.core.lifecycle.runtime import Runtime
from p2pfl_torrent.core.lifecycle.wait_reports import MISSED_THE_END, ModelWaitNotice
from p2pfl_torrent.core.membership.membership_machine import Membership
from p2pfl_torrent.core.peers import PeerId, followers
from p2pfl_torrent.core.terms.genesis import RoundTerms
from p2pfl_torrent.core.user_events import WaitingForMembers

PAUSE = 0.2  # seconds between two checks of the members
PAUSE_PER_MEMBER = 0.01  # seconds, if that is longer: each check looks at all members
NUM_NEARBY = 2  # members that are asked first whether a large run has begun
ASK_PAUSE = 1.0  # seconds between two requests for the round that the members are in
HURRIED_PATIENCE = 2.0  # seconds for their answers while a round's deadline is running
ANSWER_LIFETIME = 3.0  # seconds; members that began without this peer are soon in a later round
RECORD_DELAY = 3.0  # seconds in which a record that one member has usually reaches the others
REMINDER = 30.0  # seconds after which an unchanged number of members is reported again
LONG_DOWNLOAD = 3.0  # seconds after which a download from this peer is worth a line
LATER_REMINDER = 600.0  # seconds between further reports of a long wait
RECENT_ROUNDS = 3  # finished rounds that show how many members a run had before it stopped

GO_ON = "To go on without them, create the file {file} here. Each waiting site must do so."
END_ROUNDS = "To end with the last average instead, create the file {file} here."


class Step(Enum):
    """What a peer does next to begin its first round."""

    RESUME = auto()  # the run is in progress, and this peer has the weights of its current round
    TAKE_OVER = auto()  # the run is further ahead: download the weights of its current round
    BEGIN = auto()  # all expected members are online: begin together
    WAIT = auto()
    GIVE_UP = auto()  # too few members came in time to begin a new run


def members_needed(round_terms: RoundTerms, recent: Collection[int]) -> int:
    """How many members a run waits for before it begins, or continues after all have stopped.

    A run that continues does not wait for members that left long ago, but for at least half of
    ``client_num``. Members may have stopped one after the other, so that the last few finished some
    rounds alone.

    Args:
        recent: number of live members in each of the last rounds that this peer finished; empty in
            a new run.
    """
    if not recent:
        return round_terms.client_num
    return min(
        round_terms.client_num,
        max(*recent, math.ceil(round_terms.client_num / 2), round_terms.min_members),
    )


@dataclass(frozen=True, slots=True)
class Gathering:
    """The peers that are online before a run begins or continues, and the rounds they can begin.

    Attributes:
        own: the round for which this peer has the start weights; 0 if it has none.
        ready: the same for each other member that is ready to train.
        waiting: the same for each other peer that still waits for members.
    """

    own: int
    ready: tuple[int, ...]
    waiting: tuple[int, ...]

    @classmethod
    def of(cls, machine: Membership, own: int) -> Gathering:
        """Get the other peers from the membership machine; ``own`` as in the attributes."""
        members = [member for member in machine.roster() if member.peer != machine.local]
        records = map(machine.member_table.get, machine.joining() - {machine.local})
        return cls(
            own=own,
            ready=tuple(member.joined_round for member in members),
            waiting=tuple(record.joined_round for record in records if record is not None),
        )

    @property
    def here(self) -> int:
        """Number of peers that can take part in the next round, including this one.

        In a run that starts again, waiting peers count, too: the others give them the weights. In a
        new run, a peer is ready as soon as it has the initial weights.
        """
        return 1 + len(self.ready) + (len(self.waiting) if self.is_restart else 0)

    @property
    def is_restart(self) -> bool:
        """Whether any of the peers has already finished a round of this run."""
        return max((self.own, *self.ready, *self.waiting)) > 1


def next_step(
    gathering: Gathering, furthest: int, needed: int, round_terms: RoundTerms, *, late: bool
) -> Step:
    """Decide what a peer does next that is not in a round yet.

    Args:
        furthest: the round that a quorum of the members has reached; 0 if they are in none.
        needed: number of members to wait for, see ``members_needed``.
        late: whether the time to wait for them is over.
    """
    own, total = gathering.own, round_terms.total
    if furthest:
        return Step.RESUME if own >= furthest else Step.TAKE_OVER
    # A peer that is behind the others waits until they have begun, then downloads their weights.
    can_begin = own > 0 and own >= _median((own, *gathering.ready, *gathering.waiting))
    others_began = own > 1 and any(round > 1 for round in gathering.ready)
    # Another peer has finished the run, and will soon provide the final weights.
    is_finished = own <= total < max(gathering.waiting, default=0)
    if can_begin and not is_finished and (gathering.here >= needed or others_began):
        return Step.BEGIN
    if not late:
        return Step.WAIT
    # After a restart, a peer continues even alone. Members that start later can join it.
    is_enough = gathering.here >= min(round_terms.min_members, round_terms.client_num) or own > 1
    return Step.BEGIN if own and is_enough else Step.GIVE_UP


class Gatherer:
    """Waits until there are enough members to begin, or the run turns out to be in progress.

    Args:
        needed: number of members to wait for, including this peer.
        seconds: time after which fewer members are enough.
        go_on_file: the path of the file by which the user can end the wait.

    Attributes:
        until: when those seconds are over.
        furthest: the round that a quorum of the members has reached; 0 if they are in none.
        is_restart: the run starts again, because this peer has waited together with others that had
            finished some rounds, while no member was in one.
        has_joined_before: whether the run may have begun, although this peer has finished no round.
        on_asked: called with ``furthest`` before each decision.
    """

    def __init__(
        self,
        runtime: Runtime,
        membership: Membership,
        pace: Pace,
        *,
        needed: int,
        seconds: float,
        go_on_file: str,
    ) -> None:
        self._runtime = runtime
        self._membership = membership
        self._pace = pace
        self._terms = pace.terms
        self._needed = needed
        self._seconds = seconds
        self._go_on_file = go_on_file
        self.until = runtime.now() + seconds
        self.furthest = 0
        self.is_restart = False
        self.has_joined_before = False
        self.on_asked: Callable[[int], None] = lambda furthest: None
        self._asked_at = -math.inf
        self._is_answered = False
        self._none_has_begun = False  # whether all that were last asked are in no round
        self._sent = runtime.bytes_sent(), -math.inf  # and when that number last grew
        self._reported = (0, -math.inf)  # number of members in the last report; the next one's time
        self._download_began: dict[PeerId, float] = {}
        self._reported_downloads: set[PeerId] = set()

    @property
    def needed(self) -> int:
        """The number of members to wait for, without those whose patience is over."""
        gone = self._pace.absences.given_up(self._runtime.now()) - self._membership.joining()
        final_leavers = len(self._membership.left_for_good())
        return self._pace.members_to_gather(self._needed, gone, final_leavers)

    def here(self, own_round: int) -> Gathering:
        """The peers that are online. ``own_round`` is ``Gathering.own``."""
        return Gathering.of(self._membership, own_round)

    async def next_step(self, own_round: int, ask_seconds: float = ASK_PATIENCE) -> Step:
        """Decide what to do next.

        Args:
            own_round: ``Gathering.own``.
            ask_seconds: how long to wait for the members' answers.
        """
        gathering = self.here(own_round)
        self.furthest = await self._ask(gathering, ask_seconds)
        self.on_asked(self.furthest)
        # Members may have left during the wait for answers; those that came were not asked.
        gathering = min(gathering, self.here(own_round), key=lambda each: each.here)
        now = self._runtime.now()
        # A peer without weights waits for others to begin, and they may have started later.
        is_behind = own_round == 0 and gathering.is_restart
        left = self.until + (self._seconds if is_behind else 0.0) - now
        step = next_step(gathering, self.furthest, self.needed, self._terms, late=left <= 0)
        if (patience := self._patience_with_downloads(now)) > 0 and step is Step.GIVE_UP:
            step, left = Step.WAIT, patience
        if step is Step.WAIT:
            self.is_restart |= not gathering.ready and any(gathering.waiting)
            # Members that were ready before this peer saw them may be waiting for it.
            self.is_restart |= self._none_has_begun and gathering.is_restart
            self._report(gathering, now, left)
        return step

    def _patience_with_downloads(self, now: float) -> float:
        """Seconds for which to wait on, because a peer is downloading the weights from this one."""
        if (sent := self._runtime.bytes_sent()) > self._sent[0]:
            self._sent = sent, now
        return min(self._sent[1] + self._seconds, self.until + MAX_EXTENSIONS * self._seconds) - now

    async def wait(self, own_round: int, must_resume: Callable[[], bool] = lambda: False) -> Step:
        """Wait until ``next_step`` is something else than to wait, and return it."""
        while True:
            ask_seconds = HURRIED_PATIENCE if must_resume() else ASK_PATIENCE
            if (step := await self.next_step(own_round, ask_seconds)) is not Step.WAIT:
                return step
            if must_resume():
                return Step.RESUME
            await self.pause()

    async def pause(self) -> None:
        """Wait until the next check of the members is due."""
        await self._runtime.sleep(max(PAUSE, PAUSE_PER_MEMBER * len(self._membership.member_table)))

    async def until_known(self, own_round: int) -> None:
        """Wait briefly for the records of the peers that a ready member has seen already.

        Otherwise this peer would begin without them, and could sign averages without their updates.
        """
        until = self._runtime.now() + RECORD_DELAY
        while self._runtime.now() < until:
            gathering = self.here(own_round)
            if not (gathering.is_restart and gathering.ready and gathering.here < self.needed):
                return
            await self.pause()

    async def until_ready(self, until: float) -> None:
        """Wait until all that waited with this peer are ready to train, or until a time."""
        membership = self._membership
        records = map(membership.member_table.get, membership.joining())
        expected = {record.peer for record in records if record is not None and record.joined_round}
        while expected & membership.joining() and self._runtime.now() < until:
            await self.pause()

    async def ask_again(self, own_round: int, until: float) -> int:
        """Return ``furthest``, after asking the members again unless they have just answered.

        Members that wait for others in the middle of a run give no answer, and may be in a later
        round. So this asks until one answers, or until a time. A member that is ready for a later
        round may have come after the last answers.
        """
        runtime = self._runtime
        is_behind = any(round > own_round for round in self.here(own_round).ready)
        self._is_answered &= not is_behind and runtime.now() < self._asked_at + ANSWER_LIFETIME
        notice = ModelWaitNotice(runtime, until)
        while not self._is_answered and runtime.others() and runtime.now() < until:
            notice.report_if_due()
            await runtime.sleep(max(0.0, self._asked_at + ASK_PAUSE - runtime.now()))
            self._asked_at = -math.inf
            self.furthest = await self._ask(self.here(own_round))
        return self.furthest

    async def _ask(self, gathering: Gathering, seconds: float = ASK_PATIENCE) -> int:
        """Ask the members for their round; 0 if they are in none, or are not asked this time.

        In a new run they are asked until one answers: it cannot begin without enough members.
        """
        others, now = self._runtime.others(), self._runtime.now()
        is_known = self._is_answered and not gathering.is_restart
        if not others or is_known or now < self._asked_at + ASK_PAUSE:
            return 0
        self._asked_at = now
        seconds *= self._membership.health_multiplier
        claims = await self._ask_nearby(gathering, seconds)
        is_sample_complete = bool(claims)
        if not claims:
            claims = await self._runtime.ask_claims(others, seconds)
            is_sample_complete = len(claims) >= min(len(others), MAX_ASKED)
        self._is_answered = bool(claims)
        furthest = quorum_round(claims, self._terms.quorum)
        self._none_has_begun = not furthest and is_sample_complete
        return furthest

    async def _ask_nearby(self, gathering: Gathering, seconds: float) -> Mapping[PeerId, Claim]:
        """Return the claims of a few members if they show that a large new run has not gone on.

        A random sample needs a new connection to each of its members, and connections cost most of
        the processor time of joining. Any other answer must still be confirmed by such a sample.
        """
        others = self._runtime.others()
        if gathering.is_restart or len(others) <= MAX_ASKED:
            return {}
        nearby = self._runtime.neighbours() or others
        asked = followers(self._membership.local, nearby, NUM_NEARBY)
        claims = await self._runtime.ask_claims(asked, seconds)
        is_ahead = any(claim.round > gathering.own for claim in claims.values())
        return {} if is_ahead or len(claims) < NUM_NEARBY else claims

    def _report(self, gathering: Gathering, now: float, seconds_left: float) -> None:
        """Report the number of members when it changes, and again from time to time."""
        members = gathering.here
        previous, remind_at = self._reported
        peers = sorted(self._runtime.downloaders())
        began = self._download_began = {peer: self._download_began.get(peer, now) for peer in peers}
        downloading = tuple(peer for peer in peers if now >= began[peer] + LONG_DOWNLOAD)
        is_known = members == previous and self._reported_downloads.issuperset(downloading)
        if is_known and now < remind_at:
            return
        self._reported_downloads.update(downloading)
        is_long = members == previous and seconds_left > LATER_REMINDER
        self._reported = members, now + (LATER_REMINDER if is_long else REMINDER)
        has_run_ended = bool(self._membership.finished())
        may_be_late = gathering.is_restart or self.has_joined_before or has_run_ended
        is_stuck = may_be_late and previous == members < self.needed
        # A peer without weights suspects nobody, so members that have gone still count as here.
        is_unanswered = previous == members and not (gathering.own or self._is_answered)
        advice = MISSED_THE_END if is_stuck or (may_be_late and is_unanswered) else ""
        has_enough = members >= self._terms.min_members
        if self._pace.is_in_run and not has_enough:
            advice = f"{advice} {END_ROUNDS.format(file=self._go_on_file)}".lstrip()
        elif has_enough and not self._terms.has_deadline:
            if is_stuck and (gathering.is_restart or self._pace.absences.is_restored):
                advice = f"{advice} {GO_ON.format(file=self._go_on_file)}"
            until = self._pace.absences.timeout_at(self._membership.joining())
            seconds_left = min(seconds_left, max(0.0, until - now))
        self._runtime.emit(
            WaitingForMembers(
                members, self.needed, round(seconds_left, 1), advice, downloading=downloading
            )
        )


def _median(rounds: Iterable[int]) -> int:
    """The lower median of the rounds above 0."""
    known = sorted(round for round in rounds if round)
    return known[(len(known) - 1) // 2]
