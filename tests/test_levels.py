"""The first level leaves out only long cases that the table lists."""

import math
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.levels import BUDGET, TABLE, over_budget, read_table, write_table

ROOT = Path(__file__).parents[1]
TESTS = """
import subprocess, sys, pytest

@pytest.mark.slow
@pytest.mark.parametrize(
    "name", ["quick", "long", "new", pytest.param("kept", marks=pytest.mark.first_level)]
)
def test_slow(name):
    if name == "new":
        work = "import time\\nwhile time.process_time() < 0.3: pass"
        subprocess.run([sys.executable, "-c", work])

def test_fast():
    pass

@pytest.mark.slow
def test_skipped():
    pytest.skip()
"""
LISTED = {
    "test_it.py::test_slow[quick]": 0.5,
    "test_it.py::test_slow[long]": BUDGET,
    "test_it.py::test_slow[kept]": 2 * BUDGET,
    "test_it.py::test_fast": 2 * BUDGET,
    "test_it.py::test_skipped": math.inf,
}


@pytest.fixture
def run(tmp_path):
    """Return a function that runs pytest on ``TESTS``, and returns its output."""
    (tmp_path / "tests").mkdir()
    (tmp_path / "test_it.py").write_text(TESTS)
    (tmp_path / "pytest.ini").write_text("[pytest]\nmarkers =\n slow\n first_level\n")
    write_table(tmp_path / TABLE, LISTED)
    variables = {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}

    def run(*options):
        command = [sys.executable, "-m", "pytest", "-p", "tests.levels", "-rp", *options]
        return subprocess.check_output(command, cwd=tmp_path, env=os.environ | variables, text=True)

    return run


def test_each_test_runs_its_quickest_cases_that_fit():
    third = BUDGET / 3 + 0.1
    durations = {"a[1]": third + 0.1, "a[2]": third, "a[3]": third, "b": BUDGET, "c": math.inf}
    assert over_budget(durations) == {"a[1]", "c"}


def test_the_table_keeps_only_tests_that_exceed_the_budget(tmp_path):
    long = {"a[x y]": 0.1, "a[z]": BUDGET, "c": math.inf}
    write_table(tmp_path / "table", {**long, "b[1]": BUDGET / 2, "b[2]": BUDGET / 2})
    assert read_table(tmp_path / "table") == long


def test_new_marked_and_fast_cases_run_in_the_first_level(run):
    output = run("--first-level")
    passed = re.findall(r"PASSED test_it.py::test_(\S+)", output)
    assert passed == ["slow[quick]", "slow[new]", "slow[kept]", "fast"]
    assert "4 passed, 2 deselected" in output


@pytest.mark.thorough
@pytest.mark.parametrize("options", [(), ("-p", "xdist.plugin", "-n", "2")], ids=["one", "two"])
def test_recording_updates_the_cases_that_have_passed(options, run, tmp_path):
    run("--record-durations", *options)
    recorded = read_table(tmp_path / TABLE)
    assert recorded.pop("test_it.py::test_slow[new]") >= 0.3
    assert recorded.pop("test_it.py::test_slow[quick]") < 0.3
    assert recorded.pop("test_it.py::test_slow[long]") < 0.3
    assert recorded == {case: LISTED[case] for case in LISTED if re.search("kept|fast|skip", case)}
