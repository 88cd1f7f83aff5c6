"""Checks the average that a process has. Needs only numpy, as some systems have other packages."""

from __future__ import annotations

from typing import Any

import numpy as np

from benchmarks.systems.child import SystemTask

TOLERANCE = 1e-5  # systems add float32 values in different orders
TILE = 1 << 20  # values at a time: all processes check at once, and must fit into memory


def is_mean(task: SystemTask, values: Any) -> bool:
    """Return whether an array is the average of all updates."""
    updates = [np.memmap(task.update(index), np.float32, "r") for index in range(task.peers)]
    if values.size != updates[0].size:
        return False
    for begin in range(0, values.size, TILE):
        tile = slice(begin, begin + TILE)
        mean = np.mean([update[tile] for update in updates], axis=0, dtype=np.float64)
        if not np.abs(values[tile] - mean).max() < TOLERANCE:
            return False
    return True
