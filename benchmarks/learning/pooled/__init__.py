"""Measures how far a swarm's model is from one that is trained on the pooled data.

    python -m benchmarks pooled corrections --data DIR --results docs/results/pooled/runs.jsonl

docs/results/pooled.md lists the experiments, and the data sets that DIR needs.
Runs that are already in the results file are not repeated.
"""

import json
import sys
import time
from collections.abc import Sequence
from itertools import product
from pathlib import Path

import numpy as np
import torch

from benchmarks.harness.results_output import create_parser, format_table, write
from benchmarks.learning.pooled.fleet_run import train_on_fleet
from benchmarks.learning.pooled.pooled_experiments import (
    CORRECTED_POOLED_STEPS,
    EXPERIMENTS,
    NESTEROV,
    RECOMMENDED,
)
from benchmarks.learning.pooled.score_tables import Run, read, summarise
from benchmarks.learning.pooled.site_tasks import load_task
from benchmarks.learning.pooled.site_training import Method, train, tune
from p2pfl_torrent.core.errors import ConfigError


def measure(name: str, method: Method, seed: int, data: Path) -> Run:
    """Train once, and return the scores, in the task's metric, and the cost.

    Returns:
        ``accuracy``: each site's score on its own test data.
        ``tuned``: the same after one more epoch at the site.
        ``everywhere``: the score of each site's model on all sites' tests, if it trained alone.
        ``memorised``: the smallest site's score on its training data.
        ``seconds``: of the processor for all sites together; on the fleet, of the clock.
    """
    task = load_task(name, data, seed)
    if method.feature == "fleet":
        models, costs = train_on_fleet(name, method, seed, data)
    else:
        began = time.process_time()
        models = train(task, method, seed)
        costs = {"seconds": round(time.process_time() - began, 1)}
    samples = [*map(len, task.train)]
    run = {"seed": seed, "task": name, "method": str(method), "samples": samples, **costs}
    run["accuracy"] = [*map(task.score, models, task.test, strict=True)]
    smallest = samples.index(min(samples))
    run["memorised"] = task.score(models[smallest], task.train[smallest])
    if method.kind == "alone":
        scores = [[task.score(model, test) for test in task.test] for model in models]
        run["everywhere"] = np.average(scores, axis=1, weights=samples).round(2).tolist()
    if method in (NESTEROV, CORRECTED_POOLED_STEPS, RECOMMENDED):
        tuned = (tune(task, models[0], own, seed) for own in task.train)
        run["tuned"] = [*map(task.score, tuned, task.test, strict=True)]
    return run


def main(argv: Sequence[str]) -> int:
    """Run the missing runs, and print the results."""
    parser = create_parser(
        "pooled", "The accuracy of a swarm beside that of training on the pooled data.",
        ("--data", Path(), "DIR", "with the data sets"),
        ("--results", Path("pooled.jsonl"), "FILE", "one line of JSON per run"),
    )  # fmt: skip
    parser.add_argument("experiment", choices=EXPERIMENTS)
    args = parser.parse_args(argv)
    experiment = EXPERIMENTS[args.experiment]
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    runs = read(args.results)
    for seed, task, method in product(experiment.seeds, experiment.tasks, experiment.all_methods):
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
