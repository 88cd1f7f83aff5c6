"""Every training counts once in the final model, or its site reports that it does not."""

import math
from collections.abc import Iterator

import numpy as np

from p2pfl_torrent.core import user_events as events
from tests.virtual.exchanges import Exchange, Training
from tests.virtual.invariants.run import Run
from tests.virtual.ledger import Ledger
from tests.virtual.scene_task import MarkedDigits
from tests.virtual.sites import Site
from tests.virtual.tally import Tally

LEAST_KEPT = 0.5  # of what FedAvg of all sites keeps; a model that is handed in dilutes the others
MOST_REPEATED = 0.1  # in the same unit
KEEP_ROUNDS = 2  # the default, after which a site that was away drops its change
HAND_IN_SECONDS = 3.0  # from meeting the others to publishing in their round


def lost_trainings_are_reported(run: Run) -> Iterator[str]:
    for site in run.remaining:
        lost = [each for each in _lost_trainings(run, site) if math.isinf(_given_up_at(site, each))]
        if lost:
            yield f"{_describe(site, lost)}, and the site has not reported that"


def trainings_count_while_a_round_is_open(run: Run) -> Iterator[str]:
    """After a split, only a long outage or the end of the run may cost a training."""
    if not run.partition:  # only then is it known when a site could reach the others
        return
    for site in run.remaining:
        chances = {
            training: min(_given_up_at(site, training), _first_chance(run, site, training))
            for training in _lost_trainings(run, site)
            if not _was_long_away(run, site, training)
        }
        open_until = _last_counted_update(run) if chances else 0
        if lost := [each for each in chances if chances[each] + HAND_IN_SECONDS < open_until]:
            yield (
                f"{_describe(site, lost)}, although the site could hand in at "
                f"{chances[lost[-1]]:.0f} s, and an update from {open_until:.0f} s has counted"
            )


def no_training_counts_twice(run: Run) -> Iterator[str]:
    """A training weighs at most its site's share of the smallest round that has added to it.

    That also holds if several sites hand in weights that have it, in different rounds.
    """
    if not isinstance(run.task, Tally) or not run.remaining:
        return
    calls = _steadiest_site(run).shared_exchanges
    for site in run.sites:
        own = run.task.samples_of(site.number)
        for number, training in enumerate(site.trainings):
            marks = np.array(
                [run.task.marks(c.average.weights, site.number, number) for c in calls]
            )
            shares = np.array([[own / max(own, _samples_in(run, call))] for call in calls])
            allowed = (shares * (np.diff(marks, axis=0, prepend=0) > 0)).max(axis=0, initial=0)
            repeated = np.maximum(0, marks[-1:] - allowed).mean() / _due(run, site)
            if repeated > MOST_REPEATED:
                yield f"{repeated:.2f} of round {training.round} of {site.name} has counted twice"


def _lost_trainings(run: Run, site: Site) -> list[Training]:
    """Return the trainings of a site that its final model lacks, as far as the marks show it."""
    if not _shows_trainings(run, site):
        return []
    return [each for each in site.trainings if _kept(run, site, each) < LEAST_KEPT]


def _shows_trainings(run: Run, site: Site) -> bool:
    """Whether only a loss can keep a site's marks out of the final model, and it can know that."""
    case = run.case
    if isinstance(run.task, Tally):
        return True
    if not isinstance(run.task, Ledger | MarkedDigits) or case.has_own_models or case.has_noise:
        return False
    is_mean = "federate.aggregator" not in case.settings or case.momentum
    has_short_rounds = "federate.min_work" in case.settings
    has_restarted = len(site.events(events.Joined)) > 1  # which may end a process at any moment
    return is_mean and not (has_short_rounds or has_restarted) and _is_exact(run)


