"""The benchmark that compares a swarm with pooled training."""

from functools import partial
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn

from benchmarks.learning import pooled
from benchmarks.learning.pooled.site_tasks import SiteTask
from benchmarks.learning.pooled.site_training import Method, SiteLoop
from benchmarks.learning.pooled.swarm_rounds import compute, simulate
from benchmarks.learning.tasks import Samples
from p2pfl_torrent.learning.state import describe, snapshot
from p2pfl_torrent.simulation import Link

RESULTS = Path(__file__).parents[2] / "docs" / "results"


@pytest.mark.parametrize(("momentum", "feature"), [(0, ""), (0.5, ""), (0.5, "secure sums")])
def test_the_arithmetic_alone_gives_the_weights_of_the_real_exchange(momentum, feature):
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        parts = [Samples(x, x.argmax(1)) for x in torch.randn(168, 4).split([24, 48, 96])]
        model = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4))
    task, spec = (
        SiteTask(parts, parts, model, partial(torch.optim.SGD, lr=0.1), 1, 8),
        describe(model),
    )

    def swarm(feature):
        config = Method(rounds=3, momentum=momentum, feature=feature).config(3, seed=0)
        return config, spec, snapshot(model, spec), [SiteLoop(task, p, 1, 0, 3) for p in parts]

    computed, exchanged = compute(*swarm(feature)), simulate(*swarm(""), [Link(1e6, 1e6)] * 3)
    assert not np.allclose(computed["1.weight"], 1, atol=0.01)
    for name in (tensor.name for tensor in spec.tensors if tensor.is_float):
        np.testing.assert_allclose(computed[name], exchanged[name], atol=1e-4)


@pytest.mark.parametrize("name", pooled.EXPERIMENTS)
def test_the_page_has_the_figures_of_the_recorded_runs(name):
    page = (RESULTS / "pooled.md").read_text("utf-8")
    runs = pooled.read(RESULTS / "pooled/runs.jsonl")
    for row in pooled.summarise(runs, pooled.EXPERIMENTS[name])[2:]:
        _, *accuracies, distance = row.values()
        assert (f"{distance:.2f}" if name == "choose" else " | ".join(accuracies)) in page
