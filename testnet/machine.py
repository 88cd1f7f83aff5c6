"""Finds out what this machine can do for a fleet, mostly by trying it in a temporary namespace."""

import os
import re
import shutil
import sys
from collections.abc import Sequence
from dataclasses import dataclass, replace
from importlib.util import find_spec
from ipaddress import IPv4Network
from pathlib import Path
from typing import Any

import msgspec

from testnet.engine import connect, why_unusable
from testnet.network.command import add_system_tools, run_command
from testnet.network.namespaces import describe_refusal, unshare_command
from testnet.plans.gpu import Gpu, MigSlice
from testnet.plans.placement import ClusterMachine
from testnet.processes.cgroups import hierarchies
from testnet.sites import DEVICE, PUBLIC, Router, SiteKind
from testnet.testnet_errors import TestnetError, Unavailable

NAMESPACE_TOOLS = ("ip", "tc", "nsenter", "unshare", "setsid", "sysctl")
CONTAINER_TOOLS = ("nsenter", "ip", "tc")
NOT_TRIED = "It was not tried."
TRY_SECONDS = 10.0
TCP = "/proc/sys/net/ipv4/tcp"
MPS_PIPES = "/tmp/nvidia-mps"  # the daemon's default

# Each runs in a new network namespace, with its own /run for the lock of iptables.
TRY_RATES = "tc qdisc add dev lo root handle 1: htb default 10"
TRY_NETEM = "ip link add try type ifb && tc qdisc add dev try root netem delay 1ms loss random 1%"
TRY_QUEUE = (
    "ip link add try type bridge && test -e /proc/sys/net/bridge/bridge-nf-call-iptables && "
    "iptables -A FORWARD -m physdev --physdev-is-bridged -j NFQUEUE --queue-num 7"
)


@dataclass(frozen=True, slots=True)
class Machine:
    """The capabilities of a machine.

    Attributes:
        cores: that this process may use.
        memory: bytes.
        why_no_namespaces, why_no_limits, why_no_engine: why there are no network namespaces, no
            control groups or no Docker engine; "" if there are.
        rates, netem, queue: whether links can have rates (htb), delay and loss from the kernel
            (netem), or delay and loss from a queue in user space.
        engine_limits: whether the engine can limit cores and memory.
        engine_cores, engine_memory: of the engine's machine, which may be a virtual one.
        congestion: TCP congestion controls that a network namespace may use.
        own_congestion: the system's default, "" if it is none of these.
        gpus: those in CUDA_VISIBLE_DEVICES, or all that ``nvidia-smi`` lists.
        fleets: how many fleets run at a time, and share these GPUs.
        mps: whether NVIDIA's MPS daemon is running.
        subnets: parts of 198.18.0.0/15 that are in use.
        why_no_sites: why devices cannot be put behind NAT and firewalls; "" if they can.
        cluster: the machines of the Ray cluster in RAY_ADDRESS, if that was asked for them.
        why_no_cluster: why it has not answered.
    """

    linux: bool
    root: bool
    cores: float
    memory: int
    why_no_namespaces: str
    why_no_limits: str
    why_no_engine: str
    rates: bool
    netem: bool
    queue: bool
    shapes_containers: bool
    ray: bool
    engine_cores: float = 0.0
    engine_memory: int = 0
    congestion: tuple[str, ...] = ()
    own_congestion: str = ""
    gpus: tuple[Gpu, ...] = ()
    fleets: int = 1
    mps: bool = False
    subnets: tuple[str, ...] = ()
    why_no_sites: str = ""
    cluster: tuple[ClusterMachine, ...] = ()
    why_no_cluster: str = ""
    engine_limits: bool = True


