"""What `plan` says about a virtual fleet, and what is refused before it starts."""

import json
from pathlib import Path

import pytest

from testnet.arguments import parse
from testnet.entry import main
from testnet.plans import description, planning
from testnet.plans.virtual_planning import suggest_virtual
from testnet.sweeps.trials import plan_sweep
from testnet.testnet_errors import Unavailable
from testnet.virtual.node import task_order
from tests.testnet.machines import a_machine


def plan_of(*arguments):
    assert main(["plan", *arguments, "--json", "plan.json"]) == 0
    return json.loads(Path("plan.json").read_text())


def test_the_plan_shows_the_step_time_and_what_is_left_out(capsys):
    plan = plan_of("hospitals", "--backend", "virtual")
    printed = capsys.readouterr().out
    assert "Time is simulated, with step_time 100 ms on one core" in printed
    assert "NAT, hole punching, blocked ports and IPv6 are not simulated" in printed
    assert all(peer["site"] for peer in plan["peers"])


def test_a_device_keeps_more_cores_than_the_machine_has_and_may_have_its_own_step_time():
    changes = ["profiles.fast.cpus=512", "profiles.fast.step_time=20ms", "step_time=2s"]
    fast, slow = plan_of("two.toml", *(f"--set={each}" for each in changes))["peers"]
    assert (fast["limits"]["cpus"], fast["step_time"], slow["step_time"]) == (512, 0.02, 2)


def test_the_name_of_a_run_changes_no_address():
    assert (
        plan_of("two.toml", "--name", "a")["peers"] == plan_of("two.toml", "--name", "b")["peers"]
    )


def test_a_sweep_tells_step_times_apart():
    _, trials = plan_sweep(parse(["sweep", "two.toml", "--seeds", "1", "--vary", "step_time=1,2"]))
    assert [trial.job.settings["step_time"] for trial in trials] == ["1 s", "2 s"]


def test_a_full_disk_is_refused(capsys):
    with Path("two.toml").open("a") as file:
        file.write('[[faults]]\naction = "disk_full"\npeers = "all"\nat = 1\n')
    assert main(["plan", "two.toml"]) == 1
    assert "faults[1], disk_full: the back end virtual does not simulate" in capsys.readouterr().err


def test_its_nodes_cannot_be_kept(capsys):
    assert main(["up", "two.toml", "--keep"]) == 1
    assert "leave out --keep" in capsys.readouterr().err


def test_other_systems_are_sent_to_this_back_end(monkeypatch, capsys):
    monkeypatch.setattr("testnet.from_arguments.RUNS_TESTNETS", False)
    assert main(["plan", "mixed"]) == 1
    assert "add --backend virtual" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("backend", "cores", "load", "reason"),
    [
        ("process", 8, 0, "links are not shaped"),
        ("netns", 8, 9, "too busy"),
        ("netns", 2, 0, "too small"),
        ("netns", 8, 1, None),
    ],
)
def test_up_suggests_it_where_a_real_fleet_falls_short(backend, cores, load, reason):
    fleet = description.load(Path("two.toml"), backend=backend)
    suggestion = suggest_virtual(fleet, planning.plan(fleet, a_machine(cores=cores)), cores, load)
    assert reason in suggestion if reason else not suggestion


def test_a_trio_without_the_private_names_is_refused(monkeypatch):
    task_order.check()
    monkeypatch.setattr(task_order, "SWITCH", "_RENAMED")
    with pytest.raises(Unavailable, match="install a version from"):
        task_order.check()


def test_a_sweep_repeats_its_runs_after_a_change_to_a_module_that_the_program_imports():
    def name_after_writing(file, text):
        Path(file).parent.mkdir(exist_ok=True)
        Path(file).write_text(text)
        _, [trial] = plan_sweep(parse(["sweep", "two.toml", "mine.py", "--seeds", "1"]))
        return trial.run.name

    used = {
        "mine.py": "import graphs, numpy, p2pfl_torrent",
        "graphs.py": "from shapes.rings import size",
        "shapes/rings.py": "import mine; size = 3",
    }
    names = [name_after_writing(*each) for each in used.items()]
    assert len(set(names)) == 3
    for unused in ("plots.py", "numpy/notes.py"):
        assert name_after_writing(unused, "size = 4") == names[-1]


@pytest.mark.parametrize(
    ("given", "simulated"), [("bbr", "bbr"), ("cubic", "cubic"), ("reno", "bbr")]
)
def test_the_plan_names_the_simulated_congestion_control(given, simulated, capsys):
    plan = plan_of("two.toml", f"--set=congestion={given}", "--set=devices.institution=1")
    printed = capsys.readouterr().out
    assert plan["congestion"] == simulated
    assert f"TCP by {simulated}" in printed
    assert (f"{given} is not simulated" in printed) == (given != simulated)
    assert plan["peers"][-1]["link"]["up"] == 1e9
