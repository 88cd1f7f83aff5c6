"""What a virtual sweep plans, which finished runs it keeps, and whether its figures are true."""

import csv
import json
import shutil
import sys
from dataclasses import replace
from pathlib import Path
from statistics import median

import msgspec
import pytest

from p2pfl_torrent import cli
from p2pfl_torrent.overlay.identity import VIRTUAL_KEYS, Identity, virtual_seed
from p2pfl_torrent.runlog import read_statistics
from p2pfl_torrent.runlog.comparison.variants import compare_runs
from p2pfl_torrent.runlog.fleet_files import RUNS_VARIABLE, find_sweep
from p2pfl_torrent.runlog.history.findings import Findings
from p2pfl_torrent.runlog.history.round_costs import round_costs
from p2pfl_torrent.runlog.run_origin import CHANGING, ORIGIN
from p2pfl_torrent.runlog.run_reader import load_run
from testnet.arguments import parse
from testnet.entry import main
from testnet.plans.description import MAX_PEERS
from testnet.programs.inputs import program_command
from testnet.runs.origin import find_origin
from testnet.sweeps.earlier_runs import review
from testnet.sweeps.trials import plan_sweep
from testnet.virtual.conductor import Conductor
from testnet.virtual.messages import Data

SWEEP = "sweep two.toml mine.py --seeds 1"

# The third device cannot send its update in time, so it ends the round with a model of its own.
WITH_A_WEAK_UPLINK = """\
backend = "virtual"
topology = "full"
deadline = "2 s"
round_time = "1 s"
devices = { usual = 2, weak = 1 }
profiles.usual = { up = "8 Mbit" }
profiles.weak = { up = "100 kbit" }
swarm.federate.mode = "swarm"
swarm.chunk.compression = "none"
"""
SCORES_ITSELF = """\
import json, pathlib, sys, time, torch, p2pfl_torrent
model = torch.nn.Linear(400, 50, bias=False)
model.weight.data.zero_()
evaluate = lambda model: {"level": model.weight.mean().item()}
site = p2pfl_torrent.attach(model, num_samples=1, total_steps=2, rounds=2, evaluate=evaluate)
times = [time.monotonic()]
while not site.is_finished:
    model.weight.data += int(sys.argv[1])
    site.step()
    times.append(time.monotonic())
assert site.reports[-1].scores_after == evaluate(model)
pathlib.Path("log").write_text(json.dumps({"times": times, **evaluate(model)}))
"""


def trials_of(options=""):
    return plan_sweep(parse(f"{SWEEP} {options}".split()))[1]


def finish(trial, **changes):
    origin = replace(find_origin("", trial.job.plan, trial.job.workload), **changes)
    trial.run.path.mkdir(parents=True)
    trial.run.plan.touch()
    trial.run.summary.write_text('{"problem": ""}')
    (trial.run.path / ORIGIN).write_bytes(msgspec.json.encode(origin))


def rows_of(file):
    return list(csv.DictReader(Path("comparison", file).read_text().splitlines()))


def test_the_largest_fleet_and_its_bootstrap_node_have_keys():
    assert VIRTUAL_KEYS == MAX_PEERS + 1


def test_a_copy_of_a_study_has_the_same_names_but_takes_over_no_run(tmp_path, monkeypatch):
    [original] = trials_of("--data ../data")
    finish(original)
    monkeypatch.chdir(shutil.copytree(".", tmp_path / "other home" / "copy"))
    assert not trials_of("--data ../data")[0].has_finished()
    monkeypatch.setenv(RUNS_VARIABLE, str(tmp_path / "other runs"))
    assert trials_of("--data ../data")[0].run.name == original.run.name


def test_a_sweep_that_has_begun_with_rehearsal_keys_keeps_them():
    assert trials_of()[0].job.plan.has_virtual_keys
    finish(*trials_of("--rehearsal-keys"))
    first, second = trials_of("--seeds 2")
    assert first.has_finished()
    assert not second.job.plan.has_virtual_keys
    assert trials_of("--name other")[0].job.plan.has_virtual_keys


