"""Makes pytest run the async tests of peers on virtual time: see README.md in this folder."""

from __future__ import annotations

import inspect
import os
import re
import shlex
import sys
from collections.abc import Awaitable, Callable, Generator
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

if TYPE_CHECKING:
    from tests.virtual.temporary_world import TemporaryWorld

TESTS = Path(__file__).resolve().parents[1]
FOLDERS = (TESTS / "peer", TESTS / "compatibility")
MOCK_CLOCKS = {"autojump_clock", "mock_clock"}  # tests with these have no real peers
IS_ON = sys.platform == "linux" and os.environ.get("TEST_TIME") != "real"
WORLD: pytest.StashKey[TemporaryWorld] = pytest.StashKey()
HASH_SEED = "0"


def _is_virtual(node: pytest.Function, fixtures: list[str]) -> bool:
    return (
        IS_ON
        and _is_in_folders(node.path)
        and inspect.iscoroutinefunction(node.function)
        and MOCK_CLOCKS.isdisjoint(fixtures)
        and node.get_closest_marker("real_time") is None
    )


def _is_in_folders(path: Path) -> bool:
    return any(path.resolve().is_relative_to(folder) for folder in FOLDERS)


# --- the same run each time ----------------------------------------------------------------------


@pytest.hookimpl(wrapper=True)
def pytest_cmdline_main(config: pytest.Config) -> Generator[None, object, object]:
    """Fix the hashes of strings, and so the order of sets, in the processes that run tests.

    Python reads the seed only when it starts, so a single process has to start again.
    """
    if IS_ON and "PYTHONHASHSEED" not in os.environ and _may_collect_peers(config):
        os.environ["PYTHONHASHSEED"] = HASH_SEED
        if not config.getoption("numprocesses", None) and not config.getoption("collectonly"):
            _start_again(config)
    return (yield)


def _may_collect_peers(config: pytest.Config) -> bool:
    paths = (Path(argument.partition("::")[0]) for argument in config.args)
    return any(_is_in_folders(path) or TESTS.is_relative_to(path.resolve()) for path in paths)


def _start_again(config: pytest.Config) -> None:
    if capture := config.pluginmanager.getplugin("capturemanager"):
        capture.stop_global_capturing()  # which gives back the terminal's input, for --pdb
    os.execv(sys.executable, [sys.executable, *sys.orig_argv[1:]])


def pytest_runtest_setup() -> None:
    """Let programs that tests start have hashes of their own, as the peers of users have."""
    os.environ.pop("PYTHONHASHSEED", None)


def pytest_collectstart(collector: pytest.Collector) -> None:
    """Give the models that a test file creates on import the same weights in every run."""
    if IS_ON and isinstance(collector, pytest.Module) and _is_in_folders(collector.path):
        import torch

        torch.manual_seed(0)


# --- seeds ---------------------------------------------------------------------------------------


@pytest.fixture
def _seed(request: pytest.FixtureRequest) -> int:
    """Makes a case for each seed. An async test draws its keys and its run from its name."""
    return getattr(request, "param", 0)


@pytest.hookimpl(trylast=True)
def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    takes_seed = "_seed" in metafunc.fixturenames
    if takes_seed or _is_virtual(metafunc.definition, metafunc.fixturenames):
        if seeds := _seeds_of(metafunc.definition):
            if not takes_seed:
                metafunc.fixturenames.append("_seed")
            metafunc.parametrize("_seed", seeds, indirect=True, ids="seed{}".format)


def _seeds_of(test: pytest.Function) -> range:
    """Return the seeds that ``TEST_SEEDS`` or the test's mark asks for; none by default."""
    if text := os.environ.get("TEST_SEEDS"):
        found = re.fullmatch(r"(\d+)(?:-(\d+))?", text)
        if not found or not (seeds := range(int(found[1]), int(found[2] or found[1]) + 1)):
            raise pytest.UsageError(f"TEST_SEEDS is {text!r}: write a seed, or a range like 0-9.")
        return seeds
    mark = test.get_closest_marker("seeds")
    return range(mark.args[0] if mark else 0)


# --- running and reporting -----------------------------------------------------------------------


def pytest_itemcollected(item: pytest.Item) -> None:
    """Give pytest-trio another ``trio.run``. It uses the first mark, and adds its own later."""
    if isinstance(item, pytest.Function) and _is_virtual(item, item.fixturenames):
        item.add_marker("virtual_time")
        item.add_marker(pytest.mark.trio(run=partial(_run, item)))


def _run(item: pytest.Item, function: Callable[[], Awaitable[Any]], **_: object) -> Any:
    """Run a test. A clock among its fixtures is ignored: that one serves for real time."""
    __tracebackhide__ = True
    from tests.virtual.temporary_world import TemporaryWorld

    world = item.stash[WORLD] = TemporaryWorld(os.environ.get("TEST_KEYS", "") + item.nodeid)
    return world.run(function)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item,
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Add the peers' last events to a failure, and how to repeat it."""
    report = yield
    if WORLD in item.stash:
        world = item.stash[WORLD]
        del item.stash[WORLD]  # or its peers would stay in memory
        report.user_properties.append(("trace", world.network.trace.hexdigest()[:16]))
        if report.failed:
            report.sections.append(("virtual time", _describe(item, world)))
    return report


def _describe(item: pytest.Item, world: TemporaryWorld) -> str:
    timeline = world.timeline
    variables = [name for name in ("TEST_KEYS", "TEST_SEEDS") if name in os.environ]
    settings = "".join(f"{name}={os.environ[name]} " for name in variables)
    lines = [
        *world.last_events(),
        f"The test has failed after {timeline.now:.3f} s of virtual time, "
        f"with {timeline.held_share:.1%} of the tasks' steps held back.",
        f"To repeat it: {settings}pytest {shlex.quote(item.nodeid)}",
        "If it needs real threads, sockets or processes, mark it real_time.",
    ]
    return "\n".join(lines)
