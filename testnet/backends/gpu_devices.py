"""The arguments that give a container a GPU, and let it keep the GPU when its limits change.

NVIDIA's hook adds a GPU's device nodes without the engine's knowledge. Each update of a running
container then takes away the right to open them (nvidia-container-toolkit, issue 138), unless the
engine was given these nodes too.
"""

import re
from contextlib import suppress
from pathlib import Path
from typing import Any

from testnet.network.command import run_command
from testnet.plans.plan import GpuShare
from testnet.testnet_errors import BackendError

DEV = Path("/dev")
PROC = Path("/proc")
WSL_NODE = "dxg"  # the only device node of all GPUs there
MEMORY_NODES = ("nvidia-uvm", "nvidia-uvm-tools")


def gpu_settings(share: GpuShare | None) -> dict[str, Any]:
    """Return the arguments of ``containers.create`` for a share of a GPU."""
    if share is None:
        return {}
    import docker

    request = docker.types.DeviceRequest(device_ids=[share.device], capabilities=[["gpu"]])
    if (DEV / WSL_NODE).exists():
        return {"device_requests": [request], "devices": [str(DEV / WSL_NODE)]}
    nodes = ["nvidiactl", *_memory_nodes()]
    rules = []
    if share.device.isdecimal():
        nodes.append(f"nvidia{_minor_number(int(share.device))}")
    else:
        # Only the hook knows the nodes of a MIG slice. These rules allow all nodes of the driver,
        # but the container has only the hook's, and may not create others.
        rules = [f"c {major}:* rw" for major in _major_numbers()]
    return {
        "device_requests": [request],
        "devices": [str(DEV / node) for node in nodes],
        "device_cgroup_rules": rules,
    }


def _memory_nodes() -> list[str]:
    """Return the nodes of unified memory, which the driver creates only at their first use."""
    if not (DEV / MEMORY_NODES[0]).exists():
        with suppress(BackendError):  # a peer that then finds no GPU says so
            run_command(["nvidia-modprobe", "-u", "-c=0"])
    return [node for node in MEMORY_NODES if (DEV / node).exists()]


def _minor_number(index: int) -> int:
    """Return the number in a GPU's node, which may differ from its place on the PCI bus."""
    files = sorted((PROC / "driver/nvidia/gpus").glob("*/information"))
    with suppress(IndexError, OSError):
        if found := re.search(r"^Device Minor:\s*(\d+)", files[index].read_text(), re.MULTILINE):
            return int(found[1])
    return index


def _major_numbers() -> list[str]:
    """Return the major numbers of the nodes of GPUs and of their slices."""
    try:
        listed = (PROC / "devices").read_text()
    except OSError:
        return []
    pattern = r"^ *(\d+) nvidia(?:-frontend|-caps)?$"
    return sorted(set(re.findall(pattern, listed, re.MULTILINE)))
