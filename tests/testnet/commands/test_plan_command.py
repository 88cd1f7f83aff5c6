"""``python -m testnet plan``: what it prints and writes."""

import json
from pathlib import Path

import msgspec
import pytest

import testnet
from testnet.entry import main
from testnet.plans.plan import Plan
from tests.testnet.machines import a_machine

SEED = str(Path(testnet.__file__).with_name("fleets") / "seed.toml")


@pytest.fixture(autouse=True)
def _elsewhere(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("testnet.machine.inspect_machine", lambda: a_machine(cores=1.0))


def test_the_table_shows_each_peer(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["plan", SEED, "--gpus", "2", "--topology", "ring"]) == 0
    shown = capsys.readouterr().out
    assert "seed: 10 peers on netns, ring, 3 rounds" in shown
    assert "peer-3..6" in shown or "peer-4..6" in shown
    assert "128 kbit" in shown
    assert "21.9 % of GPU 0, enforced by the peer itself" in shown
    assert "- edge_server should have 2 cores, but gets all 1." in shown


@pytest.mark.parametrize(
    ("options", "sentence"),
    [
        (
            "--set bittorrent.timeout=10 --model-size 5",
            "these devices may be left out: iot_device.",
        ),
        ("--set bittorrent.timeout=600 --model-size 5", "All devices have that."),
    ],
)
def test_the_links_are_compared_with_the_deadline(options, sentence, capsys) -> None:
    assert main(["plan", SEED, *options.split()]) == 0
    assert sentence in capsys.readouterr().out


def test_options_override_the_file(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    file = tmp_path / "plan.json"
    command = ["plan", SEED, "--clients", "4", "--rounds", "9", "--backend", "docker"]
    assert main([*command, "--name", "mine", "--json", str(file)]) == 0
    made = msgspec.json.decode(file.read_bytes(), type=Plan)
    assert (made.run, made.fleet, made.backend, len(made.peers)) == ("mine", "seed", "docker", 4)
    assert "9 rounds" in capsys.readouterr().out
    assert main([*command, "--json", "-"]) == 0
    assert json.loads(capsys.readouterr().out)["run"] == "seed"


@pytest.mark.parametrize(
    ("options", "words"),
    [
        (["--clients", "0"], "peers is 0"), (["--gpus", "-1"], "--gpus is -1"),
        (["--backend", "cloud"], "backend may not be 'cloud'"),
        (["--name", ".."], "--name is '..'"),
        (["--json", "/none/x"], "its directory does not exist"),
    ],
)  # fmt: skip
def test_a_mistake_is_one_sentence(
    options: list[str], words: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["plan", SEED, *options]) == 1
    told = capsys.readouterr().err
    assert words in told
    assert len(told.splitlines()) == 1


def test_faults_are_checked(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    file = tmp_path / "fleet.toml"
    fault = '[[faults]]\naction = "partition"\npeers = "peer-1"\nround = {}\n'
    file.write_text('name = "mine"\nrounds = 2\n[devices]\nsmartphone_low = 2\n' + fault.format(2))
    assert main(["plan", str(file), "--backend", "process"]) == 0
    assert "- faults[1], partition: nothing is cut off" in capsys.readouterr().out
    file.write_text('name = "mine"\nrounds = 2\n[devices]\nsmartphone_low = 2\n' + fault.format(99))
    assert main(["plan", str(file), "--backend", "process"]) == 1
    assert "faults[1].round (partition): is 99" in capsys.readouterr().err


FAULTY = """
name = {name}
rounds = 3
devices = {{edge_server = 3}}
[[faults]]
action = "lossy_link"
peers = {peers}
round = {round}
for = {length}
loss = {loss}
"""


@pytest.mark.parametrize(
    "written",
    [{"round": '"2"'}, {"round": 2.0}, {"name": 7}, {"peers": 1}, {"peers": [1, 2]},
     {"length": '"1 min"'}, {"loss": '"5 %"'}, {"loss": '"0.05"'}],
)  # fmt: skip
def test_values_are_read_as_in_a_swarms_file(written: dict[str, object], tmp_path: Path) -> None:
    values = {"name": '"mine"', "peers": '"1"', "round": 2, "length": 60, "loss": 0.05, **written}
    (tmp_path / "fleet.toml").write_text(FAULTY.format(**values))
    assert main(["plan", str(tmp_path / "fleet.toml")]) == 0


@pytest.mark.parametrize("backend", ["virtual", "docker"])
def test_the_plan_of_the_fleet_edge_has_its_deadline_and_faults(backend, capsys) -> None:
    assert main(["plan", "edge", "--backend", backend]) == 0
    shown = capsys.readouterr().out
    assert f"10 peers on {backend}, mesh" in shown
    assert "deadline 600 s" in shown
    assert "Faults:\n- 5 s after round 3 begins: kill peer-2, peer-5, peer-8\n" in shown
