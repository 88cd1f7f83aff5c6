"""Each training counts as much as it should, as the marks in the final model show."""

from collections.abc import Iterator, Sequence

from p2pfl_torrent.core import user_events as events
from tests.virtual.cases import PAUSES, SHORT_PATIENCE, Case
from tests.virtual.invariants.run import Run
from tests.virtual.ledger import TOLERANCE, Ledger
from tests.virtual.outcome_names import (
    EVERYBODY_COUNTS,
    UNDISTURBED_COUNT,
)
from tests.virtual.scene_cases import RING
from tests.virtual.scene_task import MarkedDigits
from tests.virtual.sites import Site

MOST_REPEATED = 0.1  # of a training; layers are rounded, and a model has at least four chunks


def trainings_count(run: Run) -> Iterator[str]:
    """If rounds wait, everybody counts as with FedAvg; if not, a majority without faults does."""
    if not isinstance(run.task, Ledger) or run.case.has_slow_links:
        return
    if not run.why_impatient:
        if _spoilt_rounds(run):
            why = "a disk has lost chunks" if run.lost_chunks else "restart with secrets"
            run.exemptions |= dict.fromkeys((EVERYBODY_COUNTS, UNDISTURBED_COUNT), why)
        yield from _everybody_counts(run, run.task)
        return
    run.exemptions[EVERYBODY_COUNTS] = run.why_impatient
    if why := _why_dependent(run.case, run.sites):
        run.exemptions[UNDISTURBED_COUNT] = why
    else:
        yield from _undisturbed_sites_count(run, run.task)


def _everybody_counts(run: Run, ledger: Ledger) -> Iterator[str]:
    """Check that the model and the sums are those of an undisturbed run."""
    case = run.case
    sites = run.sites
    lost = _spoilt_rounds(run) - _averaged_rounds(sites)
    for round, trainers in ledger.trainers.items():
        if round in _spoilt_rounds(run):
            continue
        if len(trainers) != case.settings.get("federate.sample", len(sites)):
            yield f"the sites {sorted(trainers)} have trained round {round}"
        yield from ledger.errors(sites[0].final.weights, round, (), lost, _has_layers(run))
        # A schedule skips the steps of a site that is not drawn, and so its sums.
        callers = range(len(sites)) if case.program == "rounds" else trainers
        expected = sum(round << number for number in callers)
        if wrong := {got for site in sites for r, got in site.sums if r == round} - {expected}:
            yield f"the sum of round {round} is {min(wrong)}, and not {expected}"


def _undisturbed_sites_count(run: Run, ledger: Ledger) -> Iterator[str]:
    """Check that the sites without faults count fully."""
    disturbed = {site.number for site in run.sites if site.suffered}
    final = next(site.final.weights for site in run.sites if not site.suffered)
    for round in ledger.trainers:
        yield from ledger.errors(final, round, disturbed, has_layers=_has_layers(run))


def _why_dependent(case: Case, sites: Sequence[Site]) -> str:
    """Return why the sites without faults need the others; empty if they do not."""
    if 2 * sum(bool(site.suffered) for site in sites) >= len(sites):
        return "no majority"
    return "secure sums" if case.is_secure else ""


def _spoilt_rounds(run: Run) -> set[int]:
    """Return the rounds that a restart may cost: a site never draws secrets twice in a round."""
    case = run.case
    sites = run.sites
    if SHORT_PATIENCE.items() <= case.settings.items():  # stranded sites restart without a fault
        return {round for site in sites for round in site.lost_secrets}
    restarts = {r for site in sites for fault, r in site.suffered if fault.kind not in PAUSES}
    return run.lost_chunks | restarts if case.is_secure else run.lost_chunks


def _averaged_rounds(sites: Sequence[Site]) -> set[int]:
    history = (event for site in sites for _, event in site.history)
    reports = (event.report for event in history if isinstance(event, events.RoundFinished))
    return {report.round for report in reports if report.counted}


def _has_layers(run: Run) -> bool:
    """Whether `auto` has had a reason to round values, and has done so."""
    if run.case.is_secure or run.case.cut:
        return False
    finished = (each for site in run.sites for _, each in site.events(events.RoundFinished))
    return any(each.report.is_exact is False for each in finished)


def shares_add_up(run: Run) -> Iterator[str]:
    """If rounds wait, the shares of each add up to at most 1, even those of a spoilt round."""
    if not isinstance(run.task, Ledger) or run.why_impatient or run.case.has_slow_links:
        return
    if run.case.momentum or _has_layers(run):  # both change the size of a step
        return
    for round in run.task.trainers:
        shares = run.task.shares(run.sites[0].final.weights, round)
        # The sites' values alternate, so a chunk may have one value more of some sites.
        if (total := sum(share.mean() for share in shares)) > 1 + 10 * TOLERANCE:
            yield f"the shares of round {round} add up to {total:.3f}"


def nothing_counts_twice(run: Run) -> Iterator[str]:
    """A change that is carried over into later rounds counts once."""
    if not isinstance(run.task, MarkedDigits):
        return
    healthy = run.healthy_sites
    final = healthy[0].final
    # The final model may have come from a site whose earlier models were its own.
    source = next((s for s in run.sites if s.shared_exchanges[-1].average == final), healthy[0])
    models = [*(call.average.weights for call in source.shared_exchanges), final.weights]
    present = [site.number for site in healthy]
    # In the mode swarm, an older chunk replaces a missing one on purpose.
    for site in healthy if run.case.settings == RING else run.sites:
        for round in sorted(site.trained):
            repeated = run.task.repeated(models, site.number, round, present)
            if repeated > MOST_REPEATED:
                yield f"{repeated:.2f} of round {round} of {site.name} has counted twice"
