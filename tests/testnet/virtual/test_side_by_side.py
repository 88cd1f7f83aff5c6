"""`sweep --jobs`, and the refusal of fleets that do not fit into the memory."""

import json
import os
from importlib.util import find_spec
from pathlib import Path

import pytest

from p2pfl_torrent.runlog.fleet_files import find_sweep
from testnet import ray_cluster
from testnet.arguments import parse
from testnet.entry import main
from testnet.plans.gpu import Gpu, MigSlice
from testnet.runs.run_directory import RunDir
from testnet.sweeps.side_by_side import PendingRun, describe_progress
from testnet.sweeps.trials import plan_sweep
from testnet.sweeps.workers import run_on_cluster
from tests.testnet.machines import a_machine

COUNTS = """\
import sys, torch, p2pfl_torrent
model = torch.nn.Linear(2, 2)
with p2pfl_torrent.join(model) as peer:
    assert peer.config.chunk.compression != "int8", "my mistake"
    for _ in peer.rounds():
        model.bias.data += torch.rand(2)
        peer.exchange(num_samples=1)
"""
SWEEP = ["sweep", "two.toml", "mine.py", "--seeds=1"]


def summaries(name):
    return [json.loads(RunDir(path).summary.read_text()) for path in find_sweep(name)]


@pytest.mark.slow
@pytest.mark.first_level
def test_runs_go_side_by_side_and_only_a_failed_one_is_repeated(capsys):
    Path("mine.py").write_text(COUNTS)
    assert main([*SWEEP, "--jobs=2", "--vary=chunk.compression=none,int8"]) == 1
    printed = capsys.readouterr()
    assert printed.out.index("Run 2 of 2 starts") < printed.out.index("Run 1 of 2 has finished")
    assert "1 of 2 runs failed" in printed.err
    assert "AssertionError: my mistake" in printed.err
    assert main([*SWEEP, "--jobs=2", "--vary=chunk.compression=none"]) == 0
    assert "Run 1 of 1 has finished before" in capsys.readouterr().out


@pytest.mark.slow
@pytest.mark.quiet
@pytest.mark.filterwarnings("ignore")  # Ray warns of coming changes and leaves sockets open
@pytest.mark.skipif(find_spec("ray") is None, reason="the extra ray is not installed")
def test_a_task_of_ray_has_the_result_of_a_local_run(tmp_path, monkeypatch):
    Path("mine.py").write_text(COUNTS)
    monkeypatch.setenv("RAY_AUTH_MODE", "token")  # restored after the test
    monkeypatch.setenv("RAY_AUTH_TOKEN_PATH", "")
    key = f"test-sweep-{os.getpid()}"
    try:
        cluster = ray_cluster.begin(key, tmp_path, cores=1, gpus=0)
        monkeypatch.setenv(ray_cluster.ADDRESS_VARIABLE, cluster.address)
        monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))  # which the cluster lacks
        monkeypatch.setattr("testnet.commands.sweep.LocalWorker", None)
        assert main([*SWEEP, "--jobs=2", "--name=there"]) == 0
    finally:
        ray_cluster.disconnect()
        ray_cluster.end(key, tmp_path)
    assert main([*SWEEP, "--name=here"]) == 0
    [there], [here] = summaries("there"), summaries("here")
    assert there["simulation"]["trace"] == here["simulation"]["trace"]
    assert there["by_peer"] == here["by_peer"]


@pytest.mark.parametrize("slices", [(), (MigSlice("MIG-a", 428, 20 * 10**9),) * 2], ids=len)
def test_the_jobs_share_the_gpus(slices, monkeypatch):
    Path("mine.py").write_text(COUNTS)
    Path("gpu.toml").write_text("devices = { pc = 2 }\nprofiles.pc = { gpu = 0.45 }\n")
    machine = a_machine(gpus=(Gpu(0, "a card", 48 * 10**9, slices),))
    monkeypatch.setattr("testnet.machine.inspect_resources", lambda: machine)

    def plan(*options):
        words = ["sweep", "gpu.toml", "mine.py", "--backend=virtual", "--seeds=2", *options]
        return plan_sweep(parse(words))[1][0].job.plan

    alone = plan("--jobs=1")
    shared = plan("--jobs=2")
    assert plan("--jobs=8") == shared  # there are only two runs
    whole = 1 if slices else 0.45
    assert [peer.gpu.memory_fraction for peer in alone.peers] == [whole, whole]
    users = 2 if slices else 4  # of one slice, or of the GPU
    assert all(0.9 < users * peer.gpu.memory_fraction < 1 for peer in shared.peers)
    assert "each gets 50% of every GPU" in shared.not_enforced[0]
    assert not any("--jobs" in sentence for sentence in alone.not_enforced)


def test_a_machine_without_the_shared_folder_says_so(tmp_path):
    assert "on a shared folder" in run_on_cluster([], str(tmp_path / "missing"), str(tmp_path), b"")


def test_progress_counts_the_rounds_of_runs_that_have_not_begun():
    runs = [PendingRun(RunDir(Path(name)), "", "") for name in "abc"]
    assert describe_progress(runs, 5.0) == ""
    runs[0].rounds = runs[1].rounds = 10
    runs[0].has_ended = True
    runs[1].done = 5
    assert describe_progress(runs, 40.0) == "15 of 30 rounds are done, about 40 s left"


def test_real_fleets_do_not_run_side_by_side(monkeypatch, capsys):
    monkeypatch.setattr("testnet.machine.inspect_machine", a_machine)
    assert main([*SWEEP, "--jobs=2", "--backend=process"]) == 1
    assert "--jobs needs --backend virtual" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("command", "advice"),
    [
        (["up", "two.toml", "--peers=100"], "100 peers needs at least 4.9 GB"),
        (["sweep", "two.toml", "--peers=100"], "2 GB are available: use at most 34 peers"),
        (["sweep", "two.toml", "--seeds=9", "--jobs=8"], "lower --jobs from 8 to 3"),
    ],
)
def test_what_does_not_fit_is_refused_with_the_figures(command, advice, monkeypatch, capsys):
    for module in ("up", "sweep"):
        monkeypatch.setattr(f"testnet.commands.{module}.available_memory", lambda: 2_000_000_000)
    assert main([*command[:2], "mine.py", *command[2:]]) == 1
    assert advice in capsys.readouterr().err
    assert not list(Path("../runs").glob("*/plan.json"))
