"""The properties of a run's containers: names, labels, addresses, limits and commands. Pure.

A container starts with a script that waits for its command. So its link can be shaped and measured
first, and if the engine restarts the container, the command runs again.
"""

import hashlib
import re
import shlex
from collections.abc import Iterator, Mapping
from ipaddress import IPv4Address, IPv4Network
from typing import Any

from testnet.backends import (
    BOOTSTRAP,
    NODE_VARIABLE,
    PROBE,
    RUN_VARIABLE,
    ProcessSpec,
    ProcessStatus,
)
from testnet.plans.plan import Limits, Plan
from testnet.processes.cgroups import PERIOD, cpu_quota
from testnet.processes.fork_exit import signed_code

RUN_LABEL = "org.p2pfl.testnet"
NODE_LABEL = "org.p2pfl.testnet.place"
RUN_DIR_MOUNT = "/fleet"
"""Path of the run directory in a container. Each node may write only to its own folder."""

SCRIPTS = "containers"
"""Folder in the run directory with one file per node: the command to run."""

USER = 10001
"""The image's user, for containers that root starts. Others run them as themselves."""

LONGEST_PREFIX = 24

LOG_OPTIONS = {"max-size": "1m", "max-file": "1"}  # small: peers log to the run directory
SHARED_MEMORY = "2g"  # at most; the workers of a DataLoader pass their batches through it

WAIT = 'until [ -e "$0" ]; do sleep 0.2; done; . "$0"'


def node_addresses(plan: Plan) -> dict[str, str]:
    """Return the addresses of all nodes by name."""
    found = {BOOTSTRAP: plan.bootstrap}
    found.update((peer.name, peer.address) for peer in plan.peers)
    if plan.shaping != "none":
        found[PROBE] = str(_free_addresses(plan)[1])
    return found


def network(plan: Plan) -> tuple[str, str, str]:
    """Return the run's subnet, its gateway, and the name of its bridge."""
    return str(_subnet(plan)), str(_free_addresses(plan)[0]), f"p2pfl{_digest(plan.key)}"


def ingress_prefix(run: str) -> str:
    """Return how the names of a run's ifb devices begin. A node's position follows."""
    return f"p2i{_digest(run)}"


def _digest(run: str) -> str:
    """Return a short name for a run, since that of a network device has at most 15 letters."""
    return hashlib.sha256(run.encode()).hexdigest()[:8]


def container_name(run: str, node: str) -> str:
    """Return the name of a node's container, or with the node "" that of the run's network."""
    return f"p2pfl-{run}-{node}" if node else f"p2pfl-{run}"


def docker_labels(run: str, node: str = "") -> dict[str, str]:
    """Return the labels of what belongs to a run, or to one of its nodes."""
    return {RUN_LABEL: run, NODE_LABEL: node} if node else {RUN_LABEL: run}


def settings(plan: Plan, node: str, *, image: str, user: str, congestion: str) -> dict[str, Any]:
    """Return the arguments of ``containers.create``, except network, mounts and GPUs."""
    return {
        "image": image,
        "name": container_name(plan.key, node),
        "hostname": node,
        "labels": docker_labels(plan.key, node),
        "command": ["sh", "-c", WAIT, f"{RUN_DIR_MOUNT}/{SCRIPTS}/{node}"],
        "environment": {RUN_VARIABLE: plan.key, NODE_VARIABLE: node},
        "user": user,
        "init": True,  # as the first process of a container, Python would ignore SIGTERM
        "cap_drop": ["ALL"],
        "security_opt": ["no-new-privileges"],
        "read_only": True,
        "tmpfs": {"/tmp": temporary_options(plan, node)},
        "shm_size": SHARED_MEMORY,
        "sysctls": {"net.ipv4.tcp_congestion_control": congestion} if congestion else {},
        "log_config": {"Type": "json-file", "Config": LOG_OPTIONS},
        **_memory(limits_of(plan, node)),
        "pids_limit": limits_of(plan, node).pids,
    }