@pytest.mark.parametrize("options", ["--data data", "-- data/{part}.csv", "-- --from=data"])
def test_a_run_is_repeated_after_a_change_to_a_named_file(options):
    Path("data").mkdir()
    Path("data/2.csv").write_text("1")
    finish(*trials_of(options))
    Path("data/2.csv").write_text("1")
    assert review(trials_of(options))[1] == []
    Path("data/2.csv").write_text("2")
    [trial], [sentence] = review(trials_of(options))
    assert not trial.has_finished()
    assert "has changed, so the sweep repeats 1 run" in sentence


@pytest.mark.parametrize(
    ("origin", "words"),
    [
        ({"versions": {"torch": "1.0"}}, "torch 1.0 and "),
        ({"files": {"results": CHANGING}}, "results has changed between or during the runs"),
    ],
)
def test_other_versions_and_outputs_are_named_and_repeat_nothing(origin, words):
    Path("results").mkdir()
    finish(*trials_of("-- results"), **origin)
    [trial], [sentence] = review(trials_of("-- results"))
    assert trial.has_finished()
    assert words in sentence


@pytest.mark.parametrize("name", ["local-steps", "optim.steps", "rounds", "task.epochs"])
def test_a_varied_value_reaches_its_placeholder(name):
    first, second = trials_of(f"--vary {name}=5,7 -- --steps={{{name}}}")
    assert program_command(second.job.workload, 1)[1:] == ["--steps=7"]
    assert first.job.settings != second.job.settings


def test_variants_share_a_server_unless_their_training_differs():
    trials = trials_of("--server --vary topology=ring,star --vary deadline=5,9 --vary task.lr=1,2")
    servers = [trial for trial in trials if trial.server]
    assert [trial.values for trial in servers] == [{"task.lr": "1"}, {"task.lr": "2"}]
    assert servers[0].server.device == "fast"
    swarm, server = trials_of("--server iot_device")
    assert server.server.link.up == 128_000
    assert swarm.run == trials_of()[0].run


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ("--vary steps=1 -- {step}", "write {steps} in its arguments"),
        ("--vary task.epoch=1 -- {task.epoch}", "did you mean task.epochs?"),
        ("--server fats", "did you mean fast?"),
        ("--server --set federate.overlap=true", "cannot represent federate.overlap: true"),
        ('--server --set faults=[{"action":"kill","peers":"slow","at":1}]', "represent faults"),
        ("--report", "Reports need matplotlib"),
    ],
)
def test_a_mistake_is_reported_before_the_first_run(options, words, capsys, monkeypatch):
    monkeypatch.setitem(sys.modules, "matplotlib", None)
    assert main(f"{SWEEP} {options}".split()) != 0
    assert words in capsys.readouterr().err
    assert not Path("../runs").exists()


@pytest.mark.slow
@pytest.mark.first_level
def test_the_figures_of_a_run_with_a_deadline_are_those_of_its_programs(capsys):
    skew = 'faults = [{ action = "clock_skew", peers = "usual", at = 0, seconds = -9 }]'
    Path("two.toml").write_text(WITH_A_WEAK_UPLINK + skew)
    Path("mine.py").write_text(SCORES_ITSELF)
    assert main(f"{SWEEP} --report -- {{part}}".split()) == 0
    [run] = find_sweep("two-sweep")
    logs = [json.loads(file.read_text()) for file in sorted(run.glob("peers/*/work/log"))]
    assert [float(row["mean"]) for row in rows_of("sites.csv")[:3]] == [g["level"] for g in logs]
    first, last = rows_of("runs.csv")
    seconds = median(log["times"][1] for log in logs) - min(log["times"][0] for log in logs)
    assert float(first["seconds"]) == pytest.approx(seconds, abs=0.1)
    counts = [read_statistics(folder) for folder in run.glob("peers/*/run")]
    assert int(last["bytes"]) == sum(each.bytes_down for each in counts)
    assert int(last["all bytes"]) == sum(each.traffic_down.total for each in counts)
    trace = json.loads((run / "summary.json").read_text())["simulation"]["trace"]
    page = Path("comparison/report.html").read_text()
    assert all(fact in page for fact in (trace, SWEEP, "<td>torch</td>"))
    assert cli.main(["export", run.name, "model.safetensors"]) == 0
    assert cli.main(["verify", "model.safetensors"]) == 0
    assert "their signatures prove nothing" in capsys.readouterr().out
    assert (
        cli.main(["verify", "model.safetensors", "--site", Identity(virtual_seed(1)).peer_id]) != 0
    )


