"""Measures what one slow machine costs the model, by what the swarm does about it.

    python -m benchmarks slow_machine --data DIR

DIR needs MNIST and PACS: see docs/results/pooled.md. The second largest site is the slow one. There
is no network, but the correction of BatchNorm, the weights and the average are those of real peers.
"""

import copy
import math
import sys
from collections.abc import Sequence
from pathlib import Path

import numpy as np
import torch

from benchmarks.harness.results_output import create_parser, format_table, write
from benchmarks.learning.pooled.site_loop import SiteLearner, SiteLoop
from benchmarks.learning.pooled.site_tasks import load_task
from benchmarks.learning.pooled.site_training import Method
from benchmarks.learning.pooled.swarm_rounds import compute
from benchmarks.learning.pooled.task_definition import SiteTask
from p2pfl_torrent.core.errors import ConfigError
from p2pfl_torrent.core.exchange.short_rounds import MIN_STEPS, Steps, raised_weight
from p2pfl_torrent.core.model.tensors import Arrays
from p2pfl_torrent.learning.state import load_arrays, snapshot

TASKS = "own-classes,text-unequal,styles,unet,sensors"
SLOWDOWN = 5
METHOD = Method(rounds=25, pooled_steps=True, restated=True)


class LateSite(SiteLearner):
    """Takes all steps of a round, and hands in its weights when they are done, as at a deadline."""

    def train(self, round: int, start: Arrays) -> tuple[Arrays, int]:
        if round % SLOWDOWN == 1:
            self._update, self._samples = super().train(round, start)
        return self._update, 0 if round % SLOWDOWN else self._samples


class ShortSite(SiteLearner):
    """Ends each round with the step during which the others finish, and keeps its weight."""

    def steps_of(self, round: int) -> range:
        planned = super().steps_of(round)
        return planned[: max(MIN_STEPS, math.ceil(len(planned) / SLOWDOWN))]


class WeightedShortSite(ShortSite):
    """Raises its weight too, as ``federate.min_work`` does unless updates are hidden."""

    def train(self, round: int, start: Arrays) -> tuple[Arrays, int]:
        update, samples = super().train(round, start)
        steps = Steps(len(self.steps_of(round)), len(SiteLearner.steps_of(self, round)))
        return update, raised_weight(samples, steps, sys.maxsize)


WAYS = {
    "wait": SiteLearner,
    "fewer steps": SiteLearner,
    "deadline": LateSite,
    "short, same weight": ShortSite,
    "short": WeightedShortSite,
}
"""What the slow site does. With "fewer steps", all sites take only as many as the slow one can."""


def measure(task: SiteTask, way: str, seed: int) -> tuple[float, float]:
    """Return the sites' mean score, weighted by their sizes, and the slow site's score."""
    torch.manual_seed(seed)
    sizes = [*map(len, task.train)]
    slow = int(np.argsort(sizes)[-2])
    config = METHOD.config(len(sizes), seed)
    length = METHOD.length(task, task.train[0])
    if way == "fewer steps":
        length //= SLOWDOWN
    loops = [SiteLoop(task, data, length, seed, MIN_STEPS * METHOD.rounds) for data in task.train]
    sites = [SiteLearner(loop, config) for loop in loops]
    sites[slow] = WAYS[way](loops[slow], config)
    model = copy.deepcopy(task.model)
    spec = loops[0].spec
    load_arrays(model, spec, compute(config, spec, snapshot(model, spec), sites))
    scores = [task.score(model, data) for data in task.test]
    return float(np.average(scores, weights=sizes)), scores[slow]


def main(argv: Sequence[str]) -> int:
    """Print each task's scores as means over the seeds, with the slow site's in brackets."""
    parser = create_parser(
        "slow_machine", "The accuracy with one slow site: waiting, a deadline and short rounds.",
        ("--data", Path(), "DIR", "with the data sets"),
        ("--tasks", TASKS, "NAMES", "separated by commas"),
        ("--seed", 300, "N", "the first one"),
        ("--seeds", 2, "N"),
    )  # fmt: skip
    args = parser.parse_args(argv)
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    means = {}
    for name in args.tasks.split(","):
        runs = []
        for seed in range(args.seed, args.seed + args.seeds):
            try:
                task = load_task(name, args.data, seed)
            except (ConfigError, FileNotFoundError) as error:
                parser.error(f"{error}\ndocs/results/pooled.md lists the files that --data needs.")
            runs.append([measure(task, way, seed) for way in WAYS])
            print(f"seed {seed}, {name}: {np.round(runs[-1], 1).tolist()}", file=sys.stderr)
        means[name] = np.mean(runs, axis=0)
    means["mean"] = np.mean(list(means.values()), axis=0)
    rows = []
    for name, scores in means.items():
        cells = (f"{mean:.1f} ({slow:.0f})" for mean, slow in scores)
        rows.append({"task": name, **dict(zip(WAYS, cells, strict=True))})
    write(args.json, {"rows": rows}, format_table(rows))
    return 0
