"""Refuses virtual fleets that cannot fit into the memory."""

from contextlib import suppress
from pathlib import Path

import psutil

from p2pfl_torrent.wording import counted
from testnet import units
from testnet.plans.plan import Plan
from testnet.testnet_errors import Unavailable

SHARED_BYTES = 400_000_000  # of the launcher, and of the modules that all nodes share
NODE_BYTES = 45_000_000  # that a node has of its own, with a tiny model and no data
GROUP_LIMITS = ("/sys/fs/cgroup/memory.max", "/sys/fs/cgroup/memory/memory.limit_in_bytes")


def least_memory(plan: Plan) -> int:
    """Return the bytes that a virtual fleet needs at least, without its models and data."""
    return SHARED_BYTES + NODE_BYTES * (len(plan.peers) + 1)


def available_memory() -> int:
    """Return the bytes that new processes can use here, also in a container."""
    available = int(psutil.virtual_memory().available)
    for file in GROUP_LIMITS:
        with suppress(OSError, ValueError):  # there is no such group, or it has no limit
            available = min(available, int(Path(file).read_text()))
    return available


def check_memory(plan: Plan, available: int, jobs: int = 1) -> None:
    """Raise Unavailable if so many fleets of a plan cannot run at the same time."""
    needed = least_memory(plan)
    if jobs * needed <= available:
        return
    figures = (
        f"A virtual fleet of {counted(len(plan.peers), 'peer')} needs at least {_rounded(needed)} "
        f"of memory, and {_rounded(available)} are available"
    )
    if needed <= available:
        raise Unavailable(f"{figures}: lower --jobs from {jobs} to {available // needed}.")
    fitting = max(0, (available - SHARED_BYTES) // NODE_BYTES - 1)
    raise Unavailable(f"{figures}: use at most {counted(fitting, 'peer')}, or a larger machine.")


def _rounded(size: int) -> str:
    return units.size(int(float(f"{size:.2g}")))
