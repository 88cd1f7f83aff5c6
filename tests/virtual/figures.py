"""What is measured in a run. A figure is left out if the run's task cannot show it."""

from collections import defaultdict
from functools import partial
from statistics import fmean, median

import numpy as np

from tests.virtual.invariants.run import Run
from tests.virtual.learning_cases import can_take_part
from tests.virtual.learning_task import JUDGED_ROUNDS, Digits, mean_scores
from tests.virtual.outcome_names import FORKS, ROUNDS, SPLIT_ROUNDS
from tests.virtual.scene_task import MarkedDigits
from tests.virtual.sites import Site

Figures = dict[str, float]


def figures_of(run: Run) -> Figures:
    figures = _costs(run) | _splits(run) | run.sites[0].figures
    if isinstance(run.task, Digits):
        figures |= _learning(run, run.task)
    elif isinstance(run.task, MarkedDigits) and all(site.final for site in run.healthy_sites):
        figures |= _kept_training(run, run.task)
    return figures


def _costs(run: Run) -> Figures:
    """Return the costs of the whole "run", and of each phase at the sites that have had it."""
    by_phase = {"run": [sum(each.costs.values(), np.zeros(4)).tolist() for each in run.sites]}
    for site in run.sites:
        for phase, cost in site.costs.items():
            by_phase.setdefault(phase, []).append(cost.tolist())
    figures = {}
    for phase, costs in by_phase.items():
        sizes, writes, calls, seconds = zip(*costs, strict=True)
        figures[f"{phase} mean_bytes"] = fmean(sizes)
        figures[f"{phase} mean_writes"] = fmean(writes)
        if run.case.counts_calls:
            figures[f"{phase} mean_calls"] = fmean(calls)
        figures[f"{phase} most_bytes"] = max(sizes)
        figures[f"{phase} seconds"] = max(seconds)
    return figures


def _splits(run: Run) -> Figures:
    """Count the rounds, and those with several models: among healthy sites, and among all."""
    of_healthy = defaultdict(set)
    for site in run.healthy_sites:
        for call in site.shared_exchanges:
            of_healthy[call.report.next_round].add(call.average)
    of_all = defaultdict(set)
    for site in run.sites:
        for call in site.shared_exchanges:
            if call.report.counted:
                of_all[call.round].add(call.report.model_hash)
    return {
        SPLIT_ROUNDS: sum(len(each) > 1 for each in of_healthy.values()),
        ROUNDS: len(of_all),
        FORKS: sum(len(each) > 1 for each in of_all.values()),
    }


def _learning(run: Run, task: Digits) -> Figures:
    """Return the scores of the first site's model and of two references, and some counts."""
    first = run.sites[0]
    judged_from = run.case.rounds - JUDGED_ROUNDS + 1
    judged = [call for call in first.shared_exchanges if call.report.next_round > judged_from]
    if not judged:
        return {}
    runs = {
        "swarm": mean_scores([task.score(call.model.weights) for call in judged]),
        "undisturbed": task.reference(lambda site, round: True),
        "dropping": task.reference(partial(can_take_part, run.case)),
    }
    figures = {
        f"{name} {digits}": accuracy
        for name, scores in runs.items()
        for digits, accuracy in scores._asdict().items()
    }
    models = defaultdict(set)  # a site that hands in late has no report of the round before
    for report in (call.report for site in run.sites for call in site.exchanges):
        models[report.next_round].add(report.model_hash)
    figures["rounds with one model"] = sum(len(each) == 1 for each in models.values())
    figures["exact rounds"] = sum(bool(call.report.is_exact) for call in first.exchanges)
    figures["exchange seconds"] = median(call.report.seconds for call in first.exchanges)
    return figures


def _kept_training(run: Run, task: MarkedDigits) -> Figures:
    """Return what the users of a scene get.

    - ``kept``: the share of a healthy site's training in the final model, for the site with the
      least. A round counts as at most 1, so that it cannot make up for a lost one.
    - ``kept of others``: the same for the sites that are not healthy.
    - ``score``: the mean of the final model's accuracies on the rare digits and on the others.
    - ``undisturbed score``: the same for FedAvg without peers, in which all sites always count.
    - ``seconds``: until the healthy sites have ended their last round.
    - ``split rounds``: those that the healthy sites have ended with several models.
    """
    healthy = run.healthy_sites
    final = healthy[0].final.weights

    def kept(site: Site) -> float:
        return fmean(min(1, task.kept(final, site.number, round)) for round in site.trained)

    models = defaultdict(set)
    for site in healthy:
        for call in site.exchanges:
            models[call.round].add(call.report.model_hash)
    return {
        "kept": min(map(kept, healthy)),
        "kept of others": min((kept(site) for site in run.sites if site not in healthy), default=1),
        "score": fmean(task.score(final)),
        "undisturbed score": fmean(task.undisturbed_score()),
        "seconds": max(site.exchanges[-1].ended_at for site in healthy),
        "split rounds": sum(len(each) > 1 for each in models.values()),
    }
