"""Other users of the machine can read no keys and no weights."""

import errno
import os
from pathlib import Path

import pytest
import torch

from p2pfl_torrent import Peer, PeerConfig
from p2pfl_torrent.cli.command_line import main
from p2pfl_torrent.system.files import make_private_directory

pytestmark = pytest.mark.skipif(os.name == "nt", reason="Windows has no modes")


@pytest.fixture(autouse=True)
def _open_umask():
    before = os.umask(0)
    yield
    os.umask(before)


def mode_of(path: Path) -> int:
    return path.stat().st_mode & 0o7777


def open_files(folder: Path) -> list[str]:
    return [path.name for path in folder.rglob("*") if path.is_file() and mode_of(path) & 0o077]


def run_alone(**storage: Path) -> list[str]:
    """Run a round, and return the files in the state directory that were open after it."""
    values = {f"storage.{key}": str(path) for key, path in storage.items()}
    config = PeerConfig.from_mapping({"peers": 1, "rounds": 1, **values})
    model = torch.nn.Linear(4, 2)
    with Peer(config, model) as peer:
        for _ in peer.rounds():
            with torch.no_grad():
                model.weight.add_(1)
            peer.exchange(1)
        return open_files(storage["state_dir"])


def test_a_state_directory_that_exists_is_closed_and_an_export_is_private(tmp_path) -> None:
    (state := tmp_path / "state").mkdir()
    assert run_alone(state_dir=state) == []
    assert mode_of(state) == 0o700
    assert main(["export", str(state), str(tmp_path / "out" / "model.safetensors")]) == 0
    assert (tmp_path / "out" / "model.safetensors").exists()
    assert open_files(tmp_path / "out") == []


def test_a_state_directory_with_the_run_directory_in_it_is_closed(tmp_path) -> None:
    run_alone(state_dir=tmp_path / "state", run_dir=tmp_path / "state" / "run")
    assert mode_of(tmp_path / "state") == 0o700


def test_the_working_directory_stays_open_but_its_new_files_are_private(tmp_path, monkeypatch):
    tmp_path.chmod(0o755)
    monkeypatch.chdir(tmp_path)
    assert run_alone(state_dir=Path()) == []
    assert list(tmp_path.glob("checkpoints/*.safetensors"))
    assert mode_of(tmp_path) == 0o755


def test_a_sticky_directory_keeps_its_mode(tmp_path) -> None:
    tmp_path.chmod(0o1777)
    make_private_directory(tmp_path)
    assert mode_of(tmp_path) == 0o1777


def test_a_peer_works_on_a_drive_that_refuses_modes(tmp_path, monkeypatch) -> None:
    refused = []

    def refuse(path, *_, **__):
        refused.append(path)
        raise OSError(errno.ENOTSUP, os.strerror(errno.ENOTSUP))

    tmp_path.chmod(0o777)
    monkeypatch.setattr(Path, "chmod", refuse)
    run_alone(state_dir=tmp_path)
    assert tmp_path in refused
    assert list(tmp_path.glob("checkpoints/*.safetensors"))
