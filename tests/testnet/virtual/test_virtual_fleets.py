"""Virtual fleets with real processes, from the command line to the report."""

import json
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest
import torch

from p2pfl_torrent import ConfigError, Peer, cli
from p2pfl_torrent.wording import NO_PRIVACY
from testnet.entry import main
from testnet.processes import process_tags
from testnet.runs import run_directory
from tests.system.stdlib_names import missing_names
from tests.testnet.waiting import eventually

pytestmark = pytest.mark.slow

TRAINS = """\
import json, pathlib, time, torch, p2pfl_torrent
model = torch.nn.Linear(40, 40)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
took = []
with p2pfl_torrent.join(model) as peer:
    for _ in peer.rounds():
        began = time.monotonic()
        for _ in range(5):
            model(torch.randn(4, 40)).square().mean().backward()
            optimizer.step()
        took.append(time.monotonic() - began)
        peer.exchange(num_samples=4)
pathlib.Path("took").write_text(json.dumps(took))
"""
FAULTS = """
[[faults]]
action = "restart"
peers = "peer-2"
round = 2
after = 2
[[faults]]
action = "partition"
peers = "peer-1"
round = 3
for = 5
[[faults]]
action = "freeze"
peers = "peer-3"
at = 0.5
for = 2
[[faults]]
action = "clock_skew"
peers = "peer-3"
at = 0
seconds = 20
"""
USES_CLOCKS_AND_THREADS = """\
import json, pathlib, subprocess, threading, time, torch, p2pfl_torrent
from torch.utils.data import DataLoader

def seconds(function):
    began = time.time()
    function()
    return round(time.time() - began, 2)

def spin():
    end = time.monotonic() + 3
    while time.monotonic() < end:
        pass

def in_thread(function):
    thread = threading.Thread(target=function)
    thread.start()
    thread.join()

def refusal(function):
    try:
        function()
    except p2pfl_torrent.ConfigError as error:
        found["refusals"].append(str(error))

class Slow(torch.utils.data.Dataset):
    __len__ = lambda self: 2
    __getitem__ = lambda self, index: time.sleep(0.05) or time.time()

if __name__ == "__main__":  # the loader's worker imports this file
    found = {"refusals": []}
    model = torch.nn.Linear(2, 2)
    in_thread(lambda: refusal(p2pfl_torrent.Peer({}, model).__enter__))
    refusal(lambda: p2pfl_torrent.AsyncPeer({}, model))
    with p2pfl_torrent.join(model) as peer:
        found["sleep"] = seconds(lambda: time.sleep(60))
        found["spin"] = seconds(spin)
        found["thread"] = seconds(lambda: in_thread(lambda: (time.sleep(0.05), time.time())))
        found["child"] = seconds(lambda: subprocess.Popen(["sleep", "0.05"]).wait(30))
        found["loader"] = seconds(lambda: found.update(date=max(DataLoader(Slow(), num_workers=1))))
        found["date"] = found["date"].item() - time.time()
        for _ in peer.rounds():
            model.bias.data += 1
            peer.exchange(num_samples=1)
    pathlib.Path("found").write_text(json.dumps(found))
"""
STARTS_A_WORKER = """\
import pathlib, subprocess, threading, time, torch, p2pfl_torrent
subprocess.Popen(["sleep", "600"])
with p2pfl_torrent.join(torch.nn.Linear(2, 2)) as peer:
    pathlib.Path("joined").touch()
"""
AS_MACOS = """\
import os, socket, psutil  # psutil's part for Linux needs the names
for module, names in ((os, {os}), (socket, {socket})):
    for name in names:
        vars(module).pop(name, None)
    module.__all__ = [name for name in module.__all__ if name not in names]
os.process_cpu_count = os.cpu_count  # as where there is no affinity
from p2pfl_torrent.system import processes
processes.RUNS_TESTNETS = False
"""


def summary_of(name):
    return json.loads(run_directory.find(name).summary.read_text())


def written(name, file):
    paths = sorted(run_directory.find(name).path.glob(f"peers/*/{file}"))
    assert paths
    return [path.read_text() for path in paths]


@pytest.mark.first_level
def test_a_seed_repeats_all_events_despite_faults(capsys):
    Path("mine.py").write_text(TRAINS)
    Path("two.toml").write_text(Path("two.toml").read_text() + FAULTS)
    changes = ["--set=devices.slow=2", "--set=deadline=4", "--set=profiles.slow.site=cone"]
    for name in ("first", "the-second"):
        assert main(["up", "two.toml", "mine.py", "--rounds=4", "--name", name, *changes]) == 0
    first, second = summary_of("first"), summary_of("the-second")
    assert [fault["ok"] for fault in first["faults"]] == [True] * 7
    assert first["simulation"]["trace"] == second["simulation"]["trace"]
    assert (first["rounds"], first["faults"]) == (second["rounds"], second["faults"])
    assert written("first", "run/events.jsonl") == written("the-second", "run/events.jsonl")
    assert '"via":"12D3' in written("first", "run/events.jsonl")[2]  # through the relay
    assert "All times are simulated, with step_time 100 ms" in capsys.readouterr().out


