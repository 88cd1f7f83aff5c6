"""A peer starts even if it cannot open the user's cache, as when a container has another user."""

import subprocess
import sys

import msgspec

from testnet.programs import node


def test_a_peer_that_cannot_open_the_cache_of_datasets_gets_its_own(tmp_path):
    (project := tmp_path / "project").mkdir()
    (peer := tmp_path / "peer").mkdir()
    (program := project / "train.py").write_text("import os; print(os.getenv('HF_DATASETS_CACHE'))")
    environment = {node.DATASETS_VARIABLE: str(tmp_path / "out of reach")}
    copy = node.ProgramCopy([str(program)], str(project), "", 1000, {}, {}, environment)
    (file := peer / "copy.json").write_bytes(msgspec.json.encode(copy))
    options = ["--part=1/1", "--listen=", "--bootstrap=", f"--state={peer}/state"]
    command = [sys.executable, "-m", node.MODULE, file, *options, f"--run-dir={peer}/run"]
    assert subprocess.check_output(command, text=True).strip() == str(peer / node.DATASETS)
