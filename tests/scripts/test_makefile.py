"""After a pull, ``make`` installs again, but does not mix two Pythons in ``.venv``."""

import shutil
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]


@pytest.mark.skipif(not shutil.which("make"), reason="there is no make")
@pytest.mark.parametrize(("failing_call", "is_made_anew"), [("never", False), ("import ssl", True)])
def test_a_venv_keeps_its_python_unless_it_is_broken(failing_call, is_made_anew, tmp_path):
    files = {
        ".venv/bin/python": f'#!/bin/sh\n[ "$2" != "{failing_call}" ]\n',
        "other": '#!/bin/sh\necho "other $*"\n',
        **dict.fromkeys(("pyproject.toml", "constraints.txt", "scripts/check_machine.py"), ""),
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
        (tmp_path / name).chmod(0o755)
    command = ["make", "--file", ROOT / "Makefile", ".venv/.demo-done", "PYTHON=./other"]
    output = subprocess.check_output(command, cwd=tmp_path, text=True)
    assert ("other -m venv" in output) == ("other -m venv --clear .venv" in output) == is_made_anew
