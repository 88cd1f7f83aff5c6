"""Reads the limit that a container or a service sets on this process's processor time."""

from __future__ import annotations

import math
from contextlib import suppress
from functools import cache
from pathlib import Path, PurePosixPath

_QUOTA_FILES = {"": ("cpu.max",), "cpu": ("cpu.cfs_quota_us", "cpu.cfs_period_us")}
"""The files with the quota and its period, by the controller's name: version 2 has none."""


@cache
def cpu_quota(root: Path = Path("/")) -> float:
    """Return the lowest quota of this process's control groups, in cores; infinity without one."""
    quota = math.inf
    with suppress(OSError, ValueError):  # only Linux has them
        for line in (root / "proc/self/cgroup").read_text(encoding="utf-8").splitlines():
            _, controllers, name = line.split(":", 2)
            group = PurePosixPath(name.lstrip("/"))
            for controller in _QUOTA_FILES.keys() & controllers.split(","):
                for level in (group, *group.parents):  # a container sees its own group as the top
                    folder = root / "sys/fs/cgroup" / controller / level
                    quota = min(quota, _read_quota(folder, _QUOTA_FILES[controller]))
    return quota


def _read_quota(folder: Path, names: tuple[str, ...]) -> float:
    try:
        text = " ".join((folder / name).read_text(encoding="ascii") for name in names)
        quota, period = map(int, text.split())
    except (OSError, ValueError):  # no such group, or the word "max"
        return math.inf
    return quota / period if quota > 0 and period > 0 else math.inf