def _is_exact(run: Run) -> bool:
    """Whether no codec has rounded values, which can turn a small share into 0."""
    if run.case.settings.get("chunk.compression", "none") not in ("none", "progressive"):
        return False
    return all(call.report.is_exact is not False for site in run.sites for call in site.exchanges)


def _kept(run: Run, site: Site, training: Training) -> float:
    """Return how much of a training a site's final model has; 1 is as much as with FedAvg."""
    task = run.task
    final = site.final.weights
    if isinstance(task, MarkedDigits):
        return task.kept(final, site.number, training.round)
    if isinstance(task, Tally):
        share = task.marks(final, site.number, site.trainings.index(training)).mean()
    elif site.number in task.trainers.get(training.round, ()):
        share = task.shares(final, training.round)[site.number].mean()
    else:
        return 1.0  # the site was not drawn, so it had nothing to lose
    return share / _due(run, site)


def _describe(site: Site, lost: list[Training]) -> str:
    return f"the final model lacks the rounds {[each.round for each in lost]} of {site.name}"


def _due(run: Run, site: Site) -> float:
    """Return a site's share of all samples."""
    total = sum(run.task.samples_of(each.number) for each in run.sites)
    return run.task.samples_of(site.number) / total


def _given_up_at(site: Site, training: Training) -> float:
    """Return when a site has reported the loss of a training; infinite if it has not."""
    reports = site.events(events.TrainingGivenUp)
    times = (when for when, each in reports if training.round in each.rounds)
    return min((when for when in times if when >= training.ended_at), default=math.inf)


def _first_chance(run: Run, site: Site, training: Training) -> float:
    """Return when a site has first been in ``exchange`` with a training, and with all others."""
    since = max(training.ended_at, _met_again_at(run, site))
    return min(
        (max(since, c.began_at) for c in site.exchanges if c.ended_at > since), default=math.inf
    )


def _met_again_at(run: Run, site: Site) -> float:
    """Return when a site has first had a sign of the other part after the split."""
    others = {each.id for each in run.partition.across_from(site)}
    changes = site.events(events.MemberChanged)
    signs = [when for when, each in changes if each.change == "returned" and each.member in others]
    signs += [when for when, each in site.events(events.ManifestSeen) if each.owner in others]
    return min((when for when in signs if when > run.partition.healed_at), default=math.inf)


def _was_long_away(run: Run, site: Site, training: Training) -> bool:
    """Whether a site was cut off alone with a training until the others were far ahead."""
    if len(run.partition.across_from(site)) < len(run.sites) - 1:
        return False
    call = next((each for each in site.shared_exchanges if each.ended_at > training.ended_at), None)
    if call is None or call.ended_at < run.partition.healed_at:
        return False
    is_before_healing = training.ended_at < _met_again_at(run, site)
    started = site.events(events.RoundStarted)
    reached = max((each.round for when, each in started if when <= call.ended_at), default=0)
    return is_before_healing and reached - training.round > KEEP_ROUNDS


def _last_counted_update(run: Run) -> float:
    """Return when the last training has ended that the final model has."""
    lost = {training for site in run.remaining for training in _lost_trainings(run, site)}
    final = _steadiest_site(run).final
    holders = [site for site in run.remaining if site.final == final]
    return max((t.ended_at for site in holders for t in site.trainings if t not in lost), default=0)


def _steadiest_site(run: Run) -> Site:
    """Return the site that has merged the most rounds on the way to its final model."""

    def steadiness(site: Site) -> tuple[bool, int]:
        calls = site.shared_exchanges
        has_merged_final = bool(calls) and calls[-1].average == site.final
        return has_merged_final, sum(call.report.closed_by != "late" for call in calls)

    return max(run.remaining, key=steadiness)


def _samples_in(run: Run, call: Exchange) -> int:
    """Return the samples of the sites whose whole updates a call reports."""
    whole = (each for each in call.report.owners if each.merged and each.chunks == each.total)
    return sum(run.task.samples_of(run.site_with(each.owner).number) for each in whole)
