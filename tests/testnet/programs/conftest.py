"""A user's directory with a fleet of two plain processes and an empty program."""

from pathlib import Path

import pytest

from p2pfl_torrent.runlog.fleet_files import RUNS_VARIABLE


@pytest.fixture(autouse=True)
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    folder = tmp_path / "my project"
    folder.mkdir()
    monkeypatch.chdir(folder)
    monkeypatch.setenv(RUNS_VARIABLE, str(tmp_path / "runs"))
    monkeypatch.delenv("P2PFL_TORRENT_DATA", raising=False)
    Path("two.toml").write_text('backend = "process"\ndevices.plain = 2\n[profiles.plain]\n')
    Path("mine.py").touch()
    return folder
