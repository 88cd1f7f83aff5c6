"""A user's directory with a virtual fleet of two devices."""

from pathlib import Path

import pytest

from p2pfl_torrent.runlog.fleet_files import RUNS_VARIABLE

TWO = """\
backend = "virtual"
rounds = 2
devices = { fast = 1, slow = 1 }
profiles.fast = { cpus = 2, delay = "5 ms" }
profiles.slow = { cpus = 0.5, up = "1 Mbit", delay = "40 ms", loss = "2 %" }
"""


@pytest.fixture(autouse=True)
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    monkeypatch.setenv(RUNS_VARIABLE, str(tmp_path / "runs"))
    Path("two.toml").write_text(TWO)
    Path("mine.py").touch()
