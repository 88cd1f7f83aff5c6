"""Decides from which round on the other members wait for this peer, and announces it.

A peer that simply trains a round with the others calls ``Runtime.set_ready``. The rules here are
for a peer that returns, is late, or has no update.
"""

import math
from collections.abc import Callable

from p2pfl_torrent.core.exchange.exchange_state import ExchangeState
from p2pfl_torrent.core.lifecycle.runtime import Runtime
from p2pfl_torrent.core.membership.activity import Stance
from p2pfl_torrent.core.membership.membership_machine import Membership
from p2pfl_torrent.core.peers import PeerId


class Readiness:
    """Announces the first round that awaits this peer, if what has happened changes it.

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

    def resume(self, round: int, furthest: int) -> None:
        """Continue a round after a restart. The others have reached ``furthest``.

        They may still need this peer's update of the round before, so it keeps its position.
        """
        self._runtime.set_ready(min(self._membership.joined_before or round, furthest, round))

    def join(self, round: int, expected_in: int, *, was_ready: bool) -> None:
        """Join with the weights of other members, which are in ``round`` now.

        Args:
            expected_in: the round in which they have restarted together with this peer; 0 if none.
            was_ready: whether this peer was ready before they began.
        """
        # With a draw, the others run ahead until a round draws this peer, and then wait.
        is_in_draws = self._state.round_terms.sample and (expected_in or was_ready)
        if self.is_awaited_back(round):
            self._runtime.set_ready(round)
        elif round > expected_in and not is_in_draws:
            self._start_late(round)

    def catch_up(self, round: int, missed: int, behind: int, *, was_away: bool) -> None:
        """Go on after a missed round, with the downloaded or computed weights of ``round``.

        Args:
            behind: the number of rounds that the others have finished since.
            was_away: whether they took this peer for dead or stuck. Otherwise it was only slow.
        """
        if not self._state.round_terms.has_deadline:
            # Another member may still wait for this peer in a round that it has skipped.
            if max(missed + 1, self._announced) < round:
                self._runtime.set_ready(round)
        elif was_away and self._announced < math.inf:
            # A peer that is suspended again and again must delay nobody. A peer that was only slow
            # stays awaited, or it would be late in every round.
            self._start_late(round + behind)

    def sit_out(self, round: int) -> None:
        """Have no update for a round. That matters if this peer is drawn, or is a runner-up."""
        draw = self._state.draw
        if draw is None or self._state.local in draw.drawn | draw.runners_up:
            self.excuse(round)

    def excuse(self, round: int) -> None:
        """Let the others end a round without this peer."""
        if self._announced <= round:
            self._runtime.set_ready(round + 1)

    def is_awaited_back(self, round: int) -> bool:
        """Whether this peer has restarted, and the others keep a round open for it."""
        pace = self._state.pace
        if self._state.round_terms.has_deadline or round > self._total():
            return False
        if stances := pace.stances_on_this_peer():
            return Stance.AWAITED in stances
        # The others may not have announced that yet. In round 1, nobody knows how long rounds are.
        was_member = pace.absences.is_restored or self._membership.joined_before > 0
        return was_member and (round == 1 or pace.patience_seconds > 0)

    def _start_late(self, round: int) -> None:
        """Announce the next round, or this one if a secure sum needs this peer in it."""
        state = self._state
        others = (first for peer, first in self._first_rounds().items() if peer != state.local)
        are_too_few = sum(first <= round for first in others) < state.round_terms.min_members
        is_needed = state.terms.secure_sums is not None and are_too_few
        self._runtime.set_ready(round if is_needed else round + 1)

    @property
    def _announced(self) -> float:
        """The round from which this peer is awaited so far; infinite if it is no member."""
        return self._first_rounds().get(self._state.local, math.inf)

    def _first_rounds(self) -> dict[PeerId, int]:
        return {each.peer: each.joined_round for each in self._membership.roster()}