@pytest.mark.first_level
def test_devices_behind_firewalls_use_the_relay_from_the_start():
    Path("mine.py").write_text(TRAINS)
    changes = ["--set=devices.slow=2", "--set=profiles.slow.site=symmetric"]
    assert main(["up", "two.toml", "mine.py", *changes]) == 0
    for log in written("two", "run/events.jsonl")[1:]:
        events = [json.loads(line) for line in log.splitlines()]
        [edge, *_] = (each for each in events if each["event"] == "EdgeChanged" and each["via"])
        assert edge["seconds"] < 10  # a direct dial would have failed only after 20 s
        assert '"status":"hidden"' in log
        assert "cannot reach" not in log


@pytest.mark.first_level
def test_steps_take_their_time_and_the_results_say_that_they_are_simulated(capsys):
    Path("mine.py").write_text(TRAINS)
    noise = ["--set=privacy.noise_multiplier=1", "--set=privacy.clip_norm=1"]
    assert main(["up", "two.toml", "mine.py", "--set=step_time=2", *noise]) == 0
    assert NO_PRIVACY in capsys.readouterr().out
    fast, slow = map(json.loads, written("two", "work/took"))
    assert fast == pytest.approx([5 * 2 / 2] * 2, abs=0.02)
    assert slow == pytest.approx([5 * 2 / 0.5] * 2, abs=0.02)
    assert cli.main(["report", "two"]) == 0
    printed = capsys.readouterr().out
    assert "All times are simulated, with step_time 2 s on one core." in printed
    assert NO_PRIVACY in printed
    assert cli.main(["export", "two", "model.safetensors"]) == 0
    assert NO_PRIVACY in capsys.readouterr().err
    state = str(run_directory.find("two").state("peer-1"))
    with pytest.raises(ConfigError, match="belongs to a virtual fleet"):
        Peer({"storage.state_dir": state}, torch.nn.Linear(40, 40)).__enter__()


@pytest.mark.first_level
def test_only_the_main_thread_is_on_virtual_time(capsys):
    Path("mine.py").write_text(USES_CLOCKS_AND_THREADS)
    assert main(["up", "two.toml", "mine.py", "--rounds=2"]) == 0
    assert "Training took no simulated time in 2 rounds" in capsys.readouterr().out
    for found in map(json.loads, written("two", "work/found")):
        in_thread, with_trio = found.pop("refusals")
        assert "only the program's main thread follows the virtual clock" in in_thread
        assert "cannot run AsyncPeer" in with_trio
        assert found.pop("date") > 86400  # a loader's worker has the real one
        expected = {"sleep": 60, "spin": 3, "thread": 0, "child": 0, "loader": 0}
        assert found == pytest.approx(expected, abs=0.02)


def test_a_recipe_runs_without_what_macos_lacks(tmp_path, monkeypatch):
    names = {of: sorted(missing_names(of, "darwin")) for of in ("os", "socket")}
    (tmp_path / "sitecustomize.py").write_text(AS_MACOS.format(**names))
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=":")
    command = [sys.executable, "-m", "testnet", "up", "two.toml"]
    done = subprocess.run(command, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert "sitecustomize" not in done.stderr
    assert summary_of("two")["simulation"]["uncharged_rounds"] == 0


@pytest.mark.parametrize(
    ("ending", "message"),
    [
        ("raise ValueError('my mistake')", "failed: ValueError: my mistake"),
        ("print('no column'); raise SystemExit(-1)", "failed: exit code 255: no column"),
        ("import os; os.abort()", "failed: signal 6"),
    ],
    ids=["raises", "exits", "crashes"],
)
def test_a_program_that_fails_leaves_no_process(ending, message, capsys):
    Path("mine.py").write_text(f"{STARTS_A_WORKER}    {ending}\n")
    assert main(["up", "two.toml", "mine.py"]) == 1
    assert message in capsys.readouterr().err
    assert not process_tags.find_processes(run_directory.find("two").key)


def test_a_program_that_hangs_is_named_and_leaves_no_process(capsys):
    Path("mine.py").write_text("import threading\nthreading.Event().wait()\n")
    assert main(["up", "two.toml", "mine.py", "--start-timeout=10"]) == 1
    message = capsys.readouterr().err
    assert "of real time without a step of an optimizer" in message
    assert re.search(r"It was in wait \(.*threading.py.*called from .*mine.py, line 2\)", message)
    assert not process_tags.find_processes(run_directory.find("two").key)


@pytest.mark.parametrize(
    "number",
    [pytest.param(signal.SIGKILL, marks=pytest.mark.first_level), signal.SIGINT],
    ids=["killed", "Ctrl-C"],
)
def test_no_process_outlives_the_launcher(number, tmp_path, capsys):
    Path("mine.py").write_text(f"{STARTS_A_WORKER}    threading.Event().wait()\n")
    command = [sys.executable, "-m", "testnet", "up", "two.toml", "mine.py"]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as launcher:
        try:
            eventually(
                lambda: any(tmp_path.glob("runs/two/peers/*/work/joined")), "a peer has joined"
            )
            assert main(["status"]) == 0
            assert "2/2" in capsys.readouterr().out
            assert main(["fault", "kill", "peer-1"]) == 1
            assert "add it to the fleet's file" in capsys.readouterr().err
        finally:
            launcher.send_signal(number)
    key = run_directory.find("two").key
    eventually(lambda: not process_tags.find_processes(key), "all processes have ended")
    assert main(["down", "two"]) == 0
