"""Limits cores, memory and processes with the kernel's control groups, version 1 or 2.

Each run has a group, and in it one for each node. Version 2 was only tested with an imitation of
the kernel's files.
"""

import math
import os
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from testnet.plans.plan import Limits
from testnet.testnet_errors import BackendError, Unavailable

PERIOD = 20_000  # microseconds: with longer ones, a slow peer would run and stop noticeably
LEAST_QUOTA = 1_000  # microseconds: the kernel's minimum
CONTROLLERS = ("cpu", "memory", "pids")
PREFIX = "p2pfl-testnet-"
PROCESSES = "cgroup.procs"
UNLIMITED = 1 << 62  # bytes: version 1 reports a larger number if there is no limit
REMOVE_SECONDS = 5.0  # for which a killed process may still belong to its group


@dataclass(frozen=True, slots=True)
class Hierarchies:
    """Where this user may create groups.

    Attributes:
        parents: the folder of each controller; in version 2 they are all the same.
    """

    version: int
    parents: dict[str, Path]


def hierarchies(mounts: str | None = None, own: str | None = None) -> Hierarchies:
    """Find out where this user may create groups.

    Args:
        mounts: contents of /proc/self/mountinfo.
        own: contents of /proc/self/cgroup.

    Raises:
        Unavailable: nowhere; the message says why.
    """
    mounts = Path("/proc/self/mountinfo").read_text() if mounts is None else mounts
    own = Path("/proc/self/cgroup").read_text() if own is None else own
    found = _version_1(mounts)
    if found is None:
        found = _version_2(mounts, own)
    if found is None:
        raise Unavailable(
            "Cores and memory cannot be limited: this user may not create control groups (root "
            "may, and any user in `systemd-run --user --scope`)."
        )
    if not all(os.access(folder, os.W_OK) for folder in found.parents.values()):
        raise Unavailable(
            "Cores and memory cannot be limited: the control groups belong to another user. "
            "Root may use them."
        )
    return found


class Cgroups:
    """The control groups of one run.

    Methods raise BackendError if the system refuses.
    """

    def __init__(self, run: str, where: Hierarchies) -> None:
        self._where = where
        self._folders = {name: path / f"{PREFIX}{run}" for name, path in where.parents.items()}

    def make(self, node: str, limits: Limits) -> list[Path]:
        """Create a node's groups without a limit of cores, and return the files to enter them."""
        try:
            for name, folder in self._folders.items():
                folder.mkdir(exist_ok=True)
                if self._where.version == 2:
                    (folder / "cgroup.subtree_control").write_text(f"+{name}")
                (folder / node).mkdir(exist_ok=True)
        except OSError as error:
            raise BackendError(f"{node} gets no control group: {error}") from error
        self.set_limits(node, Limits(memory=limits.memory, pids=limits.pids))
        return sorted({folder / node / PROCESSES for folder in self._folders.values()})

    def set_limits(self, node: str, limits: Limits) -> None:
        """Set a node's limits, and remove those that are None."""
        folders = {name: folder / node for name, folder in self._folders.items()}
        if not all(folder.is_dir() for folder in folders.values()):
            raise BackendError(f"{node} has no control group: it was not started.")
        for name, lines in (_version_1_files if self._where.version == 1 else _version_2_files)(
            limits
        ).items():
            for file, value in lines:
                self._write(node, folders[name] / file, value)

    def read_limits(self, node: str) -> Limits:
        """Return a node's limits."""
        folders = {name: folder / node for name, folder in self._folders.items()}
        try:
            if self._where.version == 1:
                quota = (folders["cpu"] / "cpu.cfs_quota_us").read_text().strip()
                period = (folders["cpu"] / "cpu.cfs_period_us").read_text().strip()
                memory = (folders["memory"] / "memory.limit_in_bytes").read_text().strip()
            else:
                quota, period = (folders["cpu"] / "cpu.max").read_text().split()
                memory = (folders["memory"] / "memory.max").read_text().strip()
            pids = (folders["pids"] / "pids.max").read_text().strip()
        except OSError as error:
            raise BackendError(f"{node} has no control group: {error}") from error
        return Limits(
            cpus=None if quota in ("max", "-1") else int(quota) / int(period),
            memory=None if memory == "max" or int(memory) >= UNLIMITED else int(memory),
            pids=None if pids == "max" else int(pids),
        )

    def remove(self) -> None:
        """Remove the run's groups, which must be empty."""
        end = time.monotonic() + REMOVE_SECONDS
        for folder in set(self._folders.values()):
            if folder.is_dir():
                for node in [path for path in folder.iterdir() if path.is_dir()]:
                    _remove(node, end)
                _remove(folder, end)

    def _write(self, node: str, file: Path, value: str) -> None:
        try:
            file.write_text(value)
        except FileNotFoundError:
            if "sw" not in file.name:  # some kernels do not limit swap
                raise BackendError(f"{node} cannot be limited: there is no {file}.") from None
        except OSError as error:
            raise BackendError(
                f"{node} cannot be limited: writing {value} to {file} failed ({error.strerror})."
            ) from error


