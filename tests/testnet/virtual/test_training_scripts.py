"""Programs in the style of public training scripts leave the same files on virtual time."""

import gzip
import shutil
from importlib.util import find_spec
from pathlib import Path

import pytest

from testnet.entry import main
from testnet.runs import run_directory
from tests.testnet.virtual.test_virtual_fleets import summary_of

SCRIPTS = Path(__file__).parent / "scripts"


def count_rows(file):
    if file.suffix == ".gz":
        return gzip.decompress(file.read_bytes()).count(b"\n")
    return file.read_bytes().count(b"\n") if file.suffix in (".csv", ".log") else None


def rows_by_file(name):
    run = run_directory.find(name).path
    return {file.relative_to(run): count_rows(file) for file in run.glob("peers/*/work/**/*")}


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize("style", ["timm", "datasets", "lightning", "sklearn", "hydra"])
def test_a_script_leaves_its_files_and_repeats(style, tmp_path, monkeypatch):
    if style == "hydra" and find_spec("hydra") is None:
        pytest.skip("needs hydra-core")
    monkeypatch.setenv("HF_HOME", str(tmp_path / "cache"))  # empty only in the first run
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    shutil.copy(SCRIPTS / f"{style}_style.py", "mine.py")
    for name, backend in (("first", "virtual"), ("second", "virtual"), ("real", "process")):
        assert main(["up", "two.toml", "mine.py", "--name", name, "--backend", backend]) == 0
    assert any(rows_by_file("real").values())
    assert rows_by_file("first") == rows_by_file("second") == rows_by_file("real")
    assert summary_of("first")["simulation"]["trace"] == summary_of("second")["simulation"]["trace"]
