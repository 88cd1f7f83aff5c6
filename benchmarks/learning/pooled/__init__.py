"""Measures how far a swarm's model is from one that is trained on the pooled data.

    python -m benchmarks pooled report --data DIR --results docs/results/pooled/runs.jsonl

DIR has MNIST's four IDX files and the four hospitals' heart records: see docs/results/pooled.md.
``choose`` compares the candidates. All other experiments use seeds that it has not seen.
Runs that are already in the results file are not repeated.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import product
from pathlib import Path
from statistics import fmean
from typing import Any

import numpy as np
import torch

from benchmarks.harness.results_output import create_parser, format_table, write
from benchmarks.learning.pooled.site_tasks import TASKS, load_task
from benchmarks.learning.pooled.site_training import Method, accuracy, train, tune
from p2pfl_torrent.core.errors import ConfigError

POOLED, DEFAULT = Method("pooled"), Method()
RECOMMENDED = Method(rounds=20, momentum=0.5)

Runs = dict[tuple[int, str, str], dict[str, Any]]
"""The results of ``measure`` by seed, task and method."""


@dataclass(frozen=True, slots=True)
class Experiment:
    """Methods to compare with pooled training and the default settings."""

    methods: Sequence[Method]
    seeds: Sequence[int] = (0, 1, 2)
    tasks: Sequence[str] = tuple(TASKS)


EXPERIMENTS = {
    "choose": Experiment(
        [
            *(Method(rounds=r, momentum=m) for r in (20, 50, 100) for m in (0.5, 0.7, 0.8)),
            *(Method(rounds=r, momentum=0.5, rate=2.0) for r in (20, 50)),
        ],
        seeds=(10, 11),
    ),
    "report": Experiment([Method("alone"), RECOMMENDED, replace(RECOMMENDED, longer=3)]),
    "closest": Experiment([Method(rounds=100, momentum=0.7)]),
    "short": Experiment([replace(each, rounds=5) for each in (DEFAULT, RECOMMENDED)]),
    "secure": Experiment([replace(RECOMMENDED, feature="secure sums")]),
    "layers": Experiment([replace(RECOMMENDED, feature="layers")]),
    "sampling": Experiment([replace(each, feature="sampling") for each in (DEFAULT, RECOMMENDED)]),
    "noise": Experiment(
        [replace(each, feature="noise") for each in (DEFAULT, RECOMMENDED)],
        tasks=("text", "pretrained", "heart"),  # noise ignores sizes, and BatchNorm must stay local
    ),
}


def measure(name: str, method: Method, seed: int, data: Path) -> dict[str, Any]:
    """Train once, and return each site's accuracy on its own test data, also after tuning."""
    task = load_task(name, data, seed)
    sites = list(zip(train(task, method, seed), task.train, task.test, strict=True))
    run = {"seed": seed, "task": name, "method": str(method), "samples": [*map(len, task.train)]}
    run["accuracy"] = [accuracy(model, test) for model, _, test in sites]
    if method == RECOMMENDED:
        run["tuned"] = [accuracy(tune(task, model, own, seed), test) for model, own, test in sites]
    return run


def read(path: Path) -> Runs:
    """Return the runs in a results file; none if it does not exist."""
    lines = path.read_text(encoding="utf-8").splitlines() if path.exists() else []
    return {(run["seed"], run["task"], run["method"]): run for run in map(json.loads, lines)}


def summarise(runs: Runs, experiment: Experiment) -> list[dict[str, object]]:
    """Return a row for each method, with each task's mean accuracy and its range over the seeds.

    Sites count by their samples. ``distance`` is that from pooled training, summed over the tasks,
    as a share of the distance that the default settings leave.
    """

    def scores(method: Method, key: str = "accuracy") -> dict[str, list[float]]:
        found = {t: [runs[s, t, str(method)] for s in experiment.seeds] for t in experiment.tasks}
        return {t: [np.average(r[key], weights=r["samples"]) for r in found[t]] for t in found}

    table = {str(method): scores(method) for method in (POOLED, DEFAULT, *experiment.methods)}
    if experiment is EXPERIMENTS["report"]:
        table[f"{RECOMMENDED}, tuned"] = scores(RECOMMENDED, "tuned")
    totals = {name: sum(map(fmean, row.values())) for name, row in table.items()}
    distances = {name: totals[str(POOLED)] - total for name, total in totals.items()}
    return [
        {
            "method": name,
            **{task: f"{fmean(each):.1f} ({np.ptp(each):.1f})" for task, each in row.items()},
            "distance": round(distances[name] / distances[str(DEFAULT)], 2),
        }
        for name, row in table.items()
    ]


def main(argv: Sequence[str]) -> int:
    """Run the missing runs, and print the results."""
    parser = create_parser(
        "pooled", "The accuracy of a swarm beside that of training on the pooled data.",
        ("--data", Path(), "DIR", "with MNIST's files and the heart records"),
        ("--results", Path("pooled.jsonl"), "FILE", "one line of JSON per run"),
    )  # fmt: skip
    parser.add_argument("experiment", choices=EXPERIMENTS)
    args = parser.parse_args(argv)
    experiment = EXPERIMENTS[args.experiment]
    torch.set_num_threads(1)
    runs = read(args.results)
    methods = (POOLED, DEFAULT, *experiment.methods)
    for seed, task, method in product(experiment.seeds, experiment.tasks, methods):
        if (key := (seed, task, str(method))) in runs:
            continue
        print(f"seed {seed}, {task}: {method}", file=sys.stderr)
        try:
            runs[key] = measure(task, method, seed, args.data)
        except (ConfigError, FileNotFoundError) as error:
            parser.error(f"{error}\ndocs/results/pooled.md lists the files that --data needs.")
        with args.results.open("a", encoding="utf-8") as file:
            file.write(json.dumps(runs[key]) + "\n")
    rows = summarise(runs, experiment)
    write(args.json, {"rows": rows}, format_table(rows))
    return 0
