"""Finds or starts the Ray cluster of a run: an existing one, or one on this machine.

``ray/cluster.json`` in the run directory says which, for later commands. Without that file, a
cluster that the run has started can still be found by the tags of its processes. On an existing
cluster, ``ray/machines.json`` has the machine of each node.
"""

import hashlib
import os
import re
import secrets
import select
import shutil
import signal
import socket
import sys
import tempfile
import threading
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import cache
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import msgspec

from p2pfl_torrent.core.decoding import prepared
from p2pfl_torrent.extras import install_command
from p2pfl_torrent.system.files import write_private_file
from p2pfl_torrent.wording import named
from testnet.backends import BOOTSTRAP
from testnet.network.command import run_command
from testnet.plans.placement import ClusterMachine
from testnet.processes import process_tags
from testnet.processes.signal_mask import keep_signal_handlers
from testnet.testnet_errors import BackendError, Unavailable, first_line

CLUSTER_NODE = "ray"
"""The node name in the tags of a Ray cluster that the run has started."""

ADDRESS_VARIABLE = "RAY_ADDRESS"
"""Ray's own variable for an existing cluster: ``HOST:PORT``, or ``auto`` for this machine's."""

START_SECONDS = 120.0
KNOCK_SECONDS = 10.0
STORE = 80_000_000  # bytes of shared memory: Ray's minimum, since the testnet does not use it
RAYLET = "/logs/raylet."
LOCAL_ONLY = {"RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0", "RAY_USAGE_STATS_ENABLED": "0"}
"""Despite its name, the first variable makes Ray use the loopback address on Linux, too."""

NO_TPUS = '--resources={"TPU": 0}'  # about a TPU, Ray would ask Google's metadata server
_connecting = threading.RLock()


@dataclass(frozen=True, slots=True)
class RayCluster:
    """The Ray cluster of a run.

    Attributes:
        address: HOST:PORT.
        ours: whether the run has started it, and ends it.
        dashboard: address of its dashboard; "" if there is none.
    """

    address: str
    ours: bool
    dashboard: str = ""


def require() -> None:
    """Check that the package ``ray``, an extra, is installed, without importing it.

    Raises:
        Unavailable: it is not installed.
    """
    if find_spec("ray") is None:
        raise Unavailable(
            "The ray back end needs the Python package ray: "
            f"install it with `{install_command('ray')}`."
        )


def import_ray() -> Any:
    """Import ``ray``. It reads how to authenticate while it is imported."""
    return import_module("ray")


def read(run_dir: Path) -> RayCluster | None:
    """Return the cluster of a run; None if it has none yet."""
    try:
        return msgspec.json.decode(_file(run_dir).read_bytes(), type=prepared(RayCluster))
    except OSError:
        return None
    except msgspec.DecodeError:
        return None  # incomplete; for an existing cluster it is written before any actor is created


def describe_cluster(run_dir: Path) -> str:
    """Describe the cluster of a run for people."""
    cluster = read(run_dir)
    if cluster is None:
        return "there is no Ray cluster"
    dashboard = f", dashboard at http://{cluster.dashboard}" if cluster.dashboard else ""
    own = "a Ray cluster of this run" if cluster.ours else "the existing Ray cluster"
    nodes: dict[str, list[str]] = {}
    for node, machine in read_machines(run_dir).items():
        if node != BOOTSTRAP:
            nodes.setdefault(machine.name, []).append(node)
    places = "".join(f"; {named(peers)} on {machine}" for machine, peers in nodes.items())
    return f"peers are actors of {own} at {cluster.address}{dashboard}{places}"


def read_machines(run_dir: Path) -> dict[str, ClusterMachine]:
    """Return the machine of each node of a run; none unless it runs on an existing cluster."""
    try:
        data = _machines_file(run_dir).read_bytes()
        return msgspec.json.decode(data, type=prepared(dict[str, ClusterMachine]))
    except OSError, msgspec.DecodeError:
        return {}


def write_machines(run_dir: Path, machines: Mapping[str, ClusterMachine]) -> None:
    """Remember the machine of each node."""
    _write(_machines_file(run_dir), machines)


def inspect_cluster() -> tuple[ClusterMachine, ...]:
    """Return the machines of the cluster in ``RAY_ADDRESS``; none if the variable is not set.

    Raises:
        BackendError: it does not answer.
    """
    with named_cluster() as machines:
        return machines