def inspect_machine() -> Machine:
    """Inspect this machine. What is created to try it is removed again.

    The Docker engine is not asked, since it may be slow to answer: see ``with_engine``.
    """
    linux = sys.platform == "linux"
    root = linux and os.geteuid() == 0
    no_namespaces = why_no_namespaces()
    tries = not no_namespaces
    congestion = tuple(_read(f"{TCP}_allowed_congestion_control").split())
    own = _read(f"{TCP}_congestion_control").strip()
    return Machine(
        linux=linux,
        root=root,
        cores=cores(),
        memory=_memory(),
        why_no_namespaces=no_namespaces,
        why_no_limits=_why_no_limits() if linux else "Control groups need Linux.",
        why_no_engine=NOT_TRIED,
        rates=tries and _succeeds(TRY_RATES),
        netem=tries and _succeeds(TRY_NETEM),
        queue=tries and shutil.which("iptables") is not None and _succeeds(TRY_QUEUE),
        shapes_containers=root and all(shutil.which(tool) for tool in CONTAINER_TOOLS),
        ray=find_spec("ray") is not None,
        congestion=congestion,
        own_congestion=own if own in congestion else "",
        gpus=_gpus(),
        mps=_mps(),
        subnets=_subnets(),
        why_no_sites=no_namespaces or why_no_sites(),
    )


def with_engine(machine: Machine) -> Machine:
    """Add the capabilities of the Docker engine, unless it was asked before."""
    if machine.why_no_engine != NOT_TRIED:
        return machine
    why_no_engine, engine = _engine()
    return replace(
        machine,
        why_no_engine=why_no_engine,
        engine_cores=float(engine.get("NCPU", 0)),
        engine_memory=int(engine.get("MemTotal", 0)),
        engine_limits=all(engine.get(limit, True) for limit in ("CpuCfsQuota", "MemoryLimit")),
    )


def inspect_resources() -> Machine:
    """Inspect only this machine's cores, memory and GPUs. A virtual fleet needs nothing else."""
    return Machine(
        linux=sys.platform == "linux",
        root=False,
        cores=cores(),
        memory=_memory(),
        why_no_namespaces=NOT_TRIED,
        why_no_limits=NOT_TRIED,
        why_no_engine=NOT_TRIED,
        rates=False,
        netem=False,
        queue=False,
        shapes_containers=False,
        ray=find_spec("ray") is not None,
        gpus=_gpus(),
    )


