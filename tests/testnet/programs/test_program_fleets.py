"""Fleets that run a user's program, from the command line to the exported model."""

import csv
import json
import re
import runpy
from dataclasses import replace
from pathlib import Path

import pytest
from safetensors.torch import load_file

from p2pfl_torrent import cli
from p2pfl_torrent.runlog.run_reader import load_run
from testnet.arguments import parse
from testnet.entry import main
from testnet.launcher import describe_remains
from testnet.machine import inspect_machine
from testnet.plans.gpu import Gpu
from testnet.runs import run_directory
from testnet.sweeps.trials import plan_sweep
from tests.page_reader import ROOT, blocks, commands
from tests.testnet.engine_here import needs_image, needs_root

HOSPITALS = Path(__file__).parents[3] / "examples" / "hospitals"

AVERAGES_ITS_DATA = """\
import pathlib, torch, p2pfl_torrent
model = torch.nn.Linear(1, 1, bias=False)
score = lambda model: {"weight": model.weight.item()}
with p2pfl_torrent.Peer(p2pfl_torrent.PeerConfig(), model, evaluate=score) as peer:
    for round in peer.rounds():
        model.weight.data.fill_(float(pathlib.Path("data/value").read_text()))
        peer.exchange(num_samples=1)
pathlib.Path("result").write_text(str(model.weight.item()))
"""
WITH_DATA = ["two.toml", "mine.py", "--rounds", "2", "--data", "../site-{part}"]


@pytest.fixture
def _two_sites():
    Path("mine.py").write_text(AVERAGES_ITS_DATA)
    for part in (1, 2):
        Path(f"../site-{part}").mkdir()
        Path(f"../site-{part}/value").write_text(str(part))


@pytest.mark.docker
@needs_image
@pytest.mark.usefixtures("_two_sites")
@pytest.mark.slow
def test_containers_run_a_program_on_their_own_data():
    assert main(["up", *WITH_DATA, "--backend", "docker"]) == 0
    run = run_directory.find("two")
    assert [path.read_text() for path in run.path.glob("peers/*/work/*")] == ["1.5", "1.5"]
    assert describe_remains(run) is None


@pytest.mark.docker
@needs_image
@needs_root
@pytest.mark.slow
def test_the_ring_of_the_tutorial_averages_a_part_of_the_slow_update(capsys):
    page = blocks((ROOT / "docs/tutorials/embed-a-peer.md").read_text("utf-8"))
    for block in page:
        if name := block.marked("file"):
            Path(name).write_text(block.text)
    typed = [words for block in page if block.language == "sh" for words in commands(block)]
    [arguments] = [words[words.index("up") + 1 :] for words in typed if "up" in words]
    assert main(["up", "--rounds", "1", "--skip-link-check", *arguments]) == 0
    run = load_run(run_directory.find("ring").path)
    reports = list(run.round(1).reports.values())
    slow = run.peers["peer-4"].peer
    assert "partial" in {own.status for each in reports for own in each.owners if own.owner == slow}
    assert re.search(r"^ +1 .* all 4 equal\b", capsys.readouterr().out, re.MULTILINE)


@pytest.mark.slow
@pytest.mark.usefixtures("_two_sites")
def test_a_sweep_runs_only_what_is_missing_and_its_results_can_be_read(capsys):
    sweep = ["sweep", *WITH_DATA, "--seeds", "1", "--vary"]
    assert main([*sweep, "chunk.compression=none"]) == 0
    assert main([*sweep, "chunk.compression=none", "--report"]) == 0
    assert Path("comparison/report.html").exists()
    assert "Run 1 of 1 has finished before" in capsys.readouterr().out
    [run] = run_directory.runs()
    summary = json.loads(run.summary.read_text())
    assert [each["scores"] for each in summary["rounds"]] == [{"weight": 1.5}] * 2
    assert cli.main(["export", run.name, "model.safetensors"]) == 0
    assert load_file("model.safetensors")["weight"].item() == 1.5
    assert cli.main(["report", "two-sweep"]) == 0
    rows = csv.DictReader(Path("comparison/runs.csv").read_text().splitlines())
    assert [(row["seed"], row["weight"]) for row in rows] == [("1", "1.5")] * 2

    wider = parse([*sweep, "chunk.compression=int8,none"])
    assert [trial.has_finished() for trial in plan_sweep(wider)[1]] == [False, True]
    Path("mine.py").write_text("# another program")
    assert not any(trial.has_finished() for trial in plan_sweep(wider)[1])


@pytest.mark.slow
@pytest.mark.usefixtures("_two_sites")
def test_peers_that_find_no_gpu_for_their_shares_are_named(capsys, monkeypatch):
    absent = Gpu(999, "absent", 24 * 10**9)
    here = replace(inspect_machine(), gpus=(absent,))
    monkeypatch.setattr("testnet.machine.inspect_machine", lambda: here)
    assert main(["up", *WITH_DATA, "--set", "profiles.plain.gpu=0.4"]) == 0
    assert "peer-1 and peer-2 found no GPU" in capsys.readouterr().out.rpartition("finished")[2]
    summary = json.loads(run_directory.find("two").summary.read_text())
    assert summary["without_gpu"] == ["peer-1", "peer-2"]


