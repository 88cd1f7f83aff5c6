"""Gives each copy of a program a working directory that looks like the user's.

Relative paths lead to the same contents, and changes stay with the peer. Small files and folders
are copied. The rest is linked, and protected by ``overlays`` or by a container's read-only mounts.
"""

from __future__ import annotations

import heapq
import json
import os
import shutil
import stat
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import islice
from pathlib import Path

COPIED_BYTES = 1 << 30  # for all peers together; the largest files are linked instead
MAX_ENTRIES = 2000  # in each peer's subfolders; the most crowded folders are linked instead
DATA = "data"


@dataclass(slots=True)
class Layout:
    """The entries of a working directory, by their relative paths.

    Attributes:
        copies, links: each with its original.
        aliases: links to other entries.
    """

    folders: list[Path] = field(default_factory=list)
    copies: dict[Path, Path] = field(default_factory=dict)
    links: dict[Path, Path] = field(default_factory=dict)
    aliases: dict[Path, Path] = field(default_factory=dict)


def plan_layout(source: Path, data: str, room: int, runs: str = "") -> Layout:
    """Decide what is copied. Crowded folders are not read to their end.

    Args:
        data: the peer's data, which appears as ``data`` unless it is in a folder of that name.
        room: the most bytes to copy.
        runs: the folder of all runs, which is left out.
    """
    entries = {Path(path.name): path for path in source.iterdir()}
    if has_own_data := bool(data) and not Path(data).is_relative_to(source / DATA):
        entries[Path(DATA)] = Path(data)
    layout, source = Layout(), source.resolve()
    seen: dict[Path, Path] = {}
    files: list[tuple[int, Path]] = []
    folders: list[tuple[int, Path, list[str]]] = []  # a heap

    def add(name: Path, path: Path, cost: int) -> None:
        if os.path.islink(path) or not cost:
            path = Path(os.path.realpath(path))
        if str(path) == runs:
            return
        is_hidden = has_own_data and path.is_relative_to(source / DATA)
        is_inside = path.is_relative_to(source) and not is_hidden
        if (
            first := path.relative_to(source) if is_inside else seen.setdefault(path, name)
        ) != name:
            layout.aliases[name] = first
            return
        layout.links[name] = path
        with suppress(OSError):  # what cannot be read stays a link
            if path.is_file() and os.access(path, os.R_OK):
                files.append((path.stat().st_size, name))
            elif path.is_dir() and not belongs_to_tool(path):
                with os.scandir(path) as found:
                    names = [entry.name for entry in islice(found, MAX_ENTRIES + 1)]
                heapq.heappush(folders, (cost + len(names), name, names))

    for name, path in sorted(entries.items()):
        add(name, path, 0)
    left = MAX_ENTRIES
    while folders:
        cost, name, names = heapq.heappop(folders)
        if len(names) <= left:
            left -= len(names)
            layout.folders.append(name)
            path = layout.links.pop(name)
            for each in sorted(names):
                add(name / each, path / each, cost)
    for size, name in sorted(files):
        if (room := room - size) >= 0:
            layout.copies[name] = layout.links.pop(name)
    return layout


def belongs_to_tool(folder: Path) -> bool:
    """Return whether a folder is a repository's history or a Python environment."""
    marks = folder / "pyvenv.cfg", folder / "conda-meta"
    return folder.name == ".git" or any(map(os.path.exists, marks))


def fill(work: Path, source: Path, data: str, room: int, runs: str = "") -> None:
    """Create a working directory as ``plan_layout`` decides. A restarted peer keeps its own."""
    if work.exists():
        return
    layout = plan_layout(source, data, room, runs)
    fresh = work.with_suffix(".new")
    shutil.rmtree(fresh, ignore_errors=True)
    fresh.mkdir(0o700, parents=True)
    for name in layout.folders:
        (fresh / name).mkdir()
    for name, original in layout.copies.items():
        with suppress(FileNotFoundError):  # another program has just deleted it
            shutil.copy2(original, fresh / name)
    for name, original in layout.links.items():
        (fresh / name).symlink_to(original)
    for name, other in layout.aliases.items():
        (fresh / name).symlink_to(os.path.relpath(other, name.parent))
    work.with_suffix(".json").write_text(json.dumps(_stamps(fresh)))
    fresh.rename(work)


def keep_only_results(work: Path) -> None:
    """Remove what ``fill`` has created, unless the program has changed it."""
    if work.is_symlink() or not (record := work.with_suffix(".json")).exists():
        return
    created = json.loads(record.read_text() or "{}")
    for name, stamp in _stamps(work).items():
        if created.get(name) == stamp:
            with suppress(OSError):  # a folder that has results
                (os.unlink if stamp else os.rmdir)(work / name)
    record.unlink()


def _stamps(work: Path) -> dict[str, list[int]]:
    """Return each file's size and time of change, and after a folder's files, [] for it."""
    stamps = {}
    for parent, folders, files in os.walk(work, topdown=False):
        for path in (Path(parent, name) for name in (*files, *folders)):
            status = path.lstat()
            stamp = [] if stat.S_ISDIR(status.st_mode) else [status.st_size, status.st_mtime_ns]
            stamps[str(path.relative_to(work))] = stamp
    return stamps