@contextmanager
def named_cluster() -> Iterator[tuple[ClusterMachine, ...]]:
    """Connect to the cluster in ``RAY_ADDRESS`` for the block, and yield its machines.

    Yields none if the variable is not set.

    Raises:
        BackendError: it does not answer.
    """
    if not (address := _named_address()):
        yield ()
        return
    if re.fullmatch(r"[\w.-]+:\d+", address) and not is_reachable(RayCluster(address, False)):
        raise BackendError(f"The Ray cluster at {address} does not answer.")
    require()
    _connect_to(address)
    try:
        yield live_machines()
    finally:
        disconnect()


def live_machines() -> tuple[ClusterMachine, ...]:
    """Return the machines of the cluster to which this process is connected."""
    free = _free_resources()
    machines = []
    for node in import_ray().nodes():
        if not node["Alive"]:
            continue
        total = node["Resources"]
        left = total if free is None else free.get(node["NodeID"], {})
        machine = ClusterMachine(
            id=node["NodeID"],
            name=f"{node['NodeManagerHostname']} ({node['NodeManagerAddress']})",
            cores=total.get("CPU", 0.0),
            gpus=total.get("GPU", 0.0),
            memory=int(total.get("memory", 0) + total.get("object_store_memory", 0)),
            free_cores=left.get("CPU", 0.0),
            free_gpus=left.get("GPU", 0.0),
        )
        machines.append(machine)
    return tuple(sorted(machines, key=lambda machine: machine.name))


def _free_resources() -> dict[str, dict[str, float]] | None:
    """Return the free resources by the ids of Ray's nodes; None if Ray does not report them."""
    try:
        return dict(import_module("ray._private.state").available_resources_per_node())
    except Exception:  # noqa: BLE001 - Ray has no public function for this, and none for ray://
        return None


def _named_address() -> str:
    """Return the address of the existing cluster that runs are to use; "" if there is none."""
    address = os.environ.get(ADDRESS_VARIABLE, "")
    return "" if address == "local" else address


def existing(run_dir: Path) -> RayCluster | None:
    """Connect to the cluster in ``RAY_ADDRESS`` and remember it; None if the variable is not set.

    Raises:
        BackendError: it does not answer.
    """
    if not (address := _named_address()):
        return None
    context = _connect_to(address)
    cluster = RayCluster(
        import_ray().get_runtime_context().gcs_address, False, context.dashboard_url or ""
    )
    _write(_file(run_dir), cluster)
    return cluster


def begin(run: str, run_dir: Path, cores: float, gpus: int) -> RayCluster:
    """Start a cluster for the run on this machine, connect to it and remember it.

    Args:
        cores, gpus: resources that Ray may assign, which may be more than there are.

    Raises:
        BackendError: it does not start.
    """
    folder = _folder(run)
    shutil.rmtree(folder, ignore_errors=True)
    try:
        folder.mkdir(mode=0o700)
        _file(run_dir).parent.mkdir(parents=True, exist_ok=True)
        token = _token(run_dir)
        write_private_file(token, _own_token().encode(), overwrite=True)
    except OSError as error:
        raise BackendError(f"Ray of run {run} cannot be started: {error}") from error
    root = str(Path(__file__).parents[1])
    path = os.pathsep.join(filter(None, [root, os.environ.get("PYTHONPATH", "")]))
    run_command(
        [sys.executable, "-m", "testnet.ray_head", "start", "--head", "--port=0",
         f"--temp-dir={folder}", f"--num-cpus={max(1, round(cores + 0.5))}", f"--num-gpus={gpus}",
         f"--object-store-memory={STORE}", "--disable-usage-stats", NO_TPUS],
        timeout=START_SECONDS,
        environment={
            **{name: value for name, value in os.environ.items() if name != ADDRESS_VARIABLE},
            "PYTHONPATH": path, **_authentication(token), **LOCAL_ONLY,
            **process_tags.tag_variables(run, CLUSTER_NODE),
        },
    )  # fmt: skip
    address = (folder / "ray_current_cluster").read_text().strip()
    cluster = RayCluster(address, True)
    _write(_file(run_dir), cluster)
    connect(run_dir)
    return cluster


def connect(run_dir: Path) -> None:
    """Connect this process to the run's cluster, unless it is connected.

    Raises:
        BackendError: there is no cluster, or it does not answer.
    """
    cluster = read(run_dir)
    if cluster is None:
        raise BackendError("The run has no Ray cluster: it was not built.")
    with _connecting:
        if cluster.ours:
            os.environ.update(_authentication(_token(run_dir)), **LOCAL_ONLY)  # before the import
        ray = import_ray()
        if ray.is_initialized():
            if ray.get_runtime_context().gcs_address == cluster.address:
                return
            ray.shutdown()
        if not is_reachable(cluster):
            raise BackendError(f"The Ray cluster at {cluster.address} does not answer any more.")
        _connect_to(cluster.address)


