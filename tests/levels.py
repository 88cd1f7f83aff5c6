"""A pytest plugin that chooses the tests of the first level, and records how long tests take.

Each test marked ``slow`` or ``thorough`` gets ``BUDGET`` processor seconds, and runs the quickest
cases that fit. A case also runs if it is not in the table, has one of ``KEPT_MARKS``, or is in
one of ``KEPT_FILES``.
"""

import math
import os
import time
from collections import defaultdict
from collections.abc import Generator, Mapping
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

BUDGET = 1.5
KEPT_MARKS = ("first_level", "virtual_time")
KEPT_FILES = ("tests/compatibility/", "tests/test_pages.py")
TABLE = "tests/durations.txt"
UNMEASURED = "?"
HEADING = f"""\
# Processor seconds of each case of the tests that are too long to run whole in the first level.
# A case with {UNMEASURED} is not measured yet, and counts as too long. See tests/levels.py.
# To measure again: make test-all ARGS=--record-durations
"""
PROPERTY = "processor seconds"

Durations = Mapping[str, float]
"""Processor seconds, by the id of a case."""


def over_budget(durations: Durations) -> set[str]:
    """Return the cases for which their test has no time left after its quicker cases."""
    spent: dict[str, float] = defaultdict(float)
    left_over = set()
    for case in sorted(durations, key=lambda case: (durations[case], case)):
        spent[_test_of(case)] += durations[case]
        if spent[_test_of(case)] > BUDGET:
            left_over.add(case)
    return left_over


def _test_of(case: str) -> str:
    return case.partition("[")[0]


def read_table(path: Path) -> dict[str, float]:
    """Return the durations in a table; none if there is no such file."""
    lines = path.read_text(encoding="utf-8").splitlines() if path.exists() else []
    rows = (line.split(maxsplit=1) for line in lines if line and not line.startswith("#"))
    return {case: math.inf if seconds == UNMEASURED else float(seconds) for seconds, case in rows}


def write_table(path: Path, durations: Durations) -> None:
    """Write the cases of the tests that exceed the budget. Other tests run whole in any case."""
    long_tests = set(map(_test_of, over_budget(durations)))
    text = HEADING
    for case, seconds in sorted(durations.items()):
        if _test_of(case) in long_tests:
            shown = UNMEASURED if math.isinf(seconds) else f"{seconds:.1f}"
            text += f"{shown:>5} {case}\n"
    path.write_text(text, encoding="utf-8")


def _marks_of(item: pytest.Item) -> set[str]:
    return {mark.name for mark in item.iter_markers()}


def _has_budget(item: pytest.Item) -> bool:
    """Whether a case runs in the first level only if it is quick enough."""
    marks = _marks_of(item)
    is_kept = item.nodeid.startswith(KEPT_FILES) or not marks.isdisjoint(KEPT_MARKS)
    return not is_kept and not marks.isdisjoint(("slow", "thorough"))


def _runs_alone(item: pytest.Item) -> bool:
    marks = _marks_of(item)
    return "slow" in marks and not marks.isdisjoint(("quiet", "netns", "docker"))


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--first-level", action="store_true", help="leave out the long cases")
    parser.addoption("--record-durations", action="store_true", help=f"update {TABLE}")


def pytest_configure(config: pytest.Config) -> None:
    if config.getoption("record_durations"):
        config.pluginmanager.register(Recorder(config))


@pytest.hookimpl(trylast=True)  # after conftest.py has added its marks
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if not config.getoption("first_level"):
        return
    too_long = over_budget(read_table(config.rootpath / TABLE))

    def is_left_out(item: pytest.Item) -> bool:
        return item.nodeid in too_long and _has_budget(item)

    config.hook.pytest_deselected(items=list(filter(is_left_out, items)))
    items[:] = [item for item in items if not is_left_out(item)]


class Recorder:
    """Measures the cases that pass, with their fixtures, and updates their rows in the table.

    With several processes, a duration reaches the one that writes the table as part of a report.
    """

    def __init__(self, config: pytest.Config) -> None:
        self._config = config
        self._processor_at_start = 0.0
        self._clock_at_start = 0.0
        self._passed: set[str] = set()
        self._durations: dict[str, float] = {}

    def pytest_runtest_logstart(self) -> None:
        self._processor_at_start = _processor_seconds()
        self._clock_at_start = time.monotonic()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_teardown(self, item: pytest.Item) -> Generator[None]:
        yield
        if _has_budget(item):
            seconds = max(0.0, _processor_seconds() - self._processor_at_start)
            if _runs_alone(item):  # no other test can use the time in which it waits
                seconds = max(seconds, time.monotonic() - self._clock_at_start)
            item.user_properties.append((PROPERTY, round(seconds, 1)))

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.when == "call" and (report.passed or hasattr(report, "wasxfail")):
            self._passed.add(report.nodeid)
        seconds = dict(report.user_properties).get(PROPERTY)
        if seconds is not None and report.nodeid in self._passed:
            self._durations[report.nodeid] = seconds

    def pytest_sessionfinish(self) -> None:
        if not hasattr(self._config, "workerinput"):
            path = self._config.rootpath / TABLE
            write_table(path, read_table(path) | self._durations)


def _processor_seconds() -> float:
    """Return the time of this process and its descendants, without those that nobody waited for."""
    seconds = sum(os.times()[:4])
    for child in psutil.Process().children(recursive=True):
        with suppress(psutil.Error):
            seconds += sum(child.cpu_times()[:4])
    return seconds
