"""Makes the table of all sites from what one peer knows. No message is sent for it."""

from collections.abc import Mapping, Sequence, Set
from dataclasses import dataclass, field
from statistics import median_low

from p2pfl_torrent.core.membership.activity import Activity, Task
from p2pfl_torrent.core.peer_statistics import SiteRow
from p2pfl_torrent.core.peers import PeerId

FAULT_STATES = frozenset({"silent", "stopped", "failed", "stuck", "full"})
"""The states that a site's staff must look into."""

STARTING_STATES = frozenset({"missing", "agreeing", "preparing", "joining", "downloading"})
"""The states before a site takes part in rounds."""


@dataclass(frozen=True, slots=True)
class SiteFacts:
    """All that ``site_rows`` depends on.

    Attributes:
        names: the expected sites; a name may be empty.
        live: the live members, each with the first round that awaits it.
        states: those that need no inference: of this peer, and of the peers that are not live.
        partners: the members whose part this peer's round or sum needs, and can see arrive.
        published: the members that have published an update of this round.
        blocking: the sites for which this peer is known to wait, apart from those that train.
        is_waiting: whether this peer's program is in an exchange or a sum.
        has_groups: whether the round also needs the members of other groups.
        may_run_ahead: whether a member that has published may go on before this peer does.
        counts: for each member, ``SiteRow.counted`` and ``SiteRow.rounds``.
        claimants: for a key that is not live, the member that claims to have had it.
    """

    local: PeerId
    names: Mapping[PeerId, str]
    states: Mapping[PeerId, str]
    round: int = 0
    live: Mapping[PeerId, int] = field(default_factory=dict)
    activities: Mapping[PeerId, Activity] = field(default_factory=dict)
    partners: Set[PeerId] = frozenset()
    published: Set[PeerId] = frozenset()
    blocking: Set[PeerId] = frozenset()
    is_waiting: bool = False
    has_groups: bool = False
    may_run_ahead: bool = False
    usual_seconds: Mapping[PeerId, int] = field(default_factory=dict)
    counts: Mapping[PeerId, tuple[int, int]] = field(default_factory=dict)
    scores: Mapping[PeerId, Mapping[str, float]] = field(default_factory=dict)
    claimants: Mapping[PeerId, PeerId] = field(default_factory=dict)


def site_rows(facts: SiteFacts, previous: Sequence[SiteRow], now: float) -> tuple[SiteRow, ...]:
    """Return a row for each site that is expected or known, with this peer's row first.

    Args:
        previous: the last result, from which an unchanged state keeps its time.
    """
    sites = dict.fromkeys([facts.local, *facts.names, *sorted({*facts.live, *facts.states})])
    states = {site: _state(facts, site) for site in sites}
    awaited = facts.blocking | _awaited_trainers(facts, states)
    trainers = {site for site in sites if states[site] == "training"} - facts.published
    is_held_up = bool(awaited or trainers & {facts.local, *facts.partners})
    before = {row.peer: row for row in previous}
    has_watched = bool(previous) and previous[0].state not in STARTING_STATES
    rows = []
    for site, state in states.items():
        if state == "exchanging" and is_held_up and site not in awaited:
            state = "waiting"
        since: float | None = now
        if site in before and before[site].state == state:
            since = before[site].since
        elif not (has_watched or site == facts.local) and (
            state in FAULT_STATES or facts.round > 1
        ):
            since = None  # the state may have begun long before this peer joined
        counted, rounds = facts.counts.get(site, (0, 0))
        row = SiteRow(
            peer=site,
            name=facts.names.get(site, ""),
            state=state,
            since=since if state else None,
            is_awaited=site in awaited,
            usual_seconds=facts.usual_seconds.get(site, 0),
            counted=counted,
            rounds=rounds,
            scores=facts.scores.get(site, {}),
            replaced_by=facts.claimants[site] if state == "replaced" else "",
        )
        rows.append(row)
    return tuple(rows)


def _state(facts: SiteFacts, site: PeerId) -> str:
    """Return a site's state, with "exchanging" also if it waits."""
    is_awaited = site in facts.blocking
    if site in facts.claimants and facts.states.get(site) in FAULT_STATES and not is_awaited:
        return "replaced"
    if site in facts.states:
        return facts.states[site]
    if site not in facts.live:
        return "missing"
    activity = facts.activities.get(site)
    if activity is not None and activity.is_disk_full:
        return "full"
    if activity is not None and activity.task is Task.LEAVING:
        return "serving"
    if not facts.round:
        return "waiting"
    if facts.live[site] > facts.round:
        return "excused"
    # Activities are announced some seconds late, so a manifest can be the later news.
    if site in facts.published and (activity is None or activity.owes_update(facts.round)):
        return "" if facts.may_run_ahead else "exchanging"
    if activity is not None:
        return "training" if activity.task is Task.TRAINING else "exchanging"
    return "training" if site in facts.partners else ""


def _awaited_trainers(facts: SiteFacts, states: Mapping[PeerId, str]) -> set[PeerId]:
    """Return the members whose training this peer waits for, also by way of other members."""
    if not facts.is_waiting:
        return set()
    training = {site for site, state in states.items() if state == "training"}
    owing = facts.partners - facts.published
    awaited = training & owing
    # A neighbour that is still in an earlier exchange waits for a member further away.
    behind = [facts.activities[site].round for site in owing - training if site in facts.activities]
    round = min(behind, default=facts.round)
    if round < facts.round or (facts.has_groups and not owing):
        announced = training & facts.activities.keys()
        awaited |= {site for site in announced if facts.activities[site].owes_update(round)}
    return awaited - {facts.local}


def work_left(
    durations: Sequence[float], rounds_left: int, elapsed: float, exact_seconds: float
) -> float | None:
    """Estimate the seconds until the end of a run; None before the first round has ended.

    It takes the median, so that one long wait for an absent site does not count for later rounds.

    Args:
        durations: the seconds of the recent rounds.
        rounds_left: with the current round, which has lasted ``elapsed`` seconds.
        exact_seconds: by how much an exact last round is longer than the others.
    """
    if not durations or rounds_left <= 0:
        return None
    usual = median_low(durations)
    current = usual + exact_seconds if rounds_left == 1 else usual
    return usual * rounds_left + exact_seconds - min(elapsed, current)
