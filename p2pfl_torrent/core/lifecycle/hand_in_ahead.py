"""Lets a peer count although the swarm ends rounds faster than it can download a model.

Such a peer never has the start of a round that still collects updates. So it signs its update for
the swarm's current round without that start, before it begins the next download. The files have
its weights, or with a codec its change, which the others add to their own start.
"""

from collections.abc import Awaitable, Callable

from p2pfl_torrent.core.exchange import exchange_events as ev
from p2pfl_torrent.core.lifecycle.lifecycle import Lifecycle
from p2pfl_torrent.core.lifecycle.model_votes import ASK_PATIENCE, Claim, rank_states
from p2pfl_torrent.core.transfer.manifest import Manifest

ASKING_SHARE = 0.25  # of the deadline, between two requests for the members' round

MakeUpdate = Callable[[int, bytes], Awaitable[Manifest | None]]
"""Signs and stores the trained weights as the update of a round with this start hash."""


class HandInAhead:
    """Publishes a peer's weights in a round that it has not begun.

    Args:
        is_possible: whether an update can be made without the start of its round.
    """

    def __init__(self, life: Lifecycle, *, is_possible: bool) -> None:
        self._life = life
        self._trained_in = 0  # the round whose training was last published in this way
        terms = life.round_terms
        self._is_allowed = is_possible and terms.has_deadline and not terms.sample

    @property
    def is_done(self) -> bool:
        """Whether the current round's training is published, and must not be published again."""
        return self._trained_in == self._life.round

    async def publish_if_outpaced(self, make_update: MakeUpdate) -> None:
        """Publish at the beginning of the swarm's next round, and wait until that is over.

        This happens only after a download that has outlasted the deadline, if the others are two
        rounds ahead. Nothing is downloaded meanwhile: requests for the update need the same link.
        """
        life = self._life
        is_slow = life.start_seconds > life.round_terms.exchange_timeout
        if not (self._is_allowed and is_slow and life.activity.was_regular):
            return
        if self.is_done or not (life.needs_update and life.can_exchange):
            return
        life.runtime.feed(ev.FetchingState(is_fetching=True))
        try:
            with life.activity.waiting():
                await self._publish(make_update)
        finally:
            life.runtime.feed(ev.FetchingState(is_fetching=False))

    async def _publish(self, make_update: MakeUpdate) -> None:
        life = self._life
        current = await self._swarm_state()
        if current is None or current[0] <= life.round + 1:  # it can follow the round's seal
            return
        if current[0] < life.total:
            current = await self._state_after(current)
        if current[0] > life.total or life.signed_update(current[0]) is not None:
            return
        if (manifest := await make_update(*current)) is not None:
            self._trained_in = life.round
            life.runtime.feed(ev.UpdateAhead(manifest))
            await self._state_after(current)

    async def _swarm_state(self) -> Claim | None:
        """Return the round and the start that a quorum of the members claims, if there is one."""
        life = self._life
        asked = sorted(life.runtime.others())
        claims = await life.runtime.ask_claims(asked, ASK_PATIENCE)
        ranked = rank_states(claims, life.round, asked, life.round_terms.quorum)
        return next(((round, start) for round, start, is_attested in ranked if is_attested), None)

    async def _state_after(self, current: Claim) -> Claim:
        """Wait for the swarm's next round, but no longer than the last download has taken."""
        life = self._life
        until = life.runtime.now() + life.start_seconds
        while life.runtime.now() < until:
            await life.runtime.sleep(ASKING_SHARE * life.round_terms.exchange_timeout)
            later = await self._swarm_state()
            if later is not None and later[0] > current[0]:
                return later
        return current
