"""Tests that span several environments. Only ``make test-environments`` runs them."""

import json
import os
import re
from contextlib import ExitStack
from pathlib import Path

import pytest
import yaml

from p2pfl_torrent.peer.peer_identity import identity_of
from tests.environments.building import BUILT_VARIABLE, ROOT, Environment, environment

PATIENCE = 600  # seconds; on a busy machine, Wine takes minutes to import torch
pytestmark = pytest.mark.timeout(2 * PATIENCE)


def built(name: str) -> Environment:
    if name != "venv" and name not in os.environ.get(BUILT_VARIABLE, "").split():
        pytest.skip(f"the environment {name} was not built")
    return environment(name)


class Site:
    """A process of ``site_program``."""

    def __init__(self, system: str, directory: Path, number: int, settings: dict) -> None:
        file = directory / f"{number}.yaml"
        storage = {"state_dir": str(directory / str(number))}
        file.write_text(yaml.safe_dump({**settings, "storage": storage}), encoding="utf-8")
        self._printed: list[str] = []
        self.process = built(system).start("-m", "tests.environments.site_program", file, number)

    def next(self, key: str) -> dict:
        """Return the next line that has this key."""
        for line in self.process.stdout:
            self._printed.append(line)
            if line.startswith("{") and key in (values := json.loads(line)):
                return values
        raise AssertionError(f"{self.process.args} ended early:\n{''.join(self._printed)}")

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()


class Swarm(ExitStack):
    """Sites in several environments, which end with the block."""

    def __init__(self, directory: Path, size: int, **sections: dict) -> None:
        super().__init__()
        members = [identity_of(directory / str(number)) for number in range(1, size + 1)]
        waits = {"join_timeout": PATIENCE, "train_timeout": PATIENCE}
        federate = {"mode": "auto", "client_num": size, "total_round_num": 4, **waits}
        self._directory = directory
        self._settings = {
            **sections,
            "federate": federate | sections.get("federate", {}),
            "bittorrent": {"timeout": PATIENCE},
            "security": {"admission": "allowlist", "allow": members},
        }
        self._bootstrap: list[str] = []
        self.sites: dict[int, Site] = {}

    def start(self, number: int, system: str) -> None:
        """Start a site, or start it again. The others join through site 1."""
        network = {"bootstrap": [] if number == 1 else self._bootstrap}
        site = Site(system, self._directory, number, {**self._settings, "network": network})
        self.enter_context(site.process)
        self.callback(site.kill)
        self.sites[number] = site
        if number == 1:
            self._bootstrap = [site.next("address")["address"]]

    def begin(self, round: int, *numbers: int) -> list[dict]:
        """Wait until these sites, or all, are ready to train a round."""
        begun = [self.sites[number].next("begins") for number in numbers or self.sites]
        assert {each["begins"] for each in begun} == {round}
        return begun

    def train(self, round: int) -> str:
        """Let all sites train and exchange, and return the hash of their one model."""
        for site in self.sites.values():
            site.process.stdin.write("\n")
            site.process.stdin.flush()
        ended = [site.next("ended") for site in self.sites.values()]
        assert {(each["ended"], each["closed_by"]) for each in ended} == {(round, "complete")}
        assert {each["counted"] for each in ended} == {len(self.sites)}
        [model] = {each["model"] for each in ended}
        return model

    def finish(self) -> None:
        """Wait until all sites have left without an error."""
        for site in self.sites.values():
            output = site.process.stdout.read()
            assert site.process.wait() == 0, output


def continues(begun: dict, model: str) -> bool:
    return (begun["model"], begun["has_downloaded"]) == (model, False)


@pytest.mark.parametrize(
    "sections",
    [
        {"chunk": {"progressive_share": 0.1}},
        {"federate": {"secure_sums": True, "start_weights": "first", "secure_absent": -1}},
    ],
    ids=["layers", "secure sums"],
)
def test_three_systems_end_with_one_model_although_windows_is_killed(
    sections: dict, tmp_path: Path
) -> None:
    systems = [built(name).name for name in ("venv", "python315", "windows")]
    models = []
    with Swarm(tmp_path, len(systems), **sections) as swarm:
        for number, system in enumerate(systems, 1):
            swarm.start(number, system)
        for round in (1, 2, 3, 4):
            swarm.begin(round)
            if round == 2:
                swarm.sites[3].kill()
                swarm.start(3, "windows")
                assert continues(*swarm.begin(round, 3), models[-1])
            models.append(swarm.train(round))
        swarm.finish()
    assert len(set(models)) == 4


def test_both_pythons_end_with_one_model(tmp_path: Path) -> None:
    built("python315")
    with Swarm(tmp_path, 2, chunk={"progressive_share": 0.1}) as swarm:
        swarm.start(1, "venv")
        swarm.start(2, "python315")
        for round in (1, 2, 3, 4):
            swarm.begin(round)
            swarm.train(round)
        swarm.finish()


def test_linux_and_windows_continue_from_each_others_state(tmp_path: Path) -> None:
    built("windows")
    with Swarm(tmp_path, 2, chunk={"progressive_share": 0.1}) as swarm:
        swarm.start(1, "venv")
        swarm.start(2, "windows")
        for round in (1, 2):
            swarm.begin(round)
            model = swarm.train(round)
        swarm.begin(3)
        for site in swarm.sites.values():
            site.kill()
        swarm.start(1, "windows")
        swarm.start(2, "venv")
        assert all(continues(begun, model) for begun in swarm.begin(3))
        swarm.train(3)
        swarm.begin(4)
        swarm.train(4)
        swarm.finish()
    exported = [tmp_path / f"{system}.safetensors" for system in ("venv", "windows")]
    for file in exported:
        command(file.stem, "export", tmp_path / "1", file)
    assert exported[0].read_bytes() == exported[1].read_bytes()


def command(system: str, *arguments: object, cwd: Path = ROOT) -> str:
    """Run ``p2pfl-torrent``, and return its output."""
    with built(system).start("-m", "p2pfl_torrent", *arguments, cwd=cwd) as process:
        output, _ = process.communicate()
    assert process.returncode == 0, output
    return output


def test_the_demo_runs_on_windows(tmp_path: Path) -> None:
    output = command("windows", "demo", "--peers", 2, "--rounds", 2, cwd=tmp_path)
    assert output.count("all 2 equal") == 2, output


@pytest.mark.parametrize("system", ["windows", "python315"])
def test_the_program_of_the_readme_runs(system: str, tmp_path: Path) -> None:
    readme = (ROOT / "README.md").read_text(encoding="utf-8")
    (tmp_path / "mine.py").write_text(re.findall(r"```python\n(.*?)```", readme, re.DOTALL)[0])
    command(system, "run", "--peers", 2, "--run-dir", "logs", "mine.py", cwd=tmp_path)
    hashes = [
        [each["model_hash"] for each in json.loads(file.read_bytes())["rounds"]]
        for file in tmp_path.glob("logs/peer-*/metrics.json")
    ]
    assert len(set(hashes[0])) > 1
    assert hashes == [hashes[0]] * 2
