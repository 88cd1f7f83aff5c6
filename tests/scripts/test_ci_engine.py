"""``.ci/engine end`` returns only when its engine has ended, so that the next run can start one."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

SCRIPT = Path(__file__).parents[2] / ".ci/engine"
SLOW_ENGINE = "trap '' TERM; echo started; read -r line"
PAUSE = """#!/bin/sh
kill -KILL {engine}
exec {sleep} "$@"
"""


@pytest.mark.skipif(not SCRIPT.exists(), reason="only a clone has .ci")
def test_end_waits_for_an_engine_that_needs_time_to_shut_down(tmp_path):
    work = tmp_path / "p2pfl-torrent-engine"
    work.mkdir()
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(["sh", "-c", SLOW_ENGINE], **pipes) as engine:
        engine.stdout.readline()
        (work / "dockerd.pid").write_text(str(engine.pid))
        # The engine ends during the script's first pause, and stays a zombie, as in a container.
        pause = tmp_path / "sleep"
        pause.write_text(PAUSE.format(engine=engine.pid, sleep=shutil.which("sleep")))
        pause.chmod(0o755)
        variables = {"TMPDIR": str(tmp_path), "PATH": f"{tmp_path}:{os.environ['PATH']}"}
        done = subprocess.run(
            ["bash", SCRIPT, "end"], env=os.environ | variables, capture_output=True, check=True
        )
        assert engine.poll() is not None
    assert not done.stdout + done.stderr
    assert not work.exists()