def read_gpus(table: str, listing: str, visible: str | None = None) -> tuple[Gpu, ...]:
    """Parse the output of ``nvidia-smi``.

    Args:
        table: index, name and memory in MiB, separated by commas. A GPU that shares the
            machine's memory has a text such as ``[N/A]`` in place of the figure.
        listing: output of ``nvidia-smi -L``, which contains MIG slices.
        visible: the value of CUDA_VISIBLE_DEVICES; None if it is not set.
    """
    slices: dict[int, list[MigSlice]] = {}
    current = -1
    for line in listing.splitlines():
        if (found := re.match(r"GPU (\d+):", line)) is not None:
            current = int(found[1])
        elif (
            found := re.match(r"\s+MIG (\d+)g\.(\d+)gb\S*\s.*\(UUID: ([^)\s]+)\)", line)
        ) is not None:
            sevenths, gigabytes = int(found[1]), int(found[2])  # MIG cuts a GPU into at most seven
            part = MigSlice(found[3], sevenths * 1000 // 7, gigabytes * 10**9)
            slices.setdefault(current, []).append(part)
    uuids = dict(re.findall(r"^GPU (\d+):.*\(UUID: ([^)\s]+)\)", listing, re.MULTILINE))
    gpus: list[Gpu] = []
    for row in table.splitlines():
        cells = [cell.strip() for cell in row.split(",")]
        if len(cells) == 3 and cells[0].isdecimal():
            index = int(cells[0])
            memory = int(cells[2]) << 20 if cells[2].isdecimal() else None
            uuid = uuids.get(cells[0], "")
            gpus.append(Gpu(index, cells[1], memory, tuple(slices.get(index, ())), uuid))
    if visible is not None:
        gpus = _visible_gpus(gpus, visible)
    return tuple(gpu for gpu in gpus if gpu.memory != 0)


def _visible_gpus(gpus: Sequence[Gpu], visible: str) -> list[Gpu]:
    """Keep the GPUs and slices that are named. As in CUDA, an unknown name ends the list."""
    names = {str(gpu.index): gpu.uuid for gpu in gpus}
    names.update({each.uuid: each.uuid for gpu in gpus for each in gpu.slices})
    chosen = set()
    for word in map(str.strip, visible.split(",")):
        meant = [name for name, uuid in names.items() if word == name or uuid.startswith(word)]
        if not word or len(meant) != 1:
            break
        chosen.update(meant)
    kept = []
    for gpu in gpus:
        if str(gpu.index) in chosen:
            kept.append(gpu)
        elif slices := tuple(each for each in gpu.slices if each.uuid in chosen):
            kept.append(replace(gpu, slices=slices))
    return kept


def read_subnets(routes: str) -> tuple[str, ...]:
    """Return the networks of 198.18.0.0/15 in the contents of /proc/net/route."""
    ours = IPv4Network("198.18.0.0/15")
    found: set[str] = set()
    for line in routes.splitlines()[1:]:
        cells = line.split()
        if len(cells) < 8:
            continue
        address, mask = (int.from_bytes(bytes.fromhex(cells[n])[::-1], "big") for n in (1, 7))
        network = IPv4Network((address, mask.bit_count() if mask else 0), strict=False)
        if network.prefixlen >= ours.prefixlen and network.subnet_of(ours):
            found.add(str(network))
    return tuple(sorted(found))


def why_no_namespaces() -> str:
    """Return why network namespaces cannot be created; "" if they can."""
    if not sys.platform.startswith("linux"):
        return "Network namespaces need Linux."
    add_system_tools()
    if missing := [tool for tool in NAMESPACE_TOOLS if shutil.which(tool) is None]:
        return f"Network namespaces need {' and '.join(missing)} (iproute2, util-linux, procps)."
    if not _succeeds("true"):
        return describe_refusal()
    return ""


def why_no_sites() -> str:
    """Return why network namespaces cannot have NAT and firewalls; "" if they can."""
    if shutil.which("nft") is None:
        return "NAT and firewalls need nft: install nftables."
    strictest = SiteKind(ipv6=True, forgets=True, only_443=True, only_tls=True)
    router = Router(strictest, 1, str(PUBLIC[1]), 0).router_script([])
    if not _succeeds(f"ip link add {DEVICE} type bridge && ip link set {DEVICE} up\n{router}"):
        return "NAT and firewalls need IPv6, Linux 5.16 and nftables 1.0.1 or later."
    return ""


def _succeeds(script: str) -> bool:
    """Return whether a shell script succeeds in a new network namespace."""
    script = f"mount -t tmpfs none /run && {script}"
    command = [*unshare_command(), "sh", "-c", script]
    try:
        run_command(command, timeout=TRY_SECONDS)
    except TestnetError:
        return False
    return True


def _why_no_limits() -> str:
    try:
        hierarchies()
    except Unavailable as error:
        return str(error)
    return ""


def _engine() -> tuple[str, dict[str, Any]]:
    """Return why there is no usable engine, and the engine's description of itself."""
    try:
        client = connect()
    except Unavailable as error:
        return str(error), {}
    try:
        info = client.info()
        return why_unusable(info), info
    except Exception as error:  # noqa: BLE001 - whatever the engine answers, it cannot be used
        return f"The Docker engine does not report its resources: {error}.", {}
    finally:
        client.close()


def cores() -> float:
    """Return the number of cores that this process may use."""
    return float(os.process_cpu_count() or 1)


def _memory() -> int:
    try:
        return os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    except ValueError, OSError:
        return 0


def _subnets() -> tuple[str, ...]:
    return read_subnets(_read("/proc/net/route"))


def _read(path: str) -> str:
    try:
        return Path(path).read_text()
    except OSError:
        return ""


def _gpus() -> tuple[Gpu, ...]:
    if shutil.which("nvidia-smi") is None:
        return ()
    columns = "--query-gpu=index,name,memory.total"
    table = _output_of(["nvidia-smi", columns, "--format=csv,noheader,nounits"])
    visible = os.environ.get("CUDA_VISIBLE_DEVICES")
    return read_gpus(table, _output_of(["nvidia-smi", "-L"]), visible) if table else ()


def _output_of(command: Sequence[str]) -> str:
    try:
        return run_command(command, timeout=TRY_SECONDS)
    except TestnetError:
        return ""  # no driver, so no GPUs


def _mps() -> bool:
    return (Path(os.environ.get("CUDA_MPS_PIPE_DIRECTORY", MPS_PIPES)) / "control").exists()


if __name__ == "__main__":  # for `p2pfl-torrent doctor`: the package may not import the testnet
    sys.stdout.buffer.write(msgspec.json.encode(with_engine(inspect_machine())))
