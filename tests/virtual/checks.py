"""What must hold at the end of a run. The facts come from the programs and the injected faults."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from p2pfl_torrent.core import user_events as events
from tests.virtual.cases import PAUSES, Case
from tests.virtual.ledger import TENSORS, Ledger
from tests.virtual.site_program import Site

ACCUSATIONS = (
    events.PeerDropped,
    events.AverageRejected,
    events.BlockRefused,
    events.UpdateRefused,
)


def problems_of(case: Case, sites: Sequence[Site], ledger: Ledger) -> Iterator[str]:
    """Describe everything that a run has got wrong."""
    for site in sites:
        yield from (f"{site.name} raises {error}" for error in site.errors)
        for _, event in site.history:
            if isinstance(event, ACCUSATIONS):
                yield f"{site.name} blames an honest site: {event}"
    if unfinished := [site for site in sites if site.final is None]:
        yield from (f"{s.name} has no model: {s.phase} in round {s.round}" for s in unfinished)
    elif case.is_patient or not case.faults:
        yield from _one_model(sites)
        yield from _everybody_counts(case, sites, ledger)
    else:
        yield from _one_model([site for site in sites if not _is_warned(site)])
        yield from _undisturbed_sites_count(case, sites, ledger)


def _one_model(sites: Sequence[Site]) -> Iterator[str]:
    if len({tuple(site.final[name].tobytes() for name in TENSORS) for site in sites}) > 1:
        yield "the final models differ"


def _is_warned(site: Site) -> bool:
    warnings = (event for _, event in site.history if isinstance(event, events.WarningIssued))
    return any("final model" in warning.message for warning in warnings)


def _everybody_counts(case: Case, sites: Sequence[Site], ledger: Ledger) -> Iterator[str]:
    """Check that the model and the sums are those of an undisturbed run."""
    restarts = {r for site in sites for fault, r in site.suffered if fault.kind not in PAUSES}
    for round, trainers in ledger.trainers.items():
        if case.is_secure and round in restarts:
            continue  # a site never draws secrets twice in a round
        if len(trainers) != case.settings.get("federate.sample", len(sites)):
            yield f"the sites {sorted(trainers)} have trained round {round}"
        yield from ledger.errors(sites[0].final, round)
        expected = sum(round << site.number for site in sites)
        if wrong := {got for site in sites for r, got in site.sums if r == round} - {expected}:
            yield f"the sum of round {round} is {min(wrong)}, and not {expected}"


def _undisturbed_sites_count(case: Case, sites: Sequence[Site], ledger: Ledger) -> Iterator[str]:
    """Check that a majority without faults counts fully, unless its rounds need the others."""
    disturbed = {site.number for site in sites if site.suffered}
    if 2 * len(disturbed) < len(sites) and not case.is_secure:
        final = next(site.final for site in sites if not site.suffered)
        for round in ledger.trainers:
            yield from ledger.errors(final, round, excused=disturbed)
