"""The benchmark that compares a swarm with pooled training."""

import json
from dataclasses import replace
from functools import partial
from pathlib import Path

import numpy as np
import pytest
import torch
from PIL import Image
from torch import nn

from benchmarks.learning import pooled
from benchmarks.learning.pooled import digit_tasks, fleet_site, pacs_tasks
from benchmarks.learning.pooled.pooled_experiments import Experiment
from benchmarks.learning.pooled.site_loop import SiteLearner, SiteLoop
from benchmarks.learning.pooled.site_training import Method
from benchmarks.learning.pooled.swarm_rounds import Fault, compute, simulate
from benchmarks.learning.pooled.task_definition import SiteTask, adamw
from benchmarks.learning.tasks import Samples
from p2pfl_torrent.learning.state import snapshot
from simulation import Link

RESULTS = Path(__file__).parents[2] / "docs" / "results"
LINKS = [Link(1e6, 1e6)] * 3


@pytest.fixture(autouse=True)
def _isolated_torch(monkeypatch):
    for setting in ("set_num_threads", "set_flush_denormal"):  # they would outlast the test
        monkeypatch.setattr(torch, setting, lambda value: None)
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        yield


@pytest.fixture
def task():
    parts = [Samples(x, x.argmax(1)) for x in torch.randn(168, 4).split([24, 48, 96])]
    model = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4))
    return SiteTask(parts, parts, model, partial(torch.optim.SGD, lr=0.1), 1, 8)


def swarm(task, method, learner=SiteLearner):
    config = method.config(3, seed=0)
    loops = [SiteLoop(task, p, method.length(task, p), 0, method.rounds) for p in task.train]
    spec = loops[0].spec
    return config, spec, snapshot(task.model, spec), [learner(loop, config) for loop in loops]


@pytest.mark.parametrize(
    "method",
    [
        Method(rounds=3),
        Method(rounds=3, momentum=0.5),
        Method(rounds=3, momentum=0.5, feature="secure sums"),
        Method(rounds=3, corrected=True, pooled_steps=True),
        Method(rounds=3, corrected=True, momentum=0.5),
    ],
    ids=str,
)
def test_the_arithmetic_alone_gives_the_weights_of_the_real_exchange(task, method):
    computed = compute(*swarm(task, method))
    exchanged = simulate(*swarm(task, replace(method, feature="")), LINKS)
    assert not np.allclose(computed["1.weight"], 1, atol=0.01)
    for name in computed.keys() - {"1.num_batches_tracked"}:
        np.testing.assert_allclose(computed[name], exchanged[name], atol=1e-4)


@pytest.mark.parametrize("feature", ["", "secure sums"])
def test_corrected_sites_reach_the_optimum_of_the_pooled_data(feature):
    def squared_error(model, batch):
        yield (model(batch.x) - batch.y).square().mean()

    points = [(1.0, 1.0), (2.0, -2.0), (1.0, 0.0)]  # the best slope is -0.5
    parts = [Samples(torch.full((10, 1), x), torch.full((10, 1), y)) for x, y in points]
    sgd = partial(torch.optim.SGD, lr=0.1)
    line = SiteTask(parts, parts, nn.Linear(1, 1, bias=False), sgd, 80, 10)
    line = replace(line, losses=squared_error, has_schedule=False)

    def slope(**options):
        return compute(*swarm(line, Method(rounds=20, feature=feature, **options)))["weight"].item()

    assert slope() > -0.3
    assert slope(corrected=True) == pytest.approx(-0.5, abs=0.02)


@pytest.mark.parametrize(("pooled_steps", "steps"), [(False, [3, 6, 12]), (True, [21, 21, 21])])
def test_a_site_takes_its_own_steps_or_those_of_pooled_training(task, pooled_steps, steps):
    method = Method(pooled_steps=pooled_steps)
    assert [SiteLoop(task, p, method.length(task, p), 0).steps for p in task.train] == steps


@pytest.mark.parametrize(("divided", "rounds"), [(False, 7), (True, 2)])
def test_the_rounds_follow_from_their_steps(task, divided, rounds):
    method = Method(round_steps=3, pooled_steps=True, divided=divided)
    assert method.with_rounds_for(task).rounds == rounds
    assert replace(method, least_rounds=5).with_rounds_for(task).rounds == max(5, rounds)


