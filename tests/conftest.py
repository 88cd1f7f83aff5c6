"""Settings for all tests: hypothesis, clocks, keys, threads, bytecode, garbage, marks, Ctrl-C."""

import gc
import hashlib
import inspect
import multiprocessing.util
import os
import signal
import sys
import tempfile
import time
from collections.abc import Generator

import pytest
from hypothesis import HealthCheck, settings

import p2pfl_torrent.overlay  # noqa: F401 - libp2p cannot be imported before it
from p2pfl_torrent.system.exit_code import unfinished_loops
from tests.example_counts import scaled
from tests.skipping_clock import SkippingClock

pytest_plugins = ["tests.levels", "tests.virtual.plugin"]
if sys.platform == "win32":
    pytest_plugins.append("tests.environments.windows_skips")

# No deadline, as a busy machine can be slow. In CI, hypothesis tries the same examples every time,
# so that a failure is always caused by the change.
settings.register_profile(
    "here", max_examples=scaled(100), deadline=None, suppress_health_check=[HealthCheck.too_slow]
)
settings.register_profile("ci", settings.get_profile("here"), derandomize=True, print_blob=True)
settings.load_profile("ci" if os.environ.get("CI") else "here")

# By default torch and numpy start a thread per core, which waste processor time while they wait for
# each other. The tests' small models do not need them.
for variable in ("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS"):
    os.environ.setdefault(variable, "1")

# Kernels that one test's peer has loaded would stay for all later tests. tests/kernels loads them.
os.environ.setdefault("P2PFL_TORRENT_KERNELS", "off")

# A developer's own secret would replace those in the addresses.
os.environ.pop("P2PFL_TORRENT_SECRET", None)

# Many container images set this variable. Each program that a test starts would then compile the
# whole package again.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
sys.dont_write_bytecode = False

# A shell starts a background command (`make test &`) with SIGINT ignored. The programs that tests
# interrupt would inherit that.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)


@pytest.fixture
def skipping_clock() -> SkippingClock:
    """A clock that skips the time in which all peers wait. A test must name it as a parameter."""
    return SkippingClock()


@pytest.fixture
def processor_clock() -> SkippingClock:
    """A skipping clock that stands still while trio's thread lacks the processor.

    So no answer is late on a busy machine, and a test can rely on the product's short time-outs.
    """
    return SkippingClock(time.thread_time)


@pytest.fixture(autouse=True, scope="session")
def _own_user_directory(tmp_path_factory: pytest.TempPathFactory) -> Generator[None]:
    """Keep the user's secret out of the tests, and give rehearsals the same keys in every run."""
    from p2pfl_torrent.overlay.identity import Identity
    from p2pfl_torrent.peer.setup.rehearsal_keys import SECRET_FILE
    from p2pfl_torrent.system.user_directory import user_directory

    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_STATE_HOME", str(tmp_path_factory.mktemp("user")))
        secret = Identity(hashlib.sha256(os.environ.get("TEST_KEYS", "").encode()).digest())
        Identity.load_or_create(user_directory() / SECRET_FILE, secret)
        yield


@pytest.fixture(autouse=True, scope="session")
def _own_temporary_directory() -> Generator[str]:
    """Delete what killed programs leave behind, which the same test would find in its next run."""
    multiprocessing.util.get_temp_dir()  # outside of ours: Python deletes it when the process ends
    with (
        tempfile.TemporaryDirectory(prefix="t", ignore_cleanup_errors=True) as directory,
        pytest.MonkeyPatch.context() as patch,
    ):
        os.chmod(directory, 0o1777)  # some programs run as another user
        patch.setenv("TMPDIR", directory)
        yield directory


@pytest.fixture(autouse=True)
def _no_state_of_other_tests(_own_temporary_directory: str) -> Generator[None]:
    """All tests are one command, so a peer would return to the state that another test has left."""
    if experiments := sys.modules.get("p2pfl_torrent.peer.node.experiments"):
        experiments.idle_sites.reset()
    directory = tempfile.mkdtemp(prefix="", dir=_own_temporary_directory)
    os.chmod(directory, 0o1777)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(tempfile, "tempdir", directory)
        yield
    if settled := sys.modules.get("p2pfl_torrent.peer.settled_peers"):
        settled.end_all_settled()  # as the end of a program does


@pytest.fixture(autouse=True, scope="session")
def _own_exit_code() -> Generator[None]:
    """Tests end loops early on purpose, which would make pytest exit with 1."""
    yield
    unfinished_loops.clear()


def pytest_configure() -> None:
    from tests import arithmetic_once  # after the variables above, which numpy reads once

    arithmetic_once.install()


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Keep the garbage collector away from the imported modules, which stay until the end.

    One pass over them takes half a second, during which all peers of a test would stand still.
    """
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.set_threshold(20_000)  # new objects between two passes; most are gone by then
        gc.enable()


@pytest.fixture
def no_topologies(monkeypatch: pytest.MonkeyPatch) -> dict[str, object]:
    """Give a test an empty registry of topologies, which is dropped after it."""
    functions: dict[str, object] = {}
    monkeypatch.setattr("p2pfl_torrent.core.membership.registered_topologies._functions", functions)
    return functions


@pytest.fixture(autouse=True, scope="module")
def _freeze_late_imports() -> Generator[None]:
    """Do the same for large libraries that tests import: trainers collect garbage at each start."""
    before = len(sys.modules)
    yield
    if len(sys.modules) > before + 100:
        gc.collect()
        gc.freeze()


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Derive the keys of a test's peers from its name, and from ``TEST_KEYS`` if that is set."""
    from tests.seeded_keys import seed_keys  # after the variables above, which numpy reads once

    seed_keys(os.environ.get("TEST_KEYS", "") + item.nodeid)


@pytest.hookimpl(tryfirst=True)  # before ``-m`` selects by marks
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Of a test that runs a swarm for each of its cases, mark all but the first `thorough`."""
    seen = set()
    for item in items:
        is_quick = not (item.get_closest_marker("slow") or item.get_closest_marker("thorough"))
        if is_quick and _runs_a_swarm(item):
            test = item.nodeid.partition("[")[0]
            if test in seen:
                item.add_marker("thorough")
            seen.add(test)


def _runs_a_swarm(item: pytest.Item) -> bool:
    if item.nodeid.startswith(("tests/peer/", "tests/compatibility/")):
        is_async = inspect.iscoroutinefunction(item.function)
        return is_async and "autojump_clock" not in item.fixturenames  # which only mocks can use
    return item.nodeid.startswith("tests/simulation/")
