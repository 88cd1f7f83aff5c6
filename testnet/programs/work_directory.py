"""Gives each copy of a program a working directory that looks like the user's.

Relative paths lead to the same contents, and new files stay with the peer. Files are copied, so
that a program can overwrite the results of an earlier run; folders are linked.
"""

from __future__ import annotations

import filecmp
import os
import shutil
from pathlib import Path

COPIED_BYTES = 1 << 30  # for all peers together; the largest files are linked instead
DATA = "data"


def fill(work: Path, source: Path, data: str, room: int) -> None:
    """Create a working directory. A peer that is started again keeps the one that it has.

    Args:
        data: the peer's data, which appears as ``data`` unless it is in a folder of that name.
        room: the most bytes to copy.
    """
    if work.exists():
        return
    fresh = work.with_name(f"{work.name}.new")
    shutil.rmtree(fresh, ignore_errors=True)
    fresh.mkdir(0o700, parents=True)
    entries = {path.name: path for path in source.iterdir()}
    if data and not Path(data).is_relative_to(source / DATA):
        entries[DATA] = Path(data)
    sizes = {name: path.stat().st_size for name, path in entries.items() if _is_copied(path)}
    for name in sorted(entries, key=lambda name: sizes.get(name, 0)):
        if name in sizes and sizes[name] <= room:
            shutil.copy2(entries[name], fresh / name)
            room -= sizes[name]
        else:
            (fresh / name).symlink_to(entries[name])
    fresh.rename(work)


def keep_only_results(work: Path, source: Path) -> None:
    """Remove the links that lead out of a working directory, and the copies that are unchanged."""
    for path in list(work.iterdir()) if work.is_dir() else ():
        original = source / path.name
        if path.is_symlink():
            if path.name == DATA or path.readlink() == original:
                path.unlink()
        elif _is_copied(original) and path.stat().st_mtime == original.stat().st_mtime:
            if filecmp.cmp(path, original):
                path.unlink()


def _is_copied(path: Path) -> bool:
    return not path.name.startswith(".") and os.path.isfile(path) and os.access(path, os.R_OK)