ADDS_ITS_DATA = """\
import pathlib, torch, p2pfl_torrent
x = torch.tensor([[float(word)] for word in pathlib.Path("data/value").read_text().split()])
model = torch.nn.Linear(1, 1, bias=False)
model.weight.data.zero_()
site = p2pfl_torrent.attach(
    model, num_samples=len(x), total_steps=2, rounds=2, federate__aggregator="nesterov",
    evaluate=lambda model: {"error": model(x).mean().item()},
)
for step in range(2):
    model.weight.data += x.mean()
    site.step()
"""


@pytest.mark.usefixtures("_two_sites")
@pytest.mark.slow
def test_alone_and_pooled_have_no_outer_step_and_the_same_test_data(capsys):
    Path("mine.py").write_text(ADDS_ITS_DATA)
    Path("all").mkdir()
    Path("all/value").write_text("2 1")
    exact = ["--set", "chunk.compression=none"]
    assert main(["sweep", *WITH_DATA, *exact, "--seeds", "1", "--pooled", "all"]) == 0
    assert cli.main(["report", "two-sweep"]) == 0
    shown = capsys.readouterr().out
    assert "peer-1 (4.875 against 2.000) and peer-2 (9.750 against 8.000) lose" in shown
    assert "num_samples=" not in shown
    assert "was alone" not in shown
    rows = list(csv.DictReader(Path("comparison/sites.csv").read_text().splitlines()))
    overall = {row["variant"]: float(row["mean"]) for row in rows if row["site"] == "all sites"}
    assert overall == {"alone": 5.0, "federated": 7.3125, "pooled": 4.5}
    assert {row["test data"] for row in rows} == {"same"}


def test_each_value_has_baselines_without_noise():
    words = "--set privacy.clip_norm=1 --vary privacy.noise_multiplier=1,2 --seeds 1 --pooled ."
    jobs = [t.job for t in plan_sweep(parse(["sweep", "two.toml", "mine.py", *words.split()]))[1]]
    assert [job.config.privacy.noise_multiplier for job in jobs] == [0, 1, 0, 0, 2, 0]
    assert [len(job.plan.peers) for job in jobs] == [2, 2, 1] * 2
    assert jobs[0].settings == jobs[1].settings == jobs[2].settings != jobs[3].settings


@pytest.mark.parametrize(
    ("ending", "patience", "sentence"),
    [
        ("import absent_package", "300", "No module named 'absent_package'. Install its package."),
        ("subprocess.Popen(['sleep', '600'])", "300", "ended without joining the swarm"),
        ("signal.pause()", "1", "did not join the swarm within"),
    ],
)
@pytest.mark.slow
def test_a_program_that_never_joins_is_named_and_removed(ending, patience, sentence, capsys):
    Path("mine.py").write_text(f"import signal, subprocess\nprint('loading')\n{ending}")
    assert main(["up", "two.toml", "mine.py", "--start-timeout", patience]) == 1
    shown = capsys.readouterr()
    assert sentence in shown.err
    if patience != "1":  # within a second, Python may not have started
        assert "\n  loading\n" in shown.out
    assert describe_remains(run_directory.find("two")) is None


@pytest.mark.filterwarnings("ignore")  # of transformers
@pytest.mark.slow
def test_the_example_for_hospitals_trains_and_saves_a_resnet(monkeypatch):
    transformers = pytest.importorskip("transformers")
    small = transformers.ResNetConfig(embedding_size=8, hidden_sizes=[8], depths=[1])
    transformers.ResNetForImageClassification(small).save_pretrained("small")
    runpy.run_path(str(HOSPITALS / "prepare.py"))["write_pictures"](Path("sites"))
    Path("data").symlink_to("sites/1")
    Path("alone.yaml").write_text("bittorrent.enable: false\nfederate.total_round_num: 1")
    files = [str(HOSPITALS / "swarm.yaml"), "alone.yaml"]
    monkeypatch.setattr("sys.argv", ["train.py", *files, "--model", "small"])
    runpy.run_path(str(HOSPITALS / "train.py"))["main"]()
    before, after = (load_file(f"{name}/model.safetensors") for name in ("small", "trained"))
    first = "resnet.embedder.embedder.convolution.weight"
    assert not before[first].equal(after[first])
    assert len(after["classifier.1.bias"]) == 10


@pytest.mark.first_level
@pytest.mark.thorough
def test_a_program_that_refuses_the_swarms_file_is_told_of_config(capsys):
    Path("mine.py").write_text("import argparse\nargparse.ArgumentParser().parse_args()")
    Path("a.yaml").write_text("chunk.compression: none")
    assert main(["up", "two.toml", "mine.py", "a.yaml"]) == 1
    assert "--config a.yaml" in capsys.readouterr().err
