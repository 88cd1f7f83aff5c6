"""Decides which seal a peer follows, when it signs one itself, and when it has to catch up."""

import math
from collections.abc import Callable, Iterable, Mapping, Sequence, Set
from dataclasses import dataclass, replace
from enum import Enum

from p2pfl_torrent.core.membership.activity import short_id
from p2pfl_torrent.core.membership.poll import Poll
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.seals.forks import OwnChain, continues
from p2pfl_torrent.core.seals.known_seals import NEAR_ROUNDS, KnownSeals
from p2pfl_torrent.core.seals.seal import NamedUpdate, Reason, Seal, SignedSeal, make_seal
from p2pfl_torrent.core.seals.succession import deciders
from p2pfl_torrent.core.transfer.manifest import Manifest

ANSWER_SECONDS = 60.0  # for a query, which may wait behind the pieces on a jammed link
MAX_SEALS = 8  # for a neighbour that connects or asks


class Stage(Enum):
    """Where a peer stands in a round."""

    COLLECTING = "collecting"  # updates may still arrive in time
    WAITING = "waiting"  # for a member that comes earlier in the succession
    ASKING = "asking"  # its neighbours whether they have a seal
    SIGNING = "signing"  # its own seal, which must be stored before it is sent
    FOLLOWING = "following"  # a seal: it needs the named files, and then merges them
    BEHIND = "behind"  # it needs the state to which the chain of ``winner`` has led


@dataclass(frozen=True, slots=True)
class RoundFacts:
    """What a peer knows of its round, apart from seals.

    Attributes:
        members: the live members that take part in the round, and this peer.
        live: all live members.
        departed: the members that are known to be in a later round, or to have another start.
        neighbours: the live members that it can query.
        starts: the hash of the state from which each live member's update was trained.
        has_next_updates: whether two members have published an update of the next round.
        reason: why it would stop collecting now; None if it would go on.
        name_updates, name_averages: return what it would name in a seal.
        is_sound: whether a seal meets the demands of the swarm's aggregator.
    """

    members: Set[PeerId]
    live: Set[PeerId]
    departed: Set[PeerId]
    neighbours: Set[PeerId]
    starts: Mapping[PeerId, bytes]
    has_next_updates: bool
    reason: Reason | None
    name_updates: Callable[[], Iterable[NamedUpdate]]
    name_averages: Callable[[], Sequence[bytes]] = tuple
    is_sound: Callable[[Seal], bool] = lambda seal: True


@dataclass(frozen=True, slots=True)
class Ask:
    """Query all neighbours for their seals, and pass each answer to ``answered``."""

    number: int


@dataclass(frozen=True, slots=True)
class Sign:
    """Sign this seal, store it, and only then pass it to ``add``."""

    seal: Seal


