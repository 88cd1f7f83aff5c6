"""The back end with plain processes."""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from testnet.backends import BOOTSTRAP, ProcessStatus
from testnet.backends.plain_processes import ProcessBackend
from testnet.faults.fleet_faults import FaultApplier
from testnet.faults.timeline import Action
from testnet.plans.plan import LinkShape
from testnet.processes import process_tags
from testnet.runs.run_directory import RunDir
from testnet.testnet_errors import BackendError
from tests.testnet import fleets
from tests.testnet.waiting import eventually, new_lines

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="processes are found in /proc")

WAITS = """\
import signal, sys, time
signal.signal(signal.SIGTERM, lambda *_: sys.exit(7))
print("up", sys.argv[1:], sys.stdin.read(), flush=True)
while True:
    time.sleep(0.05)  # pause() misses a signal that comes just before it, or to another thread
"""


@pytest.fixture
def backend(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ProcessBackend]:
    (tmp_path / "waits.py").write_text(WAITS)
    (tmp_path / "fails.py").write_text("import sys\nprint('no', flush=True)\nsys.exit(3)\n")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    run = f"test-process-{os.getpid()}"
    backend = ProcessBackend(fleets.plan(run, [LinkShape()] * 2, backend="process"), tmp_path)
    backend.build()
    try:
        yield backend
    finally:
        backend.remove()
        assert run not in process_tags.runs()


def start(backend: ProcessBackend, node: str, module: str = "waits") -> Path:
    """Start a module and wait for its first line."""
    process = fleets.process(backend.run_dir, node, module, "a b")
    before = process.log.read_text() if process.log.exists() else ""
    backend.start(node, process)
    new_lines(process.log, before)
    return process.log


def exited(backend: ProcessBackend, node: str) -> ProcessStatus:
    eventually(lambda: backend.status()[node].state == "exited", f"{node} ends")
    return backend.status()[node]


@pytest.mark.thorough
def test_runs_of_one_name_in_two_directories_are_independent(
    backend: ProcessBackend,
) -> None:
    twin = ProcessBackend(replace(backend.plan, home="elsewhere"), backend.run_dir / "elsewhere")
    twin.build()
    start(backend, "peer-1")
    start(twin, "peer-1")
    twin.remove()
    assert twin.plan.key not in process_tags.runs()
    assert backend.status()["peer-1"] == ProcessStatus("running")


def test_a_stopped_process_has_an_exit_code(backend: ProcessBackend) -> None:
    assert backend.status() == {
        node: ProcessStatus("absent") for node in (BOOTSTRAP, "peer-1", "peer-2")
    }
    log = start(backend, "peer-1")
    assert log.read_text() == "up ['a b'] \n"
    assert backend.status()["peer-1"] == ProcessStatus("running")
    with pytest.raises(BackendError, match="is running already"):
        start(backend, "peer-1")
    again = ProcessBackend(backend.plan, backend.run_dir)  # as another process would see it
    again.stop(["peer-1", "peer-2"], grace=30)
    assert again.status()["peer-1"] == ProcessStatus("exited", 7)
    start(backend, "peer-1")
    assert log.read_text().count("up") == 2


def test_the_exit_code_of_a_failed_process_is_known(backend: ProcessBackend) -> None:
    log = start(backend, BOOTSTRAP, "fails")
    assert exited(backend, BOOTSTRAP) == ProcessStatus("exited", 3)
    assert log.read_text() == "no\n"


def test_an_unknown_module_is_reported_in_the_log(backend: ProcessBackend) -> None:
    log = start(backend, "peer-1", "no_such_module")
    assert exited(backend, "peer-1") == ProcessStatus("exited", 1)
    assert "no_such_module" in log.read_text()


