"""The Ray back end with a real cluster on this machine."""

import os
import select
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import replace
from importlib.util import find_spec
from pathlib import Path

import pytest

from testnet import ray_cluster
from testnet.backends import BOOTSTRAP, ProcessStatus
from testnet.backends.ray import RayBackend
from testnet.launcher import describe_remains
from testnet.plans import gpu
from testnet.plans.plan import GpuShare, Limits, LinkShape, Plan
from testnet.processes import process_tags
from testnet.runs.run_directory import RunDir
from testnet.testnet_errors import BackendError, Unavailable
from tests.testnet import fleets
from tests.testnet.waiting import eventually, new_lines

needs_ray = pytest.mark.skipif(find_spec("ray") is None, reason="the extra ray is not installed")
pytestmark = [
    pytest.mark.skipif(sys.platform != "linux", reason="processes are found in /proc"),
    pytest.mark.filterwarnings("ignore"),  # Ray warns of coming changes and leaves sockets open
]

WAITS = """\
import os, signal, sys
signal.signal(signal.SIGTERM, lambda *_: sys.exit(7))
print("up", sys.argv[1:], os.environ.get("CUDA_VISIBLE_DEVICES"), flush=True)
while True:
    signal.pause()
"""


def a_plan(run: str, peers: int, cpus: float = 0.5) -> Plan:
    plan = fleets.plan(run, [LinkShape()] * peers, backend="ray", limits=Limits(cpus=cpus))
    share = GpuShare("7", 250, 0.2, "cooperative")  # Ray counts GPUs whether or not they exist
    return replace(plan, peers=tuple(replace(peer, gpu=share) for peer in plan.peers))


@pytest.fixture(autouse=True)
def _no_state_of_other_tests() -> None:
    """Keep one temporary directory for these tests, since their cluster has its folder there."""


@pytest.fixture(scope="module")
def proxy() -> Iterator[socket.socket]:
    """Stands in for the internet: HTTP requests of the cluster would arrive here."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        yield server


@pytest.fixture(scope="module")
def backend(tmp_path_factory: pytest.TempPathFactory, proxy: socket.socket) -> Iterator[RayBackend]:
    folder = tmp_path_factory.mktemp("ray")
    (folder / "waits.py").write_text(WAITS)
    run = f"test-ray-{os.getpid()}"
    backend = RayBackend(a_plan(run, 2), folder)
    with pytest.MonkeyPatch.context() as patch:
        for name in list(os.environ):
            if name.startswith("RAY_"):
                patch.delenv(name)
        patch.setenv("RAY_AUTH_MODE", "token")  # restored after the test
        patch.setenv("RAY_AUTH_TOKEN_PATH", "")
        for name in ("http_proxy", "https_proxy"):
            patch.setenv(name, f"http://127.0.0.1:{proxy.getsockname()[1]}")
        patch.setenv("no_proxy", "127.0.0.1")
        patch.setenv("PYTHONPATH", str(folder))
        try:
            backend.build()
            yield backend
        finally:
            backend.remove()
    assert run not in process_tags.runs()
    assert not ray_cluster._folder(run).exists()
    assert not ray_cluster._writers(ray_cluster._folder(run))  # processes without a tag
    assert ray_cluster.read(folder) is None


def start(backend: RayBackend, node: str) -> str:
    """Start a module that waits, and return its first line."""
    process = fleets.process(backend.run_dir, node, "waits", "a b")
    process = replace(process, environment=gpu.environment(GpuShare("7", 250, 0.2, "cooperative")))
    before = process.log.read_text() if process.log.exists() else ""
    backend.start(node, process)
    return new_lines(process.log, before)


@pytest.mark.first_level
@pytest.mark.slow
@pytest.mark.quiet
@needs_ray
def test_a_stopped_node_has_an_exit_code(backend: RayBackend) -> None:
    assert backend.status() == {
        node: ProcessStatus("absent") for node in (BOOTSTRAP, "peer-1", "peer-2")
    }
    assert start(backend, "peer-1") == "up ['a b'] 7\n"
    assert backend.status()["peer-1"] == ProcessStatus("running")
    with pytest.raises(BackendError, match="is running already"):
        start(backend, "peer-1")
    backend.stop(["peer-1", "peer-2"], grace=30)
    assert backend.status()["peer-1"] == ProcessStatus("exited", 7)


@pytest.mark.slow
@pytest.mark.quiet
@needs_ray
def test_a_node_can_be_frozen_thawed_killed_and_restarted(backend: RayBackend) -> None:
    start(backend, "peer-2")
    backend.freeze("peer-2")
    eventually(lambda: backend.status()["peer-2"] == ProcessStatus("frozen"), "peer-2 stands still")
    backend.thaw("peer-2")
    assert backend.status()["peer-2"] == ProcessStatus("running")
    backend.freeze("peer-2")
    backend.kill("peer-2")
    backend.kill("peer-2")
    assert backend.status()["peer-2"] == ProcessStatus("exited", -signal.SIGKILL)
    with pytest.raises(BackendError, match="Nothing runs in peer-2"):
        backend.freeze("peer-2")
    start(backend, "peer-2")
    backend.stop(["peer-2"], grace=30)


@pytest.mark.slow
@pytest.mark.quiet
@needs_ray
def test_ray_reserves_resources_and_other_processes_find_the_nodes(backend: RayBackend) -> None:
    ray_cluster.connect(backend.run_dir)
    free = ray_cluster.import_ray().available_resources()
    total = ray_cluster.import_ray().cluster_resources()
    assert total["GPU"] - free["GPU"] == pytest.approx(0.5)
    assert total["CPU"] - free["CPU"] == pytest.approx(1.0)
    start(backend, "peer-1")
    looks = f"""
