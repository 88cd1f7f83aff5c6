"""Reads recorded runs, and turns them into an experiment's table."""

import json
import math
from collections.abc import Callable
from pathlib import Path
from statistics import fmean
from typing import Any

import numpy as np

from benchmarks.learning.pooled.pooled_experiments import POOLED, Experiment
from benchmarks.learning.pooled.site_training import Method

Run = dict[str, Any]
Runs = dict[tuple[int, str, str], Run]
"""The results of ``measure`` by seed, task and method."""

VIEWS: dict[str, Callable[[Run], float]] = {
    "": lambda run: np.average(run["accuracy"], weights=run["samples"]),
    "worst site": lambda run: min(run["accuracy"]),
    "tuned": lambda run: np.average(run["tuned"], weights=run["samples"]),
    "on all tests": lambda run: np.average(run["everywhere"], weights=run["samples"]),
    "smallest site's training": lambda run: run["memorised"],
    "smallest site's test": lambda run: run["accuracy"][np.argmin(run["samples"])],
}
"""Ways to reduce a run to one score."""


def read(path: Path) -> Runs:
    """Return the runs in a results file; none if it does not exist."""
    lines = path.read_text(encoding="utf-8").splitlines() if path.exists() else []
    return {(run["seed"], run["task"], run["method"]): run for run in map(json.loads, lines)}


def summarise(runs: Runs, experiment: Experiment) -> list[dict[str, object]]:
    """Return a row for each method, with each task's mean score and its range over the seeds.

    ``distance`` is the mean gap to pooled training, as a share of the baseline's gap.
    Only recorded runs count, and a row that lacks a task has no mean.
    """

    def scores(method: Method, view: str = "") -> dict[str, list[float]]:
        keys = {t: [(seed, t, str(method)) for seed in experiment.seeds] for t in experiment.tasks}
        return {t: [VIEWS[view](runs[key]) for key in keys[t] if key in runs] for t in keys}

    table = {str(method): scores(method) for method in experiment.all_methods}
    table |= {f"{method}, {view}": scores(method, view) for method, view in experiment.views}
    complete = (name for name, row in table.items() if experiment.has_mean and all(row.values()))
    means = {name: fmean(map(fmean, table[name].values())) for name in complete}
    pooled = means.get(str(POOLED), math.nan)
    unit = pooled - means.get(str(experiment.baseline), math.nan)
    rows = []
    for name, by_task in table.items():
        row: dict[str, object] = {"method": name}
        row |= {task: _cell(each, len(experiment.seeds)) for task, each in by_task.items()}
        if name in means:
            row["mean"] = round(means[name], 1)
        if name in means and unit > 0:
            row["distance"] = round((pooled - means[name]) / unit, 2)
        rows.append(row)
    return rows


def _cell(scores: list[float], seeds: int) -> str:
    if len(scores) < 2:
        return f"{scores[0]:.1f}" if scores else "-"
    count = f", {len(scores)} seeds" if len(scores) < seeds else ""
    return f"{fmean(scores):.1f} ({np.ptp(scores):.1f}{count})"