def temporary_options(plan: Plan, node: str) -> str:
    """Return the mount options of /tmp. On a GPU, torch loads code that it has compiled there."""
    has_gpu = node not in (BOOTSTRAP, PROBE) and plan.peer(node).gpu is not None
    return "size=64m,mode=1777" + (",exec" if has_gpu else "")


def limits_of(plan: Plan, node: str) -> Limits:
    """Return the planned limits of a node."""
    return Limits() if node in (BOOTSTRAP, PROBE) else plan.peer(node).limits


def limit_settings(limits: Limits) -> dict[str, Any]:
    """Return arguments of ``container.update``. The number of processes cannot be changed later."""
    return {**_cpu(limits.cpus), **_memory(limits)}


def read_limits(host_config: Mapping[str, Any]) -> Limits:
    """Return the limits in the engine's description of a container."""
    quota, period = host_config.get("CpuQuota") or 0, host_config.get("CpuPeriod") or PERIOD
    pids = host_config.get("PidsLimit") or 0
    return Limits(
        cpus=quota / period if quota > 0 else None,
        memory=host_config.get("Memory") or None,
        pids=pids if pids > 0 else None,
    )


def script(process: ProcessSpec, log: str, environment: Mapping[str, str]) -> str:
    """Return the shell script that runs a node's process.

    Args:
        log: path of the log in the container.
    """
    return "".join(_script(process, log, environment))


def status(state: str, description: str, *, has_script: bool) -> ProcessStatus:
    """Return a node's state from the engine's list of containers.

    Args:
        state: "running", "exited" and so on.
        description: the state in words, with the exit code.
        has_script: whether a command was given to the node.
    """
    if not has_script or state == "created":
        return ProcessStatus("absent")
    if state in ("running", "restarting"):
        return ProcessStatus("running")
    if state == "paused":
        return ProcessStatus("frozen")
    found = re.search(r"\((\d+)\)", description)
    if found is None:
        return ProcessStatus("exited")
    return ProcessStatus("exited", signed_code(int(found[1])))


def _script(process: ProcessSpec, log: str, environment: Mapping[str, str]) -> Iterator[str]:
    for name, value in {**process.environment, **environment}.items():
        yield f"export {name}={shlex.quote(value)}\n"
    command = shlex.join(["python", "-m", process.module, *process.arguments])
    yield f"exec {command} </dev/null >>{shlex.quote(log)} 2>&1\n"


def _cpu(cpus: float | None) -> dict[str, int]:
    # Not nano_cpus: the engine would refuse to change the quota later.
    if cpus is None:
        return {"cpu_period": PERIOD, "cpu_quota": -1}
    quota, period = cpu_quota(cpus)
    return {"cpu_period": period, "cpu_quota": quota}


def _memory(limits: Limits) -> dict[str, int]:
    if limits.memory is None:
        return {}
    return {"mem_limit": limits.memory, "memswap_limit": limits.memory}  # equal, so no swap


def _subnet(plan: Plan) -> IPv4Network:
    """Return the smallest subnet, at most a /24, with all addresses and two free ones."""
    addresses = _addresses(plan)
    for prefix in range(LONGEST_PREFIX, 7, -1):
        subnet = IPv4Network((addresses[0], prefix), strict=False)
        taken = {subnet.network_address, subnet.broadcast_address, *addresses}
        if addresses[-1] in subnet and subnet.num_addresses - len(taken) >= 2:
            return subnet
    raise ValueError(f"{addresses[0]} and {addresses[-1]} are in no subnet")


def _free_addresses(plan: Plan) -> list[IPv4Address]:
    """Return the two highest free addresses, for the gateway and the probe."""
    subnet, taken = _subnet(plan), set(_addresses(plan))
    spare: list[IPv4Address] = []
    number = int(subnet.broadcast_address) - 1
    while len(spare) < 2:
        if (address := IPv4Address(number)) not in taken:
            spare.append(address)
        number -= 1
    return spare


def _addresses(plan: Plan) -> list[IPv4Address]:
    return sorted(IPv4Address(text) for text in (plan.bootstrap, *(p.address for p in plan.peers)))
