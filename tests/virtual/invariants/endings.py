"""Sites end their run in order, and with one model."""

import math
from collections import defaultdict
from collections.abc import Iterator, Sequence
from itertools import pairwise

from p2pfl_torrent.core import user_events as events
from p2pfl_torrent.core.lifecycle.final_handover import FINAL_MODEL
from p2pfl_torrent.core.round.arithmetic_faults import OTHER_RESULT
from tests.virtual.accusations import ACCUSATIONS
from tests.virtual.cases import RETURN_SECONDS
from tests.virtual.invariants.run import Run
from tests.virtual.outcome_names import (
    NOBODY_LOST,
)
from tests.virtual.sites import Site


def waits_are_explained(run: Run) -> Iterator[str]:
    if run.wrong_wait:
        yield run.wrong_wait


def nobody_fails(run: Run) -> Iterator[str]:
    for site in run.sites:
        yield from (f"{site.name} raises {error}" for error in site.errors)
        yield from (f"{site.name} reports a fault: {each}" for each in site.warnings(OTHER_RESULT))
    yield from (f"an error was logged: {error}" for error in run.logged_errors)


def nobody_is_blamed(run: Run) -> Iterator[str]:
    for site in run.sites:
        for _, event in site.events(*ACCUSATIONS):
            yield f"{site.name} blames an honest site: {event}"


def all_get_a_model(run: Run) -> Iterator[str]:
    for site in run.remaining:
        if site.final is None:
            yield f"{site.name} has no model: {site.phase} in round {site.round}"


def exchanges_return_the_reported_model(run: Run) -> Iterator[str]:
    """A model has its report's hash. Only a site that is alone, or overlap, adds own training."""
    for site in run.sites:
        for call in site.exchanges:
            if not call.has_reported_model:
                yield f"{site.name} has got other weights in round {call.round} than it reports"


def faults_have_fired(run: Run) -> Iterator[str]:
    if run.case.is_strict:
        yield from (f"a fault has not occurred: {fault}" for fault in run.missed)
        if run.partition and math.isinf(run.partition.began_at):
            yield "the split has not occurred"


def privacy_counts_all_updates(run: Run) -> Iterator[str]:
    """A site's privacy account has every update of it that any site has seen."""
    manifests = (each for site in run.sites for _, each in site.events(events.ManifestSeen))
    seen = {(each.owner, each.round) for each in manifests}
    for site in run.sites:
        finished = (each.report for _, each in site.events(events.RoundFinished))
        for report in filter(lambda report: report.privacy, finished):
            sent = sum((site.id, round) in seen for round in range(report.round + 1))
            if report.privacy.updates < sent:
                yield f"{site.name} counts {report.privacy.updates} of its {sent} updates"


def all_leave_with_one_model(run: Run) -> Iterator[str]:
    """Unless the case is strict, a lost site is excused, and one that was warned after a fault."""
    if run.case.has_own_models:
        return
    holders = defaultdict(list)
    for site in run.remaining:
        is_excused = site.is_lost or (run.why_impatient and _is_warned(site))
        if run.case.is_strict or not is_excused:
            holders[site.final].append(site.name)
    if len(holders) > 1:
        yield f"the final models differ: {' | '.join(map(' '.join, holders.values()))}"


def _is_warned(site: Site) -> bool:
    return any("final model" in each.message for _, each in site.events(events.WarningIssued))


def lost_sites_were_slow(run: Run) -> Iterator[str]:
    """Only a site with a slow link may be lost. It gets the final model, or a warning."""
    common = {site.final for site in run.sites if not site.is_lost}
    for site in run.sites:
        if not site.is_lost:
            continue
        run.exemptions[NOBODY_LOST] = "a slow site has ended a round alone"
        if not site.fast_since:
            yield f"{site.name} is lost, although its link was never slow"
        if site.final not in common and not site.warnings(FINAL_MODEL):
            yield f"{site.name} is lost, and has left without a warning about its model"


def new_keys_stall_nobody(run: Run) -> Iterator[str]:
    """After a restart with a new key, no round stalls, and no last line blames a healthy site."""
    case = run.case
    sites = run.sites
    if not _has_new_key(sites) or any(site.is_gone for site in sites):
        return
    limit = 2 * max(case.trainings) + sum(fault.seconds for fault in case.faults) + RETURN_SECONDS
    healthy = {site.id for site in sites if not site.suffered}
    for site in sites:
        keys = {event.peer for _, event in site.history if isinstance(event, events.Joined)}
        assert (len(keys) > 1) == _has_new_key([site])
        ends = [when for when, event in site.history if isinstance(event, events.RoundFinished)]
        longest = max((end - start for start, end in pairwise([0, *ends])), default=0)
        if site.id in healthy and longest > limit:
            yield f"a round of {site.name} has taken {longest:.0f} s"
        for _, event in site.history:
            if isinstance(event, events.Participation):
                named = {*event.cut_off, *event.silent, *event.from_other_model}
                for blamed in healthy & named - _rightly_named(run, event):
                    yield f"the last line of {site.name} blames {blamed}: {event}"


def _rightly_named(run: Run, last_line: events.Participation) -> set[str]:
    """Return the sites of a last line whose links were slow, or whose models have lost a fork."""
    slow = {key for key in last_line.cut_off if not run.site_with(key).link.is_healthy}
    forked = {key for key in last_line.from_other_model if _has_lost_fork(run, run.site_with(key))}
    return slow | forked


def _has_lost_fork(run: Run, site: Site) -> bool:
    """Whether a site has begun a round with other weights than another, and later given them up."""
    own = {each.round: each.model_hash for _, each in site.events(events.RoundStarted)}
    starts = (each for other in run.sites for _, each in other.events(events.RoundStarted))
    has_forked = any(own.get(each.round, each.model_hash) != each.model_hash for each in starts)
    calls = site.shared_exchanges
    has_caught_up = any(call.report.closed_by == "late" for call in calls)
    return has_forked and (has_caught_up or not calls or calls[-1].average != site.final)


def _has_new_key(sites: Sequence[Site]) -> bool:
    return any(fault.has_new_key for site in sites for fault, _ in site.suffered)
