"""Lets a peer count although the swarm ends rounds faster than it can download a model.

Such a peer never has the start of a round that still collects updates. So it signs its update for
the swarm's current round without that start, before it begins the next download. The files have
its weights, or with a codec its change, which the others add to their own start.
"""

from collections.abc import Awaitable, Callable

from p2pfl_torrent.core.exchange import exchange_events as ev
from p2pfl_torrent.core.lifecycle.catch_up import ASKING_SHARE
from p2pfl_torrent.core.lifecycle.lifecycle import Lifecycle
from p2pfl_torrent.core.lifecycle.model_votes import ASK_PATIENCE, Claim, rank_states
from p2pfl_torrent.core.transfer.manifest import Manifest

MakeUpdate = Callable[[int, bytes], Awaitable[Manifest | None]]
"""Signs and stores the trained weights as the update of a round with this start hash."""


async def publish_if_outpaced(life: Lifecycle, make_update: MakeUpdate) -> None:
    """Publish at the beginning of the swarm's next round, and wait until that is over.

    This happens only after a download that has outlasted the deadline, if the others are two
    rounds ahead. Nothing is downloaded meanwhile: requests for the update need the same link.
    """
    terms = life.round_terms
    is_slow = terms.has_deadline and life.start_seconds > terms.exchange_timeout
    if terms.sample or not (is_slow and life.activity.was_regular):
        return
    if not (life.needs_update and life.can_exchange):
        return
    life.runtime.feed(ev.FetchingState(is_fetching=True))
    try:
        with life.activity.waiting():
            await _publish(life, make_update)
    finally:
        life.runtime.feed(ev.FetchingState(is_fetching=False))


async def _publish(life: Lifecycle, make_update: MakeUpdate) -> None:
    current = await _swarm_state(life)
    if current is None or current.round <= life.round + 1:  # it can follow the round's seal
        return
    if current.round < life.total:
        current = await _state_after(life, current)
    if current.round > life.total or life.signed_update(current.round) is not None:
        return
    if (manifest := await make_update(current.round, current.start)) is not None:
        life.runtime.feed(ev.UpdateAhead(manifest))
        await _state_after(life, current)


async def _swarm_state(life: Lifecycle) -> Claim | None:
    """Return the round and the start that a quorum of the members claims, if there is one."""
    asked = sorted(life.runtime.others())
    claims = await life.runtime.ask_claims(asked, ASK_PATIENCE)
    ranked = rank_states(claims, life.round, asked, life.round_terms.quorum)
    return next((state for state, is_attested in ranked if is_attested), None)


async def _state_after(life: Lifecycle, current: Claim) -> Claim:
    """Wait for the swarm's next round, but no longer than the last download has taken."""
    until = life.runtime.now() + life.start_seconds
    while life.runtime.now() < until:
        await life.runtime.sleep(ASKING_SHARE * life.round_terms.exchange_timeout)
        later = await _swarm_state(life)
        if later is not None and later.round > current.round:
            return later
    return current
