"""What must hold at the end of a run. The facts come from the programs and the injected faults."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import pairwise

from p2pfl_torrent.core import user_events as events
from tests.virtual.cases import FOR_GOOD, PAUSES, RETURN_SECONDS, SHORT_PATIENCE, Case
from tests.virtual.ledger import TENSORS, Ledger
from tests.virtual.sites import Site

INVARIANTS = ("explains_its_waits", "everybody_counts", "undisturbed_sites_count")
ACCUSATIONS = (
    events.PeerDropped,
    events.AverageRejected,
    events.BlockRefused,
    events.UpdateRefused,
)


def problems_of(case: Case, sites: Sequence[Site], ledger: Ledger) -> Iterator[str]:
    """Describe everything that a run has got wrong."""
    yield from failures_of(sites)
    remaining = [site for site in sites if not site.is_gone]
    if any(site.final is None for site in remaining):
        return
    if _has_new_key(sites) and not any(site.is_gone for site in sites):
        yield from _goes_on_after_restart(case, sites)
    if not _why_impatient(case, sites):
        yield from one_model(sites)
        yield from _everybody_counts(case, sites, ledger)
    else:
        yield from one_model([site for site in remaining if not _is_warned(site)])
        if not _why_dependent(case, sites):
            yield from _undisturbed_sites_count(sites, ledger)


def failures_of(sites: Sequence[Site]) -> Iterator[str]:
    """Describe the sites that have raised an error, blamed another, or have no final model."""
    for site in sites:
        yield from (f"{site.name} raises {error}" for error in site.errors)
        for _, event in site.history:
            if isinstance(event, ACCUSATIONS):
                yield f"{site.name} blames an honest site: {event}"
    for site in sites:
        if site.final is None and not site.is_gone:
            yield f"{site.name} has no model: {site.phase} in round {site.round}"


def exemptions_of(case: Case, sites: Sequence[Site]) -> dict[str, str]:
    """Return ``Outcome.exemptions``."""
    everybody = _why_impatient(case, sites)
    undisturbed = everybody and _why_dependent(case, sites)
    if not everybody and spoilt_rounds(case, sites):
        everybody = undisturbed = "restart with secrets"
    reasons = {"everybody_counts": everybody, "undisturbed_sites_count": undisturbed}
    return {name: reason for name, reason in reasons.items() if reason}


def _has_new_key(sites: Sequence[Site]) -> bool:
    return any(fault.has_new_key for site in sites for fault, _ in site.suffered)


def _goes_on_after_restart(case: Case, sites: Sequence[Site]) -> Iterator[str]:
    """Check that no round stalls, and that no last line blames a site that has had no fault."""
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
                for blamed in healthy & {*event.cut_off, *event.silent, *event.from_other_model}:
                    yield f"the last line of {site.name} blames {blamed}: {event}"


def _why_impatient(case: Case, sites: Sequence[Site]) -> str:
    """Return why a round may go on without a site; empty if none may."""
    kinds = {fault.kind for site in sites for fault, _ in site.suffered}
    reasons = {
        "deadline or no patience": kinds and not case.is_patient,
        "left for good": kinds.intersection(FOR_GOOD),
        "go-on": any(site.has_gone_on for site in sites),
        "long fault": case.outlasts_patience,
    }
    return next(filter(reasons.get, reasons), "")


def _why_dependent(case: Case, sites: Sequence[Site]) -> str:
    """Return why the sites without faults need the others; empty if they do not."""
    if 2 * sum(bool(site.suffered) for site in sites) >= len(sites):
        return "no majority"
    return "secure sums" if case.is_secure else ""


def spoilt_rounds(case: Case, sites: Sequence[Site]) -> set[int]:
    """Return the rounds that a restart may cost: a site never draws secrets twice in a round."""
    if SHORT_PATIENCE.items() <= case.settings.items():  # stranded sites restart without a fault
        return {round for site in sites for round in site.lost_secrets}
    restarts = {r for site in sites for fault, r in site.suffered if fault.kind not in PAUSES}
    return restarts if case.is_secure else set()


def _averaged_rounds(sites: Sequence[Site]) -> set[int]:
    history = (event for site in sites for _, event in site.history)
    reports = (event.report for event in history if isinstance(event, events.RoundFinished))
    return {report.round for report in reports if report.counted}


def one_model(sites: Sequence[Site]) -> Iterator[str]:
    if len({tuple(site.final[name].tobytes() for name in TENSORS) for site in sites}) > 1:
        yield "the final models differ"


def _is_warned(site: Site) -> bool:
    warnings = (event for _, event in site.history if isinstance(event, events.WarningIssued))
    return any("final model" in warning.message for warning in warnings)


def _everybody_counts(case: Case, sites: Sequence[Site], ledger: Ledger) -> Iterator[str]:
    """Check that the model and the sums are those of an undisturbed run."""
    lost = spoilt_rounds(case, sites) - _averaged_rounds(sites)
    for round, trainers in ledger.trainers.items():
        if round in spoilt_rounds(case, sites):
            continue
        if len(trainers) != case.settings.get("federate.sample", len(sites)):
            yield f"the sites {sorted(trainers)} have trained round {round}"
        yield from ledger.errors(sites[0].final, round, lost=lost)
        # A schedule skips the steps of a site that is not drawn, and so its sums.
        callers = range(len(sites)) if case.program == "rounds" else trainers
        expected = sum(round << number for number in callers)
        if wrong := {got for site in sites for r, got in site.sums if r == round} - {expected}:
            yield f"the sum of round {round} is {min(wrong)}, and not {expected}"


def _undisturbed_sites_count(sites: Sequence[Site], ledger: Ledger) -> Iterator[str]:
    """Check that the sites without faults count fully."""
    disturbed = {site.number for site in sites if site.suffered}
    final = next(site.final for site in sites if not site.suffered)
    for round in ledger.trainers:
        yield from ledger.errors(final, round, excused=disturbed)