def test_a_killed_process_ends_as_by_a_crash(backend: ProcessBackend) -> None:
    start(backend, "peer-1")
    start(backend, "peer-2")
    backend.kill("peer-1")
    assert backend.status()["peer-1"] == ProcessStatus("exited", -signal.SIGKILL)
    assert backend.status()["peer-2"] == ProcessStatus("running")
    backend.kill("peer-1")


def test_a_frozen_process_can_be_thawed_or_stopped(
    backend: ProcessBackend,
) -> None:
    start(backend, "peer-1")
    for _ in range(2):
        backend.freeze("peer-1")
        eventually(lambda: backend.status()["peer-1"].state == "frozen", "peer-1 stands still")
        backend.thaw("peer-1")
        assert backend.status()["peer-1"] == ProcessStatus("running")
    backend.freeze("peer-1")
    backend.stop(["peer-1"], grace=30)
    assert backend.status()["peer-1"] == ProcessStatus("exited", 7)
    with pytest.raises(BackendError, match="Nothing runs in peer-1"):
        backend.freeze("peer-1")


@pytest.mark.thorough
def test_a_process_outlives_its_starter(backend: ProcessBackend) -> None:
    starter = """
import pathlib, sys
from testnet.backends import ProcessSpec
from testnet.backends.plain_processes import ProcessBackend
from tests.testnet import fleets
from testnet.faults.fleet_faults import FaultApplier
from testnet.plans.plan import LinkShape
from testnet.runs.run_directory import RunDir
from testnet.faults.timeline import Action
run_dir = pathlib.Path(sys.argv[2])
plan = fleets.plan(sys.argv[1], [LinkShape()] * 2, backend="process")
ProcessBackend(plan, run_dir).start("peer-2", fleets.process(run_dir, "peer-2", "waits"))
"""
    root = Path(__file__).parents[3]
    path = f"{root}{os.pathsep}{backend.run_dir}"
    command = [sys.executable, "-c", starter, backend.plan.run, str(backend.run_dir)]
    subprocess.run(command, check=True, env={**os.environ, "PYTHONPATH": path}, timeout=60)
    assert backend.status()["peer-2"] == ProcessStatus("running")
    backend.remove()
    assert backend.status()["peer-2"].state == "exited"


def test_commands_run_in_a_node_with_the_runs_tag(backend: ProcessBackend) -> None:
    says = "import os; print(os.environ['P2PFL_TESTNET_PLACE'])"
    assert backend.run_command("peer-1", ["python", "-c", says], 60) == "peer-1/command\n"
    with pytest.raises(BackendError, match="failed: it is so"):
        backend.run_command("peer-1", ["sh", "-c", "echo it is so >&2; exit 1"], 60)
    with pytest.raises(BackendError, match="not done after"):
        backend.run_command("peer-1", ["sleep", "600"], 0.01)
    with pytest.raises(BackendError, match="cannot be run"):
        backend.run_command("peer-1", ["/no/such/program"], 60)


def test_loopback_cannot_be_shaped_or_partitioned(backend: ProcessBackend) -> None:
    with pytest.raises(BackendError, match="cannot be shaped"):
        backend.shape("peer-1", LinkShape(up=1e6))
    with pytest.raises(BackendError, match="cannot be cut off"):
        backend.set_blocked_nodes("peer-1", ["peer-2"])


def test_an_unsupported_fault_is_reported_once_for_all_peers(backend: ProcessBackend) -> None:
    both = ("peer-1", "peer-2")
    for node in both:
        start(backend, node)
    faults = FaultApplier(RunDir(backend.run_dir), backend)
    [record] = faults.apply(Action("a", "partition", both, (BOOTSTRAP,)), "hand")
    assert (record.ok, record.peers) == (False, both)
    assert record.text.startswith(
        "peer-1..2: partition failed: Peers cannot be cut off, since all share loopback"
    )
    [record] = faults.apply(Action("b", "lossy_link", both, value=0.5), "hand")
    assert record.text.startswith(
        "peer-1..2: lossy_link failed: Links cannot be shaped, since all share loopback"
    )