@pytest.mark.slow
def test_a_server_waits_for_the_weak_uplink_and_the_plan_names_the_centre(capsys):
    Path("two.toml").write_text(WITH_A_WEAK_UPLINK.replace("full", "star"))
    Path("mine.py").write_text(SCORES_ITSELF)
    assert main(f"{SWEEP} --server --report -- {{part}}".split()) == 0
    last = rows_of("runs.csv")[-1]
    assert (last["variant"], float(last["level"])) == ("server", 4)
    assert float(last["seconds"]) == pytest.approx(2 * (1 + 8 * 80_000 / 100_000), rel=0.1)
    assert int(last["bytes"]) == pytest.approx(2 * 6 * 80_000, rel=0.05)
    assert "with the link of usual" in Path("comparison/report.html").read_text()
    peers = load_run(find_sweep("two-sweep")[0]).peers.values()
    centre = max(peers, key=lambda peer: len(peer.transfers.bytes_by_sender))
    assert main(["plan", "two.toml", "mine.py", "--seed", "1"]) == 0
    assert f"the centre of the star is {centre.label} (" in capsys.readouterr().out


@pytest.mark.slow
def test_cubic_slows_the_swarm_and_the_server_on_a_lossy_link_and_the_pages_name_it():
    link = 'profiles.far = { delay = "50 ms", loss = "4 %" }'
    Path("two.toml").write_text(f'backend = "virtual"\nrounds = 2\ndevices.far = 2\n{link}')
    Path("mine.py").write_text(SCORES_ITSELF)
    options = "--server --set congestion=cubic --set chunk.compression=none"
    assert main(f"{SWEEP} {options} -- {{part}}".split()) == 0
    runs = find_sweep("two-sweep")
    comparison = compare_runs(runs)
    swarm, server = (run.rounds[2]["seconds"] for run in comparison.runs)
    assert min(swarm, server) > 5, "with bbr, both take about 3 s"
    assert any(note.startswith("Times are medians") for note in comparison.notes)
    for sentences in (comparison.notes, Findings(load_run(runs[0])).sentences):
        assert "TCP had the congestion control cubic." in sentences


@pytest.mark.slow
def test_all_bytes_are_those_that_the_network_has_carried_despite_a_kill(monkeypatch):
    carried = []
    post = Conductor.post

    def count_and_post(conductor, seat, message):
        if isinstance(message, Data) and seat.host.name != "bootstrap" and not seat.has_ended:
            carried.append(len(message.data))
        post(conductor, seat, message)

    monkeypatch.setattr(Conductor, "post", count_and_post)
    kill = 'faults = [{ action = "kill", peers = "peer-2", at = 1.5 }]'
    Path("two.toml").write_text(WITH_A_WEAK_UPLINK.replace("100 kbit", "1 Mbit") + kill)
    Path("mine.py").write_text(SCORES_ITSELF)
    assert main(["up", "two.toml", "mine.py", "--", "{part}"]) == 0
    costs = round_costs(load_run(Path("../runs/two")))
    assert costs[2].all_bytes == pytest.approx(sum(carried), rel=0.02)
