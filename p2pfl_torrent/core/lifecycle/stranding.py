"""Notices when a peer that is left with too few members should end its rounds."""

from p2pfl_torrent.core.lifecycle.ending import Ending
from p2pfl_torrent.core.lifecycle.lifecycle import Lifecycle

PAUSE = 0.25  # seconds between two checks while too few members are left
IDLE_PAUSE = 2.0  # and otherwise


async def until_stranded(life: Lifecycle, *, repeats_rounds: bool) -> Ending:
    """Wait until the current exchange should be cancelled with its round open, and return why.

    The peer may only be cut off, so it must record no round that the others know nothing of.

    Args:
        repeats_rounds: whether the program trains an open round again, and so loses no steps.
    """
    runtime = life.runtime
    pace = life.pace
    waits = life.waits
    while True:
        await runtime.sleep(PAUSE if pace.has_too_few else IDLE_PAUSE)
        if life.phase == "aggregating" or runtime.now() >= (until := waits.too_few_until):
            continue
        if pace.is_wait_ended:
            return Ending.GIVEN_UP
        if life.membership.joining():
            continue
        if repeats_rounds:
            if waits.is_left_behind:
                pace.go_on(None)
                return Ending.GIVEN_UP
            continue
        has_final_leaver = bool(life.membership.left_for_good())
        if runtime.now() >= pace.strands_at(until, has_final_leaver=has_final_leaver):
            pace.go_on(None)
            can_resume = _can_enough_return(life) or life.have_members_left_with_result()
            return Ending.STRANDED if can_resume else Ending.GIVEN_UP


def _can_enough_return(life: Lifecycle) -> bool:
    members = {*life.live, *life.membership.away(), *life.membership.stuck()}
    return len(members) >= life.round_terms.min_members
