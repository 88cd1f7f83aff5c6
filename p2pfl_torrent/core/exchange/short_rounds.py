"""Decides when a slow site ends its round before its last step: ``federate.min_work``.

The site decides alone, from what the other members publish in any case. docs/reference/loops.md has
the rule as a table.
"""

import math
from dataclasses import dataclass
from typing import NamedTuple

from p2pfl_torrent.core.exchange.exchange_state import ExchangeState
from p2pfl_torrent.core.exchange.route import Route
from p2pfl_torrent.core.membership.activity import Task
from p2pfl_torrent.core.peers import PeerId

MIN_STEPS = 2
NEARLY_DONE = 0.9  # of the steps. A site then finishes, so that equal sites take all their steps.
TRAINING_SHARE = 0.5  # of the time in which a deadline accepts updates; the rest is for the upload


class Steps(NamedTuple):
    """How far a site's training of a round has got."""

    done: int = 0
    planned: int = 0


@dataclass(frozen=True, slots=True)
class SwarmProgress:
    """How far the other members have got in a round.

    Attributes:
        trainers: the number of members that train in it, this site included.
        finished: the usual seconds of training of each member that has finished; infinite if the
            member has not announced them.
        awaits_absent: whether the round waits for a member that is away.
        latest_end: when this site's training must end to meet a deadline.
    """

    round: int = 0
    trainers: int = 1
    finished: tuple[float, ...] = ()
    awaits_absent: bool = False
    latest_end: float = math.inf


def least_steps(min_work: float, planned: int) -> int:
    """Return the steps that a site takes in any case."""
    return max(MIN_STEPS, math.ceil(round(min_work * planned, 6)))  # 0.07 * 100 is above 7


def is_due(
    min_work: float,
    steps: Steps,
    swarm: SwarmProgress,
    *,
    next_check: float,
    resumed_for: float = math.inf,
) -> bool:
    """Whether a site should skip the other steps of its round.

    Args:
        next_check: the time at which the site expects to decide again.
        resumed_for: the seconds for which it has trained, if it has restarted within this round.
    """
    if not least_steps(min_work, steps.planned) <= steps.done < steps.planned:
        return False
    if next_check > swarm.latest_end:
        return True
    if steps.done >= NEARLY_DONE * steps.planned or swarm.awaits_absent:
        return False
    # After a restart, a member may have finished first only because it had a later checkpoint.
    finished = sum(usual <= resumed_for for usual in swarm.finished)
    return 2 * finished >= swarm.trainers


def raised_weight(num_samples: int, steps: Steps, limit: int) -> int:
    """Return the weight of a short round's update, whose change is smaller than the others'.

    More weight keeps the average between the sites' models. Scaling the change would not, and ruins
    masks and other values that have a range.
    """
    raised = round(num_samples * math.sqrt(steps.planned / steps.done))
    return max(num_samples, min(raised, limit))


def other_trainers(state: ExchangeState, route: Route) -> set[PeerId]:
    """Return the other members whose training this site's round waits for.

    That leaves out newcomers, members that are not drawn or have no data, and late weights.
    """
    partners = route.partners(state.round)
    needed = {
        peer for peer, first in state.live.items() if peer in partners and first <= state.round
    }
    return needed - state.pace.late_owners - {state.local}


def observe_swarm(state: ExchangeState, route: Route) -> SwarmProgress:
    """Return the progress of the round that this site trains; none during an exchange."""
    if state.phase != "training" or state.clock is None:
        return SwarmProgress()
    activities = state.pace.activities
    finished = state.registry.publishers(state.round)
    if state.layout.is_masked and not state.round_terms.has_countdown:
        # No member publishes a masked update before all have trained.
        finished.update(
            member
            for member, activity in activities.items()
            if activity.round == state.round and activity.task in (Task.COMPUTING, Task.WAITING)
        )
    others = other_trainers(state, route)
    usual = {member: activity.usual_seconds for member, activity in activities.items()}
    return SwarmProgress(
        round=state.round,
        trainers=len(others) + 1,
        finished=tuple(sorted(usual.get(member) or math.inf for member in finished & others)),
        awaits_absent=state.pace.awaits_absent,
        latest_end=state.clock.after(state.clock.opened_at, allowed_delay(state)),
    )


def allowed_delay(state: ExchangeState) -> float:
    """Return the seconds for which a site may go on training once a deadline is running."""
    if not state.round_terms.has_deadline:
        return math.inf
    collect_share = state.terms.collect_share if state.mode.has_committees else 1.0
    return TRAINING_SHARE * collect_share * state.round_terms.exchange_timeout
