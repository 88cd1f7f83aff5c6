"""Peers on Pythons and machines that differ from this one."""

import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
import torch

from p2pfl_torrent import JoinError, Peer, PeerConfig
from p2pfl_torrent.core.model.codecs.int8 import Int8
from tests.system.stdlib_names import missing_names

ROOT = Path(__file__).parents[2]

WITHOUT_NAMES = """
import os, socket, sys
import psutil  # its part for Linux needs these names, that for macOS does not

for name in sys.argv[1:]:
    module, _, attribute = name.partition(".")
    module = sys.modules[module]
    vars(module).pop(attribute, None)
    module.__all__ = [each for each in vars(module).get("__all__", ()) if each != attribute]
os.process_cpu_count = os.cpu_count  # as where there is no affinity
"""
TRAINING = """
import tempfile, pathlib, torch, trio
from tests.peer.swarms import all_done, swarm

async def main(directory):
    async with swarm(2, state_dirs=pathlib.Path(directory), federate={"mode": "auto"}) as members:
        await all_done(members)
    assert torch.equal(members[0].model[0].weight, members[1].model[0].weight)
    print(*(report.closed_by for member in members for report in member.reports))

with tempfile.TemporaryDirectory() as directory:
    trio.run(main, directory)
"""


def python(program: str, *arguments: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-c", program, *arguments]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True)


@pytest.mark.slow
def test_a_swarm_trains_without_the_names_that_macos_and_conda_lack() -> None:
    names = [f"{of}.{name}" for of in ("os", "socket") for name in missing_names(of, "darwin")]
    assert {"os.fdatasync", "os.sched_getaffinity", "socket.TCP_KEEPIDLE"} <= set(names)
    done = python(WITHOUT_NAMES + TRAINING, *names, "socket.TCP_NOTSENT_LOWAT")
    assert done.stdout.split() == ["complete"] * 4, done.stderr


def test_a_failed_import_shows_its_cause() -> None:
    done = python("import numpy; del numpy.dtype; from p2pfl_torrent import PeerConfig")
    last = done.stderr.splitlines()[-1]
    assert last.startswith("ImportError: PeerConfig cannot be imported: module 'numpy' has no")


def test_a_machine_that_computes_other_bits_does_not_join(monkeypatch, tmp_path) -> None:
    decode = Int8.decode
    monkeypatch.setattr(Int8, "decode", lambda *given: np.nextafter(decode(*given), 1))
    config = PeerConfig().with_values(storage__state_dir=str(tmp_path / "state"))
    monkeypatch.setattr("tests.arithmetic_once.has_passed", False)
    with pytest.raises(JoinError, match=r"other bits than it must \(int8\).* another version"):
        with Peer(config, torch.nn.Linear(2, 2)):
            raise AssertionError("must not join")
    assert not (tmp_path / "state").exists()
