"""A testnet takes the names of methods that the program registers, and refuses misspelt ones."""

import json
import re
from pathlib import Path

import pytest

from p2pfl_torrent import cli
from testnet.arguments import parse
from testnet.entry import main
from testnet.runs import run_directory
from testnet.sweeps.trials import plan_sweep
from tests.testnet.machines import a_machine
from tests.testnet.programs.test_workload import second_copy

REGISTERS = """\
from p2pfl_torrent import Aggregator, register_aggregator, register_importance
register_importance("largest", lambda now, start: max(abs(now[k]).max() for k in now))
highest = Aggregator("highest", is_weighted=False, combine=lambda values, _: values.max(axis=0))
register_aggregator("highest", lambda _: highest)
"""
TRAINS = """\
import torch, p2pfl_torrent
model = torch.nn.Linear(1, 1, bias=False)
with p2pfl_torrent.join(model, rounds=1, evaluate=lambda m: {"weight": m.weight.item()}) as peer:
    for _ in peer.rounds():
        model.weight.data.fill_(peer.config.task.part)
        peer.exchange(num_samples=1)
"""
OWN = "two.toml mine.py --set chunk.importance_method=largest --set federate.aggregator=highest"


@pytest.fixture
def _elsewhere(monkeypatch):
    monkeypatch.setattr("testnet.machine.inspect_machine", a_machine)


@pytest.mark.usefixtures("_elsewhere")
def test_set_vary_and_files_take_the_programs_names():
    Path("mine.py").write_text(REGISTERS)
    assert second_copy(OWN)["overrides"]["federate.aggregator"] == "highest"
    Path("a.yaml").write_text("chunk.importance_method: Largest")
    assert second_copy("two.toml mine.py a.yaml")["defaults"]["chunk.importance_method"]
    words = "sweep two.toml mine.py --seeds 1 --vary chunk.importance_method=delta,largest"
    jobs = [trial.job for trial in plan_sweep(parse(words.split()))[1]]
    assert [job.settings["chunk.importance_method"] for job in jobs] == ["delta", "largest"]


@pytest.mark.usefixtures("_elsewhere")
@pytest.mark.parametrize(
    ("program", "file"),
    [("from lab import methods", "lab/methods.py"), ("import lab", "site-packages/lab/own.py")],
)
def test_names_are_found_in_the_programs_modules(program, file, capsys, monkeypatch):
    Path("mine.py").write_text(program)
    Path(file).parent.mkdir(parents=True)
    Path(file).write_text(REGISTERS)
    monkeypatch.syspath_prepend(Path("site-packages").absolute())
    assert main(["plan", *OWN.split()]) == 0
    assert main(["plan", *OWN.replace("largest", "largset").split()]) == 1
    assert "did you mean largest?" in capsys.readouterr().err


@pytest.mark.usefixtures("_elsewhere")
@pytest.mark.parametrize(
    "program",
    [
        "for k in (1, 2): p2pfl_torrent.register_importance(f'delta{k}', max)",
        "from p2pfl_torrent import register_importance as add",
        "import only_in_the_image",
        "importlib.import_module(sys.argv[1])",
    ],
)
def test_the_program_checks_names_that_its_source_does_not_show(program):
    Path("mine.py").write_text(program)
    assert main(["plan", "two.toml", "mine.py", "--set", "chunk.importance_method=delta2"]) == 0


@pytest.mark.usefixtures("_elsewhere")
@pytest.mark.parametrize(
    ("words", "sentence"),
    [
        ("mine.py --vary chunk.importance_method=largest,magnitdue", "did you mean magnitude?"),
        ("mine.py --vary federate.aggregator=fedavg,largest", "register it in mine.py"),
        ("--vary chunk.importance_method=largest", "register it first"),
    ],
)
def test_an_unknown_name_stops_a_sweep_before_its_first_run(words, sentence, capsys):
    Path("mine.py").write_text(REGISTERS)
    assert main(["sweep", "two.toml", *words.split()]) == 1
    assert sentence in capsys.readouterr().err
    assert not run_directory.runs()


@pytest.mark.usefixtures("_elsewhere")
def test_plan_and_vary_take_the_programs_topology(capsys):
    Path("mine.py").write_text("register_topology('wheel', wheel)")
    robust = "--peers 8 --set federate.mode=neighbour --set federate.aggregator=krum"
    assert main(f"plan two.toml mine.py --topology wheel --model-size 1 {robust}".split()) == 0
    assert re.search(r", wheel, .*--import FILE", capsys.readouterr().out, re.DOTALL)
    for key in ("topology", "topology.type"):
        words = f"sweep two.toml mine.py --seeds 1 --vary {key}=ring,wheel"
        jobs = [trial.job for trial in plan_sweep(parse(words.split()))[1]]
        assert [job.workload.overrides(1)["topology.type"] for job in jobs] == ["ring", "wheel"]
    assert main(["plan", "two.toml", "mine.py", "--topology", "weel"]) == 1
    assert "did you mean wheel?" in capsys.readouterr().err


@pytest.mark.slow
def test_a_fleet_merges_with_the_programs_aggregator():
    Path("mine.py").write_text(REGISTERS + TRAINS)
    assert main(["up", *OWN.split(), "--set", "chunk.compression=none"]) == 0
    [round] = json.loads(run_directory.find("two").summary.read_text())["rounds"]
    assert round["scores"] == {"weight": 2.0}
    assert cli.main(["export", "two", "model.safetensors"]) == 0
