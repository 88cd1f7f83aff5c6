"""Finds where the symbolic links in a user's folders lead."""

import os
from collections import deque
from collections.abc import Iterable
from contextlib import suppress

from testnet.programs.layout import belongs_to_tool

MAX_ENTRIES = 500_000  # read in one search, the nearest first
MAX_TARGETS = 100  # each needs a mount; beyond this, their folders take their place


def link_targets(folders: Iterable[str], *, hidden: bool) -> list[str]:
    """Return the paths outside these folders that links lead to, also through further links.

    Args:
        hidden: whether to follow names that begin with a dot.
    """
    new = known = {os.path.realpath(folder) for folder in folders}
    targets: set[str] = set()
    while new:
        inside = tuple(os.path.join(folder, "") for folder in known)
        found = {path for path in _search(new, hidden) if not f"{path}/".startswith(inside)}
        while len(found) > MAX_TARGETS:
            depth = max(path.count("/") for path in found)
            found = {os.path.dirname(path) if path.count("/") == depth else path for path in found}
        targets |= found
        new = set(map(os.path.realpath, found)) - known - {"/"}
        known = known | new
    return sorted(targets)


def _search(folders: Iterable[str], hidden: bool) -> set[str]:
    queue, targets, left = deque(sorted(folders)), set[str](), MAX_ENTRIES
    while queue:
        with suppress(OSError), os.scandir(folder := queue.popleft()) as entries:
            for entry in entries:
                if (left := left - 1) < 0:
                    return targets
                if entry.name.startswith(".") and not hidden:
                    continue
                if entry.is_symlink():
                    targets.add(os.path.normpath(os.path.join(folder, os.readlink(entry))))
                elif entry.is_dir() and not belongs_to_tool(entry.path):
                    queue.append(entry.path)
    return targets
