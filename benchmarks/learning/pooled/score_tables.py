"""Reads recorded runs, and turns them into an experiment's table."""

from __future__ import annotations

import json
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
    """

    def scores(method: Method, view: str = "") -> dict[str, list[float]]:
        return {
            task: [VIEWS[view](runs[seed, task, str(method)]) for seed in experiment.seeds]
            for task in experiment.tasks
        }

    table = {str(method): scores(method) for method in experiment.all_methods}
    table |= {f"{method}, {view}": scores(method, view) for method, view in experiment.views}
    means = {name: fmean(map(fmean, row.values())) for name, row in table.items()}
    gaps = {name: means[str(POOLED)] - mean for name, mean in means.items()}
    unit = gaps[str(experiment.baseline)]
    rows = []
    for name, by_task in table.items():
        row: dict[str, object] = {"method": name}
        row |= {task: _cell(each) for task, each in by_task.items()}
        if experiment.has_mean:
            row["mean"] = round(means[name], 1)
        if experiment.has_mean and unit > 0:
            row["distance"] = round(gaps[name] / unit, 2)
        rows.append(row)
    return rows


def _cell(scores: list[float]) -> str:
    mean = f"{fmean(scores):.1f}"
    return f"{mean} ({np.ptp(scores):.1f})" if len(scores) > 1 else mean
