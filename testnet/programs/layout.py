"""Plans a peer's private version of the user's files.

Every folder is created, and small files are copied. Any other file shows through from an overlay's
lower layer, or else is linked. Paths are strings here, since there may be millions.
"""

import heapq
import os
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache
from itertools import accumulate

COPIED_BYTES = 1 << 30  # for all peers together; the smallest files are copied first
MAX_ENTRIES = 2000  # in the subfolders whose files are copied; the least crowded come first
MAX_BEHIND_LINK = 200_000  # entries; a user's link to a larger folder leads to the original
DATA = "data"

WORK = "work"
"""In a peer's folder: its version of the user's working directory."""

CHANGED = "changed"
"""In a peer's folder: what it has written to other covered folders, under their absolute paths."""


@dataclass(frozen=True, slots=True)
class Source:
    """The files that a peer is to see.

    Attributes:
        directory: the user's working directory.
        data: the peer's data, which appears as ``data`` unless it is in a folder of that name.
        room: the most bytes to copy.
        runs: the folder of all runs, which is left out.
        covered: the folders that have overlays.
        is_listed: whether a program may search it. If not, a crowded folder is a single link.
    """

    directory: str
    data: str = ""
    room: int = 0
    runs: str = ""
    covered: Sequence[str] = ()
    is_listed: bool = True

    @property
    def has_own_data(self) -> bool:
        """Whether ``data`` is something else than in the user's directory."""
        return bool(self.data) and not is_within(self.data, os.path.join(self.directory, DATA))

    def is_covered(self, path: str) -> bool:
        """Whether an overlay protects a path."""
        return any(is_within(path, folder) for folder in self.covered)


@dataclass(slots=True)
class Layout:
    """Entries by their paths in a peer's folder.

    Attributes:
        folders, copies, links: each with its original.
        aliases: links to other entries.
        roots: the working directory and the data, with their originals.
        linked_folders: the user's links to outer folders, with the peer's versions of those.
        incomplete: the folders that need an overlay to show all of their contents.
    """

    folders: dict[str, str] = field(default_factory=dict)
    copies: dict[str, str] = field(default_factory=dict)
    links: dict[str, str] = field(default_factory=dict)
    aliases: dict[str, str] = field(default_factory=dict)
    roots: dict[str, str] = field(default_factory=dict)
    linked_folders: dict[str, str] = field(default_factory=dict)
    incomplete: set[str] = field(default_factory=set)


def plan_layout(source: Source, name: str = WORK) -> Layout:
    """Return the layout of a working directory with this name."""
    return _Planner(source, name).plan()


def linked_name(name: str) -> str:
    """Return the folder for the outer folders that links lead to, if they have no overlays."""
    return f"{name}.linked"


def is_within(path: str, folder: str) -> bool:
    """Return whether a path is a folder, or inside it."""
    return f"{path}/".startswith(f"{folder.rstrip('/')}/")


def belongs_to_tool(folder: str) -> bool:
    """Return whether a folder is a repository's history or a Python environment."""
    marks = f"{folder}/pyvenv.cfg", f"{folder}/conda-meta"
    return os.path.basename(folder) == ".git" or any(map(os.path.exists, marks))


@dataclass(order=True, slots=True)
class _Folder:
    cost: int  # the number of its entries, and of those of the folders that lead to it
    name: str
    entries: list[os.DirEntry[str]]
    is_covered: bool
    may_copy: bool


