"""Says whether a peer has trained too slowly for its round, and should hand in its weights later.

Such a peer publishes nothing for the rounds that it has missed, so its training counts once, and
spends the privacy budget once. It publishes the same weights in the first round that still collects
updates. Adding its change to the newer model instead would overshoot; weights cannot.
"""

import math

from p2pfl_torrent.core.exchange.waiting import TRAININGS
from p2pfl_torrent.core.lifecycle.catch_up import CATCH_UP_PATIENCE
from p2pfl_torrent.core.lifecycle.lifecycle import Lifecycle
from p2pfl_torrent.core.lifecycle.model_votes import ASK_PATIENCE, MAX_ASKED, quorum_round

MAX_FIRST_ROUNDS = 64  # a first training that takes more rounds of the others has probably hung
UNSEEN_LEAD = 2  # rounds that the others can be ahead before their updates show it
TIGHT_SHARE = 0.25  # of the deadline; an update that was ready sooner was not lost by slow training
LATENESS_MARGIN = 0.9  # an update that is nearly as late as one that was lost would be lost too


class Lateness:
    """Judges whether an update would miss its round. Ask it only before the update is signed."""

    def __init__(self, life: Lifecycle) -> None:
        self._life = life
        self._machine = life.machine
        self._until = 0.0  # when the weights become too old to wait for another round
        # Seconds after the window opened: when the last update was ready, and one that was lost.
        self._ready_after = 0.0
        self._lost_after = math.inf

    async def is_too_late(self) -> bool:
        """Whether weights that have just been trained should be held for a later round."""
        now = self._life.runtime.now()
        self._ready_after = 0.0
        if not self._is_merely_slow():
            return False
        clock = self._machine.state.clock
        assert clock is not None
        self._ready_after = now - clock.opened_at
        return await self._would_be_lost(now)

    def begin_holding(self) -> None:
        """Record that this peer keeps weights for a later round from now on."""
        life = self._life
        trainings = TRAININGS * life.activity.training_seconds
        self._until = life.runtime.now() + trainings + life.round_terms.exchange_timeout
        self._ready_after = 0.0

    async def is_still_too_late(self) -> bool:
        """Whether weights that are held should wait for yet another round."""
        life = self._life
        now = life.runtime.now()
        is_closed = not life.is_drawn or self._machine.is_too_late(now)
        return now < self._until and (is_closed or await self._others_round() > life.round)

    def note_result(self, *, was_lost: bool) -> None:
        """Record that the round for which the weights were published is over.

        Args:
            was_lost: whether the update has missed all averages.
        """
        was_tight = self._ready_after > TIGHT_SHARE * self._life.round_terms.exchange_timeout
        self._lost_after = self._ready_after if was_lost and was_tight else math.inf

    def _is_merely_slow(self) -> bool:
        """Whether old weights may set the model back: not those of a peer that was away or hung.

        Secure sums with and without a member would reveal its update.
        """
        life = self._life
        state = self._machine.state
        is_awaited = state.live.get(state.local, math.inf) <= life.round < life.total
        is_allowed = life.round_terms.has_deadline and life.sums is None
        return is_allowed and is_awaited and life.activity.was_regular

    async def _would_be_lost(self, now: float) -> bool:
        life = self._life
        staleness = life.round_terms.max_staleness
        if not self._machine.is_too_late(now):
            # A peer that finishes just before the deadline would otherwise miss it in every round.
            return not staleness and self._ready_after >= LATENESS_MARGIN * self._lost_after
        if staleness >= UNSEEN_LEAD and not self._machine.inbox.is_left_behind():
            return False  # it still counts, and asking over a slow link would only make it later
        missed = await self._others_round() - life.round
        may_have_hung = missed > MAX_FIRST_ROUNDS and not life.activity.usual_seconds
        return (not staleness or missed > staleness) and not may_have_hung

    async def _others_round(self) -> int:
        """Ask the members for their round. A few silent ones must not make this peer later."""
        runtime = self._life.runtime
        others = self._life.catch_up.followed_members()
        claims = await runtime.ask_claims(others, CATCH_UP_PATIENCE)
        if 2 * len(claims) < min(len(others), MAX_ASKED):
            claims = await runtime.ask_claims(others, ASK_PATIENCE)
        return quorum_round(claims, self._life.round_terms.quorum)