class SealMachine:
    """One peer's part in sealing rounds, as a state machine without I/O.

    Call ``review`` whenever the facts or the seals have changed, and at ``next_wakeup``.

    Args:
        grace: the seconds for which a member waits for each one before it in the succession.

    Attributes:
        head_id: of the seal whose result this peer started its round from; empty if there is none.
        head: that seal; None until it has arrived, if this peer has downloaded its start.
        winner: in the stage ``BEHIND``, the seal that has won. None if this peer's own seal has
            failed, and no other has come.
        followed: the seal to merge, in the stage ``FOLLOWING``.
        changes: the lines for the debug log that the caller has yet to take.
    """

    def __init__(self, local: PeerId, grace: float) -> None:
        self.known = KnownSeals()
        self.stage = Stage.COLLECTING
        self.head: SignedSeal | None = None
        self.head_id = b""
        self.winner: SignedSeal | None = None
        self.followed: SignedSeal | None = None
        self.changes: list[str] = []
        self._local = local
        self._grace = grace
        self._results: dict[SignedSeal, bytes] = {}  # of the last seals that it has merged
        self._round = 0
        self._start = b""
        self._signed_round = 0  # the last one that this peer has begun to seal
        self._rejected: set[bytes] = set()  # the ids of known seals that led nowhere
        self._collected_at = math.inf
        self._steps = 0  # the waits and queries that this peer has finished since then
        self._step_ends = math.inf
        self._turn_begins = math.inf  # of a member whose seal has come early
        self._query = 0
        self._answered: set[PeerId] = set()

    # --- rounds ------------------------------------------------------------------------------

    def begin_round(self, round: int, start: bytes, seal: bytes | None = None) -> None:
        """Begin a round from a state.

        Args:
            seal: if the state came from other members, the id of its seal as they name it.
        """
        if seal is not None:
            self.take_head(seal)
        elif self.head is not None and self.head.round == round - 1:
            self._results = dict([*self._results.items(), (self.head, start)][-NEAR_ROUNDS:])
        self._round = round
        self._start = start
        self.known.begin_round(round)
        self._rejected.intersection_update(each.id for each in self.known)
        self.followed = None
        self.winner = None
        self._collect_again(f"round {round} begins")

    def finish_round(self, merged: SignedSeal) -> None:
        """Record that this peer has merged a seal, before it begins the next round."""
        self._set_head(merged)

    def take_head(self, seal: bytes) -> None:
        """Record that this peer has downloaded the result of the seal with an id."""
        self.head = None
        self.head_id = seal
        self._results.clear()
        if (named := self.known.find(seal)) is not None:
            self._set_head(named)

    def _set_head(self, signed: SignedSeal) -> None:
        """Take the twin of a seal from which all members derive the succession."""
        twins = (each for each in self.known.of_round(signed.round) if _are_twins(each, signed))
        self.head = min([signed, *twins], key=lambda each: each.id)
        self.head_id = self.head.id

    # --- seals and answers -------------------------------------------------------------------

    def add(self, signed: SignedSeal) -> bool:
        """Add a member's seal, also one from the disk. Returns whether to pass it on."""
        if signed.decider == self._local:
            self._signed_round = max(self._signed_round, signed.round)
        if not self.known.add(signed):
            return False
        if signed.id == self.head_id or (self.head is not None and _are_twins(signed, self.head)):
            self._set_head(self.head or signed)
        # One member alone must not keep all others busy with seals of ever later rounds.
        return signed.round <= max(self._round, self.known.confirmed_round()) + NEAR_ROUNDS

    def swarm_round(self) -> int:
        """Return the latest round that has a seal, as far as no single member can feign that."""
        credible = max(self._round, self.known.confirmed_round() + 1)
        return max((each.round for each in self.known if each.round <= credible), default=0)

    def reject(self, signed: SignedSeal, why: str) -> None:
        """Give up a seal whose files are invalid, or are nowhere to be had."""
        self._rejected.add(signed.id)
        self.followed = None
        self._collect_again(why)

    def reject_rivals(self) -> None:
        """Give up all seals that are known, since no member has provided a later state."""
        self._rejected.update(each.id for each in self.known)

    def seals_to_send(self, first_round: int) -> list[SignedSeal]:
        """Return the seals for a neighbour that is in a round: the next ones, and the latest."""
        seals = sorted(self.known, key=lambda each: (each.round, each.id))
        later = [each for each in seals if each.round >= first_round] or seals[-1:]
        if len(later) <= MAX_SEALS:
            return later
        return later[: MAX_SEALS // 2] + later[-MAX_SEALS // 2 :]

    def answered(self, neighbour: PeerId, number: int) -> None:
        """Record a neighbour's answer to a query, after adding the seals in it."""
        if number == self._query:
            self._answered.add(neighbour)

    # --- deciding ----------------------------------------------------------------------------

    def review(self, facts: RoundFacts, now: float) -> Ask | Sign | None:
        """Bring ``stage`` and ``followed`` up to date, and return what else to do."""
        if facts.reason is not None:
            self._collected_at = min(self._collected_at, now)
        self.followed = self._choose(facts, now)
        self.winner = None if self.followed else self._winning_rival(facts)
        if self.followed is not None:
            self._become(Stage.FOLLOWING, f"it has the seal of {self.followed.decider}")
        elif self.winner is not None:
            self._become(Stage.BEHIND, f"the chain with the seal of {self.winner.decider} has won")
        elif self._is_signing:
            self._become(Stage.SIGNING, "its seal is not stored yet")
        elif facts.reason is None:
            self._collect_again("updates may still arrive")
        else:
            return self._await_turn(facts, facts.reason, now)
        return None

    @property
    def is_idle(self) -> bool:
        """Whether ``review`` has nothing to decide until this peer stops collecting."""
        return self.stage is Stage.COLLECTING and self.known.latest_round < self._round

    def next_wakeup(self) -> float:
        """Return when to call ``review`` at the latest."""
        is_timed = self.stage in (Stage.WAITING, Stage.ASKING)
        return min(self._turn_begins, self._step_ends if is_timed else math.inf)

    @property
    def _is_signing(self) -> bool:
        has_own = any(each.decider == self._local for each in self.known.of_round(self._round))
        return self._signed_round == self._round and not has_own

    def _become(self, stage: Stage, why: str) -> None:
        if stage is not self.stage:
            self.stage = stage
            self.changes.append(f"round {self._round}: {stage.value}, because {why}")

    def _collect_again(self, why: str) -> None:
        self._collected_at = math.inf
        self._turn_begins = math.inf
        self._steps = 0
        self._become(Stage.COLLECTING, why)

    def _succession(self, facts: RoundFacts) -> list[PeerId]:
        """Return the members that may seal the round from this peer's start, in order."""
        has_signed = {e.decider for e in self.known.of_round(self._round) if e.id in self._rejected}
        elsewhere = {member for member, start in facts.starts.items() if start != self._start}
        members = facts.members - has_signed - elsewhere
        return deciders(members, self._round, None if self.head is None else self.head.seal)

    # --- following a seal --------------------------------------------------------------------

    def _choose(self, facts: RoundFacts, now: float) -> SignedSeal | None:
        """Return the seal to merge; None if there is none yet."""
        seals = [
            each
            for each in self.known.of_round(self._round)
            if each.seal.start == self._start and each.id not in self._rejected
        ]
        self._turn_begins = math.inf
        if not seals:
            return None
        order = self._succession(facts)
        continued = {each.seal.previous for each in self.known.of_round(self._round + 1)}

        def turn(signed: SignedSeal) -> int:
            return order.index(signed.decider) if signed.decider in order else len(order)

        def is_in_force(signed: SignedSeal) -> bool:
            if signed is self.followed or signed.decider == self._local:
                return True
            if not facts.is_sound(signed.seal):
                return False
            if facts.has_next_updates:  # so the others have merged a seal, and this peer is late
                return True
            return self._is_timely(signed, turn(signed), facts, now)

        return max(
            filter(is_in_force, seals),
            key=lambda each: (each.id in continued, len(each.seal.updates), -turn(each), each.id),
            default=None,
        )

    def _is_timely(self, signed: SignedSeal, turn: int, facts: RoundFacts, now: float) -> bool:
        """Whether a member may decide now. Otherwise any member could cut every round short."""
        if _is_lone(signed, facts):
            return False
        if not turn or all(map(signed.seal.counts_in_full, facts.members)):
            return True
        begins = self._collected_at + (turn - 1) * self._grace
        if now < begins:
            self._turn_begins = min(self._turn_begins, begins)
        return now >= begins

    # --- forks -------------------------------------------------------------------------------

    def find_winner(self, facts: Callable[[], RoundFacts]) -> SignedSeal | None:
        """Return the seal of a chain that lacks this peer's past updates, and wins the fork.

        Unlike ``review``, this does not wait for the round's updates to show which chain each
        member is in now. So the caller must ask the members before it acts.
        """
        head = self.head
        if head is None:
            return None
        rivals = [
            each
            for each in self.known
            if each.id not in self._rejected and self.has_lost_to(each)
            if not continues(head.seal, each.seal)
        ]
        if not rivals:
            return None
        own_chain = self._own_chain(replace(facts(), reason="settled"), rivals)
        winners = (each for each in rivals if own_chain.loses_to(each.seal))
        return max(winners, key=lambda each: each.round, default=None)

    def has_lost_to(self, other: SignedSeal, update: Manifest | None = None) -> bool:
        """Whether a seal's chain lacks something that this peer has learned before its round.

        Args:
            update: its update of that round. Without a head, as after an upgrade, only this shows
                whether its start was the swarm's.
        """
        if self.head is not None:
            return self.last_counted(other) < self.last_counted(self.head)
        if update is None or self.last_counted(other) >= update.round:
            return False
        starts = {each.seal.start for each in self.known.of_round(update.round)}
        return bool(starts) and update.header.base_hash not in starts

    def last_counted(self, signed: SignedSeal) -> int:
        """Return the last round in which this peer has counted in a seal's chain; 0 if in none."""
        return signed.seal.last_rounds().get(short_id(self._local), 0)

    def follows_from(self, seal: bytes, winner: SignedSeal) -> bool:
        """Whether the seal with an id is known, and is the winner or continues its chain."""
        later = self.known.find(seal)
        return later is not None and continues(later.seal, winner.seal)

    def _winning_rival(self, facts: RoundFacts) -> SignedSeal | None:
        """Return a seal that this peer cannot merge, and whose chain wins against its own."""
        is_collected = facts.reason is not None
        rivals = [each for each in self.known if self._is_rival(each, is_collected=is_collected)]
        if not rivals:
            return None
        own_chain = self._own_chain(facts, rivals)
        return next((rival for rival in rivals if own_chain.loses_to(rival.seal)), None)

    def _own_chain(self, facts: RoundFacts, rivals: Iterable[SignedSeal]) -> OwnChain:
        here = {member for member, start in facts.starts.items() if start == self._start}
        elsewhere = facts.starts.keys() - here
        awaited = facts.members - facts.starts.keys() if facts.reason is None else set()
        rival_deciders = (rival.decider for rival in rivals if rival.round >= self._round)
        last_rounds = {} if self.head is None else self.head.seal.last_rounds()
        return OwnChain(
            round=self._round,
            last_rounds=last_rounds | dict.fromkeys(_short_ids(here), self._round),
            presumed=_short_ids(here, awaited),
            live=_short_ids(facts.live),
            departed=_short_ids(facts.departed, elsewhere, rival_deciders),
        )

    def other_result(self) -> tuple[int, bytes] | None:
        """Return a round whose seal has given a decider another state than this peer, and that."""
        for merged, result in self._results.items():
            twins = {e.id for e in self.known.of_round(merged.round) if _are_twins(e, merged)}
            for later in self.known.of_round(merged.round + 1):
                if later.seal.previous in twins and later.seal.start != result:
                    return merged.round, later.seal.start
        return None

    def _is_rival(self, signed: SignedSeal, *, is_collected: bool) -> bool:
        if signed.id in self._rejected:
            return False
        if signed.round == self._round:
            return signed.seal.start != self._start
        # Members that have counted in an earlier rival may have gone on in this peer's chain. And
        # without a head, it cannot tell a rival from the history of its own state.
        return signed.round > self._round or (is_collected and self.head is not None)

    # --- signing a seal ----------------------------------------------------------------------

    def _await_turn(self, facts: RoundFacts, reason: Reason, now: float) -> Ask | Sign | None:
        """Take the next steps towards this peer's own seal."""
        steps = self._steps_before_signing(facts, reason)
        if self.stage in (Stage.WAITING, Stage.ASKING):
            if not self._is_step_over(facts, now):
                return None
            self._steps += 1
        while self._steps < len(steps):
            if steps[self._steps] is Stage.WAITING:
                self._step_ends = now + self._grace
                self._become(Stage.WAITING, "another member comes first")
                return None
            if facts.neighbours:
                return self._ask(now)
            self._steps += 1
        if self._signed_round >= self._round:
            self._become(Stage.BEHIND, "no member has replaced its own seal, which has failed")
            return None
        return self._sign(facts, reason)

    def _steps_before_signing(self, facts: RoundFacts, reason: Reason) -> list[Stage]:
        """Return the waits and queries that come before this peer's seal.

        An answer comes after every seal that the neighbour has sent. So the slower a peer's link
        is, the longer it waits, and it does not sign while a seal is queued for it. A complete
        round needs no query, because any other member would name the same files.
        """
        order = self._succession(facts)
        turn = order.index(self._local) if self._local in order else len(order)
        if facts.starts and Poll(facts.starts.items()).winner != self._start:
            turn += sum(start != self._start for start in facts.starts.values())
        if reason == "complete" and len(set(facts.starts.values())) <= 1:
            return turn * [Stage.WAITING]
        return [*turn * [Stage.WAITING, Stage.ASKING], Stage.ASKING]

    def _is_step_over(self, facts: RoundFacts, now: float) -> bool:
        return now >= self._step_ends or (self.stage is Stage.ASKING and self._has_answers(facts))

    def _has_answers(self, facts: RoundFacts) -> bool:
        """Whether half of the neighbours have answered; most, if a chunk has no average here."""
        surplus = 2 * len(self._answered & facts.neighbours) - len(facts.neighbours)
        if surplus or not facts.neighbours:
            return surplus >= 0
        return all(facts.name_averages())

    def _ask(self, now: float) -> Ask:
        self._query += 1
        self._answered.clear()
        self._step_ends = now + ANSWER_SECONDS
        self._become(Stage.ASKING, "a seal may be on its way")
        return Ask(self._query)

    def _sign(self, facts: RoundFacts, reason: Reason) -> Sign:
        self._signed_round = self._round
        self._become(Stage.SIGNING, "it is its turn")
        seal = make_seal(
            round=self._round,
            previous=self.head,
            start=self._start,
            decider=self._local,
            reason=reason,
            updates=facts.name_updates(),
            averages=facts.name_averages(),
        )
        return Sign(seal)


def _short_ids(*groups: Iterable[PeerId]) -> set[str]:
    return {short_id(member) for members in groups for member in members}


def _are_twins(one: SignedSeal, other: SignedSeal) -> bool:
    return one.seal.has_result_of(other.seal)


def _is_lone(signed: SignedSeal, facts: RoundFacts) -> bool:
    """Whether a seal names no update but its decider's, while this peer has two others."""
    decider = short_id(signed.decider)
    if any(each.owner != decider for each in signed.seal.updates):
        return False
    return sum(each.owner != decider for each in facts.name_updates()) > 1