class _Planner:
    def __init__(self, source: Source, name: str) -> None:
        self._source = source
        self._name = name
        self._directory = os.path.realpath(source.directory)
        self._layout = Layout(folders={name: self._directory}, roots={name: self._directory})
        self._waiting: list[_Folder] = []  # a heap
        self._files: list[tuple[int, str, str, bool]] = []  # size, name, original, shows through
        self._real_folder = cache(os.path.realpath)

    def plan(self) -> Layout:
        is_covered = self._source.is_covered(self._directory)
        top = _Folder(0, self._name, list(os.scandir(self._directory)), is_covered, may_copy=True)
        if self._source.has_own_data:
            top.entries = [entry for entry in top.entries if entry.name != DATA]
            self._add_data(top)
        self._add_entries(top)
        left = MAX_ENTRIES
        while self._waiting:
            folder = heapq.heappop(self._waiting)
            folder.may_copy &= len(folder.entries) <= left
            if folder.may_copy:
                left -= len(folder.entries)
            if folder.may_copy or self._source.is_listed:
                self._add_entries(folder)
            else:
                self._refer(folder.name, self._layout.folders.pop(folder.name), folder.is_covered)
        self._choose_copies()
        return self._layout

    def _choose_copies(self) -> None:
        room = self._source.room
        for size, name, path, shows_through in sorted(self._files):
            room -= size
            if room >= 0:
                self._layout.copies[name] = path
            else:
                self._refer(name, path, shows_through)

    def _add_data(self, top: _Folder) -> None:
        name = f"{self._name}/{DATA}"
        path = os.path.realpath(self._source.data)
        if self._name_of(path) is None and _can_recreate(path):
            self._layout.roots[name] = path
            self._add_folder(name, path, top, self._source.is_covered(path))
        else:
            self._add_link(name, path, top)

    def _add_entries(self, folder: _Folder) -> None:
        for entry in folder.entries:
            name = f"{folder.name}/{entry.name}"
            if entry.path == self._source.runs:
                if folder.is_covered:  # an empty folder keeps it from showing through
                    self._layout.folders[name] = entry.path
            elif entry.is_symlink():
                self._add_link(name, self._target_of(entry.path), folder)
            elif entry.is_dir() and _can_recreate(entry.path):
                self._add_folder(name, entry.path, folder, folder.is_covered)
            else:
                self._add_file(name, entry.path, folder, folder.is_covered)

    def _add_folder(self, name: str, path: str, parent: _Folder, is_covered: bool) -> None:
        if name in self._layout.folders:
            return
        try:
            entries = list(os.scandir(path))
        except OSError:
            self._refer(name, path, is_covered)
            return
        self._layout.folders[name] = path
        folder = _Folder(parent.cost + len(entries), name, entries, is_covered, parent.may_copy)
        heapq.heappush(self._waiting, folder)

    def _add_file(self, name: str, path: str, parent: _Folder, shows_through: bool) -> None:
        if parent.may_copy and os.path.isfile(path) and os.access(path, os.R_OK):
            with suppress(FileNotFoundError):  # another program has just deleted it
                self._files.append((os.path.getsize(path), name, path, shows_through))
        else:
            self._refer(name, path, shows_through)

    def _add_link(self, name: str, target: str, parent: _Folder) -> None:
        if target == self._source.runs:
            return
        if other := self._name_of(target):
            self._layout.aliases[name] = other
        elif _can_recreate(target) and not _is_huge(target):
            is_covered = self._source.is_covered(target)
            other = (CHANGED if is_covered else linked_name(self._name)) + target
            self._add_folder(other, target, parent, is_covered)
            self._layout.linked_folders[name] = other
            if is_covered:
                self._layout.links[name] = target
            else:
                self._layout.aliases[name] = other
        else:
            self._add_file(name, target, parent, shows_through=False)

    def _refer(self, name: str, path: str, shows_through: bool) -> None:
        """Let a name lead to the original."""
        if not shows_through:
            self._layout.links[name] = path
            return
        while name and name not in self._layout.roots:
            name = name.rpartition("/")[0]
            if name in self._layout.incomplete:
                return
            self._layout.incomplete.add(name)

    def _name_of(self, path: str) -> str | None:
        """Return the entry for an original in the user's directory or the data; else None."""
        is_hidden = self._source.has_own_data and is_within(path, f"{self._directory}/{DATA}")
        for name, original in self._layout.roots.items():
            if is_within(path, original) and not (is_hidden and name == self._name):
                return name + path[len(original.rstrip("/")) :]
        return None

    def _target_of(self, link: str) -> str:
        """Return ``realpath(link)``, but quickly if many links lead into one folder."""
        folder, name = os.path.split(os.path.join(os.path.dirname(link), os.readlink(link)))
        target = os.path.normpath(os.path.join(self._real_folder(folder), name))
        return os.path.realpath(target) if os.path.islink(target) else target


def _can_recreate(path: str) -> bool:
    return os.path.isdir(path) and os.access(path, os.R_OK | os.X_OK) and not belongs_to_tool(path)


def _is_huge(folder: str) -> bool:
    counts = (len(folders) + len(files) for _, folders, files in os.walk(folder))
    return any(total > MAX_BEHIND_LINK for total in accumulate(counts))
