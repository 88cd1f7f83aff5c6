"""Decides from which round on the other members wait for this peer, and announces it.

The lifecycle reports what has happened as an ``Occasion``, and ``awaited_from`` has all the rules.
"""

import math
from collections.abc import Callable, Collection, Set
from dataclasses import dataclass
from typing import NamedTuple

from p2pfl_torrent.core.exchange.exchange_state import ExchangeState
from p2pfl_torrent.core.lifecycle.runtime import Runtime
from p2pfl_torrent.core.membership.activity import Stance
from p2pfl_torrent.core.membership.membership_machine import Membership
from p2pfl_torrent.core.terms.genesis import RoundTerms


class Ready(NamedTuple):
    """This peer can train a round together with the others."""

    round: int


class Resumed(NamedTuple):
    """This peer continues its round after a restart. The others have reached ``furthest``."""

    round: int
    furthest: int


class TookOver(NamedTuple):
    """This peer has joined with the weights of other members, which are in ``round`` now.

    Attributes:
        expected_in: the round in which the others have restarted together with it; 0 if none.
        was_ready: whether it was ready before the others began.
    """

    round: int
    expected_in: int
    was_ready: bool


class CaughtUp(NamedTuple):
    """This peer has missed a round, and has downloaded or computed the weights of ``round``.

    Attributes:
        behind: the number of rounds that the others have finished since.
        was_away: whether they took it for dead or stuck. Otherwise it was only slow.
    """

    round: int
    missed: int
    behind: int
    was_away: bool


class SitsOut(NamedTuple):
    """This peer has no update for a round."""

    round: int


class TooLate(NamedTuple):
    """This peer is back from an outage, and its round collects no more updates."""

    round: int


Occasion = Ready | Resumed | TookOver | CaughtUp | SitsOut | TooLate


@dataclass(frozen=True, slots=True)
class Standing:
    """What a peer knows of its own place in the swarm.

    Attributes:
        total: the number of rounds in the run.
        announced: the round from which it is awaited so far; infinite if it is no member.
        announced_before: the same before its restart; 0 if no member remembers that.
        others: the round from which each other member is awaited.
        stances: what the other members announce about its absence.
        is_restored: whether it has been in a round before its restart.
        is_patient: whether rounds wait for a member that is away.
        may_train: whether it is drawn in its current round, or may replace a member that is.
    """

    terms: RoundTerms
    total: int
    announced: float = math.inf
    announced_before: int = 0
    others: Collection[int] = ()
    stances: Set[Stance] = frozenset()
    is_restored: bool = False
    is_patient: bool = False
    may_train: bool = True
    has_secure_sums: bool = False

    def is_awaited_back(self, round: int) -> bool:
        """Whether this peer has restarted, and the others keep a round open for it."""
        if self.terms.has_deadline or round > self.total:
            return False
        if self.stances:
            return Stance.AWAITED in self.stances
        # The others may not have announced that yet. In round 1, nobody knows how long rounds are.
        return (round == 1 or self.is_patient) and (self.is_restored or self.announced_before > 0)

    def after_late_start(self, round: int) -> int:
        """Return the next round, or this one if a secure sum needs this peer in it."""
        num_ready = sum(first <= round for first in self.others)
        return round if self.has_secure_sums and num_ready < self.terms.min_members else round + 1


def awaited_from(standing: Standing, occasion: Occasion) -> int | None:
    """Return the round from which the others should wait for a peer; None if nothing changes."""
    round = occasion.round
    match occasion:
        case Ready():
            return round
        case Resumed():  # the others may still need its update of the round before
            return min(standing.announced_before or round, occasion.furthest, round)
        case TookOver() if standing.is_awaited_back(round):
            return round
        case TookOver() if standing.terms.sample and (occasion.expected_in or occasion.was_ready):
            return None  # the others run ahead until a round draws it, and then wait
        case TookOver() if round > occasion.expected_in:
            return standing.after_late_start(round)
        case CaughtUp() if not standing.terms.has_deadline:
            # Another member may still wait for it in a round that it has skipped.
            return round if max(occasion.missed + 1, standing.announced) < round else None
        case CaughtUp() if occasion.was_away and standing.announced < math.inf:
            # A peer that is suspended again and again must delay nobody. A peer that was only slow
            # stays awaited, or it would be late in every round.
            return standing.after_late_start(round + occasion.behind)
        case SitsOut() if standing.may_train and standing.announced <= round:
            return round + 1
        case TooLate() if standing.announced <= round:
            return round + 1
    return None


class Readiness:
    """Collects this peer's ``Standing``, and announces what ``awaited_from`` returns.

    Args:
        total: returns the number of rounds in the run.
    """

    def __init__(
        self,
        runtime: Runtime,
        state: ExchangeState,
        membership: Membership,
        total: Callable[[], int],
    ) -> None:
        self._runtime = runtime
        self._state = state
        self._membership = membership
        self._total = total

    def report(self, occasion: Occasion) -> None:
        """Announce the round from which this peer is awaited, if the occasion changes it."""
        if (round := awaited_from(self.standing(), occasion)) is not None:
            self._runtime.set_ready(round)

    def standing(self) -> Standing:
        """Return what this peer knows now."""
        state = self._state
        draw = state.draw
        rounds = {each.peer: each.joined_round for each in self._membership.roster()}
        return Standing(
            state.round_terms,
            self._total(),
            announced=rounds.get(state.local, math.inf),
            announced_before=self._membership.joined_before,
            others=[round for peer, round in rounds.items() if peer != state.local],
            stances=state.pace.stances_on_this_peer(),
            is_restored=state.pace.absences.is_restored,
            is_patient=state.pace.patience_seconds > 0,
            may_train=draw is None or state.local in draw.drawn | draw.runners_up,
            has_secure_sums=state.terms.secure_sums is not None,
        )