def runs(where: Hierarchies) -> set[str]:
    """Return the keys of the runs that have groups."""
    return {
        path.name.removeprefix(PREFIX)
        for parent in where.parents.values()
        for path in parent.glob(f"{PREFIX}*")
    }


def cpu_quota(cpus: float) -> tuple[int, int]:
    """Return a quota and its period, which is longer if the quota would be below the minimum."""
    period = max(PERIOD, math.ceil(LEAST_QUOTA / cpus))
    return max(LEAST_QUOTA, round(cpus * period)), period


def _version_1_files(limits: Limits) -> dict[str, list[tuple[str, str]]]:
    memory = -1 if limits.memory is None else limits.memory
    swap = "memory.memsw.limit_in_bytes"  # memory and swap; must never be below memory alone
    quota, period = (-1, PERIOD) if limits.cpus is None else cpu_quota(limits.cpus)
    return {
        "cpu": [
            ("cpu.cfs_period_us", str(period)),
            ("cpu.cfs_quota_us", str(quota)),
        ],
        "memory": [(swap, "-1"), ("memory.limit_in_bytes", str(memory)), (swap, str(memory))],
        "pids": [("pids.max", "max" if limits.pids is None else str(limits.pids))],
    }


def _version_2_files(limits: Limits) -> dict[str, list[tuple[str, str]]]:
    quota, period = ("max", PERIOD) if limits.cpus is None else cpu_quota(limits.cpus)
    memory = "max" if limits.memory is None else str(limits.memory)
    return {
        "cpu": [("cpu.max", f"{quota} {period}")],
        "memory": [
            ("memory.max", memory),
            ("memory.swap.max", "max" if limits.memory is None else "0"),
        ],
        "pids": [("pids.max", "max" if limits.pids is None else str(limits.pids))],
    }


def _mounted(mounts: str, kind: str) -> list[tuple[Path, Sequence[str]]]:
    """Return where file systems of a kind are mounted, and with which options."""
    found: list[tuple[Path, Sequence[str]]] = []
    for line in mounts.splitlines():
        before, _, after = line.partition(" - ")
        words = after.split()
        if words and words[0] == kind:
            found.append((Path(before.split()[4]), words[-1].split(",")))
    return found


def _version_1(mounts: str) -> Hierarchies | None:
    """Return the top of each controller's hierarchy, as container engines use it."""
    parents = {
        name: path
        for path, options in _mounted(mounts, "cgroup")
        for name in CONTROLLERS
        if name in options
    }
    return Hierarchies(1, parents) if set(parents) == set(CONTROLLERS) else None


def _version_2(mounts: str, own: str) -> Hierarchies | None:
    """Return the topmost group that this user may write to and that can limit its subgroups."""
    for mount, _ in _mounted(mounts, "cgroup2"):
        below = next((line[3:] for line in own.splitlines() if line.startswith("0::")), "/")
        folder = mount
        for part in ("", *Path(below).parts[1:]):
            folder = folder / part
            if os.access(folder, os.W_OK) and os.access(folder / PROCESSES, os.W_OK):
                if _can_limit_subgroups(folder):
                    return Hierarchies(2, dict.fromkeys(CONTROLLERS, folder))
    return None


def _can_limit_subgroups(folder: Path) -> bool:
    """Return whether a group can limit its subgroups, after enabling it if necessary."""
    control = folder / "cgroup.subtree_control"
    try:
        if set(CONTROLLERS) <= set(control.read_text().split()):
            return True
        if not set(CONTROLLERS) <= set((folder / "cgroup.controllers").read_text().split()):
            return False
        control.write_text(" ".join(f"+{name}" for name in CONTROLLERS))
    except OSError:
        return False  # usually because the group has processes of its own
    return True


def _remove(folder: Path, end: float) -> None:
    while True:
        try:
            folder.rmdir()
        except FileNotFoundError:
            return
        except OSError as error:
            if time.monotonic() > end:
                raise BackendError(f"The control group {folder} is still in use.") from error
            time.sleep(0.02)
