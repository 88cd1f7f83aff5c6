"""``make test-environments`` names only tests that exist, and reports what it cannot build."""

import re
import shutil
import sys

import pytest

from tests.environments import __main__ as runner
from tests.environments import building
from tests.environments.building import ROOT
from tests.environments.selection import SAME_BITS, SELECTED


def test_the_selected_tests_exist() -> None:
    for word in {word for words in SELECTED.values() for word in words if "/" in word}:
        file, _, test = word.partition("::")
        assert f"def {test or 'test_'}" in (ROOT / file).read_text(encoding="utf-8"), word


def test_every_test_vector_is_checked_in_every_environment() -> None:
    files = {test.partition("::")[0] for test in SAME_BITS} | {"tests/system/whole_runs.py"}
    text = "".join((ROOT / file).read_text(encoding="utf-8") for file in files)
    for path in (ROOT / "tests" / "vectors").iterdir():
        assert re.search(rf"[\"/]{path.stem}(\.json)?\"", text), f"add its tests: {path.name}"


@pytest.mark.slow
def test_an_environment_that_cannot_be_built_is_reported_and_is_no_failure(
    monkeypatch, tmp_path, capsys
) -> None:
    (tmp_path / "test_one.py").write_text("import os\ndef test_one(): assert os.environ['PASSES']")
    monkeypatch.setattr(building, "FOLDER", tmp_path)
    monkeypatch.setattr(shutil, "which", lambda program: None)
    monkeypatch.setitem(SELECTED, "venv", (str(tmp_path / "test_one.py"),))
    monkeypatch.setattr(sys, "argv", ["environments", "python315"])
    for name in ("CI", building.BUILT_VARIABLE):
        monkeypatch.setenv(name, "")  # so that they are restored
    for passes, code in (("yes", 0), ("", 1)):
        monkeypatch.setenv("PASSES", passes)
        assert runner.main() == code
        assert re.search(r"python315 +not built: .+", capsys.readouterr().out)