import pathlib, sys
from testnet.backends.ray import RayBackend
from tests.testnet.backends.test_ray import a_plan
seen = RayBackend(a_plan({backend.plan.run!r}, 2), pathlib.Path({str(backend.run_dir)!r}))
before = seen.status()["peer-1"].state
seen.kill("peer-1")
print(before, seen.status()["peer-1"].exit_code)
"""
    root = str(Path(__file__).parents[3])
    done = subprocess.run(
        [sys.executable, "-c", looks], env={**os.environ, "PYTHONPATH": root}, cwd=root,
        check=True, capture_output=True, text=True, timeout=120,
    )  # fmt: skip
    assert done.stdout.split()[-2:] == ["running", "-9"]


@pytest.mark.slow
@pytest.mark.quiet
@needs_ray
def test_an_existing_cluster_keeps_its_other_actors(
    backend: RayBackend, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = ray_cluster.read(backend.run_dir)
    assert cluster is not None
    assert cluster.ours
    ray_cluster.connect(backend.run_dir)
    monkeypatch.setenv(ray_cluster.ADDRESS_VARIABLE, cluster.address)
    guest = RayBackend(a_plan(f"{backend.plan.run}-guest", 1, cpus=0.25), tmp_path)
    try:
        guest.build()
        assert ray_cluster.read(tmp_path) == replace(cluster, ours=False)
        assert start(guest, "peer-1") == "up ['a b'] 0\n"  # the GPU that Ray assigned
        assert "actors of Ray" in str(describe_remains(RunDir(tmp_path)))
        [machine] = ray_cluster.inspect_cluster()
        assert (machine.cores, machine.gpus, machine.free_cores) == (2, 1, 0.75)
        ray_cluster.import_ray().kill(guest._find_actors(["peer-1"])["peer-1"])
        eventually(lambda: machine.name in guest.status()["peer-1"].problem, "its machine is named")
    finally:
        guest.remove()
    assert guest.plan.run not in process_tags.runs()
    assert guest.status()["peer-1"] == ProcessStatus("absent")
    assert backend.status()["peer-2"].state == "exited"  # its actors are still there
    too_large = RayBackend(a_plan(f"{backend.plan.run}-guest", 1, cpus=500), tmp_path)
    try:
        with pytest.raises(BackendError, match="no room for the fleet"):
            too_large.build()
    finally:
        too_large.remove()


@pytest.mark.slow
@pytest.mark.quiet
@needs_ray
def test_ray_links_cannot_be_shaped_or_partitioned(backend: RayBackend) -> None:
    with pytest.raises(BackendError, match="cannot be shaped"):
        backend.shape("peer-1", LinkShape(up=1e6))
    with pytest.raises(BackendError, match="cannot be cut off"):
        backend.set_blocked_nodes("peer-1", ["peer-2"])
    with pytest.raises(BackendError, match="failed: it is so"):
        backend.run_command("peer-1", ["sh", "-c", "echo it is so >&2; exit 1"], 60)


@pytest.mark.slow
@pytest.mark.quiet
@needs_ray
def test_the_cluster_contacts_nothing_outside(backend: RayBackend, proxy: socket.socket) -> None:
    assert ray_cluster.read(backend.run_dir).address.startswith("127.0.0.1:")
    logs = ray_cluster._folder(backend.plan.key) / "session_latest" / "logs"
    assert (logs / "raylet.out").exists()
    assert not (logs / "dashboard.log").exists()  # of the process that reports
    assert select.select([proxy], [], [], 0)[0] == []


def test_a_missing_package_is_reported_with_the_install_command(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ray_cluster, "find_spec", lambda name: None)
    with pytest.raises(Unavailable, match="pip install 'ray"):
        RayBackend(a_plan("none", 1), tmp_path)


@needs_ray
@pytest.mark.slow
@pytest.mark.quiet
def test_one_process_starts_a_cluster_for_each_run_of_a_sweep(tmp_path):
    program = """if True:
        import os, pathlib
        from testnet import ray_cluster
        for name in ("first", "second"):
            run, folder = f"test-{name}-{os.getpid()}", pathlib.Path(name).absolute()
            try:
                ray_cluster.begin(run, folder, cores=1, gpus=0)
            finally:
                ray_cluster.disconnect()
                ray_cluster.end(run, folder)
    """
    done = subprocess.run([sys.executable, "-c", program], cwd=tmp_path, capture_output=True)
    assert done.returncode == 0, done.stderr.decode()