def disconnect() -> None:
    """Disconnect this process from any Ray cluster."""
    with _connecting, keep_signal_handlers():
        if "ray" in sys.modules and import_ray().is_initialized():
            import_ray().shutdown()


def is_reachable(cluster: RayCluster) -> bool:
    """Return whether anything listens at the cluster's address.

    Ray itself would retry for a minute.
    """
    host, _, port = cluster.address.rpartition(":")
    try:
        socket.create_connection((host, int(port)), KNOCK_SECONDS).close()
    except OSError:
        return False
    return True


def end(run: str, run_dir: Path) -> None:
    """Stop a cluster that the run has started, and all processes on it.

    Raises:
        BackendError: a process does not end.
    """
    process_tags.kill_processes(run)
    _kill_untagged(_folder(run))
    shutil.rmtree(_folder(run), ignore_errors=True)
    forget(run_dir)


def forget(run_dir: Path) -> None:
    """Delete the files that say which cluster the run uses."""
    _token(run_dir).unlink(missing_ok=True)
    _machines_file(run_dir).unlink(missing_ok=True)
    _file(run_dir).unlink(missing_ok=True)


def _connect_to(address: str) -> Any:
    ray = import_ray()
    try:
        with keep_signal_handlers():  # Ray replaces that of SIGTERM when it connects
            return ray.init(
                address=address, log_to_driver=False, logging_level="ERROR",
                configure_logging=False, ignore_reinit_error=True,
            )  # fmt: skip
    except Exception as error:  # each version of Ray raises other types, some from gRPC
        raise BackendError(f"Ray at {address} cannot be used: {first_line(error)}") from error


def _folder(run: str) -> Path:
    """Return a folder for Ray's sockets. In a run directory, their paths might exceed 107 bytes."""
    name = hashlib.sha256(f"{os.getuid()} {run}".encode()).hexdigest()[:8]
    return Path(tempfile.gettempdir()) / f"p2pfl-ray-{name}"


def _kill_untagged(folder: Path) -> None:
    """Kill processes of Ray without a tag: Ray overwrites it when it changes a process's title.

    All processes that a raylet starts have its log open, which the system shows even after the file
    was deleted. Our own connected commands do not have it open.

    Raises:
        BackendError: a process does not end.
    """
    deadline = time.monotonic() + process_tags.END_SECONDS
    while found := _writers(folder):
        if time.monotonic() > deadline:
            raise BackendError(f"Process {found[0]} of Ray was killed and does not end.")
        for pid in found:
            with suppress(ProcessLookupError):
                _kill_writer(pid, folder, deadline)


def _kill_writer(pid: int, folder: Path, deadline: float) -> None:
    if not process_tags.HAS_PIDFD:
        os.kill(pid, signal.SIGKILL)
        time.sleep(process_tags.LOOK_SECONDS)
        return
    handle = os.pidfd_open(pid)
    try:
        if _writes_log(pid, folder):  # check again: from now on the id cannot be reused
            signal.pidfd_send_signal(handle, signal.SIGKILL)
            select.select([handle], [], [], max(0.0, deadline - time.monotonic()))
    finally:
        os.close(handle)


def _writers(folder: Path) -> list[int]:
    """Return the processes that have the log of a folder's raylet open."""
    pids = (int(name) for name in os.listdir(process_tags.PROC) if name.isdigit())
    return [pid for pid in pids if pid != os.getpid() and _writes_log(pid, folder)]


def _writes_log(pid: int, folder: Path) -> bool:
    try:
        held = [os.readlink(each) for each in (process_tags.PROC / str(pid) / "fd").iterdir()]
    except OSError:  # it has ended, or belongs to another user
        return False
    return any(each.startswith(f"{folder}/") and RAYLET in each for each in held)


def _authentication(token: Path) -> Mapping[str, str]:
    """Return variables for authentication.

    Whoever reaches Ray's port can run code.
    """
    return {"RAY_AUTH_MODE": "token", "RAY_AUTH_TOKEN_PATH": str(token)}


@cache
def _own_token() -> str:
    """Return the token of all clusters that this process starts. Ray reads a token only once."""
    return secrets.token_hex(32)


def _token(run_dir: Path) -> Path:
    return run_dir / "ray" / "token"


def _file(run_dir: Path) -> Path:
    return run_dir / "ray" / "cluster.json"


def _machines_file(run_dir: Path) -> Path:
    return run_dir / "ray" / "machines.json"


def _write(file: Path, content: object) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    new = file.with_suffix(".new")
    new.write_bytes(msgspec.json.encode(content))
    new.replace(file)