@pytest.mark.parametrize("restarts", [False, True])
def test_a_killed_site_trains_again_only_if_it_restarts(task, restarts):
    trained = set()

    class Recorder(SiteLearner):
        def train(self, round, start):
            trained.add((sites.index(self), round))
            return super().train(round, start)

    *others, sites = swarm(task, Method(rounds=5, corrected=True), partial(Recorder, seconds=60))
    simulate(*others, sites, LINKS, Fault(site=1, round=2, restarts=restarts))
    assert {(1, 1), (0, 5)} <= trained
    assert ((1, 5) in trained) == restarts


def test_a_site_of_the_fleet_continues_exactly_from_its_checkpoint(tmp_path):
    data = Samples(torch.randn(32, 1, 4, 4), torch.randint(3, (32, 4, 4)))
    model = digit_tasks.UNet().to(memory_format=torch.channels_last)
    task = SiteTask([data], [data], model, adamw(0.01), 1, 8)
    first, second = (SiteLoop(task, data, len(data), 0) for _ in range(2))
    first.run([0, 1])
    fleet_site.save(first, tmp_path / "checkpoint")
    fleet_site.load(second, tmp_path / "checkpoint")
    torch.testing.assert_close(first.run([2]).state_dict(), second.run([2]).state_dict())


def test_dice_does_not_count_the_background():
    logits = torch.eye(3)[[0, 0, 1, 2, 0]]
    assert digit_tasks.dice(nn.Identity(), Samples(logits, torch.tensor([0, 0, 1, 1, 2]))) == 40


def test_the_frechet_distance_adds_the_squared_errors_of_mean_and_deviation():
    real = 2 * torch.randn(3000, digit_tasks.LATENT) + 1
    model = nn.ModuleDict({"generator": nn.Identity()})
    distance = digit_tasks.frechet_distance(model, Samples(real, real))
    assert distance == pytest.approx(2 * digit_tasks.LATENT, rel=0.1)


def test_the_command_reads_pictures_and_adds_only_missing_runs(tmp_path, monkeypatch, capsys):
    for style in pacs_tasks.STYLES:
        for shade, label in enumerate(pacs_tasks.CLASSES):
            (folder := tmp_path / "PACS" / style / label).mkdir(parents=True)
            for name in ("a.jpg", "b.jpg", "c.png"):
                Image.new("L", (8, 8), 40 * shade).save(folder / name)
    results = tmp_path / "runs.jsonl"
    for methods in ([], [Method("alone")]):
        experiment = Experiment(methods, [0], ["styles"], Method(rounds=2, corrected=True))
        monkeypatch.setitem(pooled.EXPERIMENTS, "brief", experiment)
        assert pooled.main(["brief", "--data", str(tmp_path), "--results", str(results)]) == 0
    runs = [json.loads(line) for line in results.read_text("utf-8").splitlines()]
    assert [run["method"] for run in runs] == ["pooled", "2 rounds, fedavg, corrected", "alone"]
    assert runs[0]["samples"] == [14] * 4
    assert "alone" in capsys.readouterr().out


def test_missing_data_is_reported_with_the_page_that_lists_it(tmp_path, capsys):
    with pytest.raises(SystemExit):
        pooled.main(["report", "--data", str(tmp_path), "--results", str(tmp_path / "runs")])
    assert "docs/results/pooled.md lists the files" in capsys.readouterr().err


def test_a_table_shows_which_runs_are_missing():
    runs = {
        (seed, "text", "pooled"): {"accuracy": [40 + seed, 80 + seed], "samples": [3, 1]}
        for seed in (0, 2)
    }
    row, _ = pooled.summarise(runs, Experiment([], tasks=["text", "heart"]))
    assert row == {"method": "pooled", "text": "51.0 (2.0, 2 seeds)", "heart": "-"}


@pytest.mark.parametrize("name", pooled.EXPERIMENTS)
def test_each_experiment_has_recorded_runs(name):
    rows = pooled.summarise(pooled.read(RESULTS / "pooled/runs.jsonl"), pooled.EXPERIMENTS[name])
    assert all("-" not in row.values() for row in rows)


@pytest.mark.parametrize(
    "name", ["lengths", "long", "variants", "rule", "study", "conditions", "alone"]
)
def test_the_page_has_the_figures_of_the_recorded_runs(name):
    page = (RESULTS / "pooled.md").read_text("utf-8")
    experiment = pooled.EXPERIMENTS[name]
    rows = pooled.summarise(pooled.read(RESULTS / "pooled/runs.jsonl"), experiment)
    if name == "rule":
        lines = [[f"`{task}`", *(row[task] for row in rows)] for task in experiment.tasks]
    else:
        lines = [[row[task] for task in experiment.tasks] for row in rows[2:]]
    for cells in lines:
        assert " | ".join(cells) in page
