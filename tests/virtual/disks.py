"""Follows what a directory has synced, and builds the states that a power cut can leave of it.

The rules are those of POSIX. A file's bytes are safe once the file is synced. A new, renamed or
deleted name is safe once its directory is synced. Any other change may be lost, in any order.
"""

import os
import random
import shutil
import sqlite3
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from tests.virtual.cases import Loss

PAGE = 4096
DATABASE = "chunks.sqlite"
FULL = 2  # SQLite's number for that value of ``synchronous``

State = dict[Path, bytes]
"""The files of a directory, by their relative paths."""


@dataclass(eq=False)
class _Node:
    """A file or a directory. Its descriptor keeps it readable, and its inode's number in use."""

    descriptor: int
    is_directory: bool
    synced_bytes: bytes = b""
    synced_names: dict[str, _Node] = field(default_factory=dict)

    def read(self) -> bytes:
        return os.pread(self.descriptor, os.fstat(self.descriptor).st_size, 0)


class Disk:
    """One directory with all that is below it. What it has at first counts as synced."""

    def __init__(self, root: Path) -> None:
        self.root = root.resolve()
        self._nodes: dict[int, _Node] = {}
        for path in [self.root, *self.root.rglob("*")]:
            self.sync(path)

    def sync(self, path: Path) -> None:
        """Record that a file or a directory is on the disk as it is now."""
        node = self._node(path)
        if node.is_directory:
            node.synced_names = self._names(node)
        else:
            node.synced_bytes = node.read()

    def after_cut(self, loss: Loss, rng: random.Random) -> State:
        """Return a state that a power cut at this moment can leave."""
        state: State = {}
        folders = [(Path(), self._node(self.root))]
        for folder, directory in folders:
            current = self._names(directory)
            for name in sorted({*current, *directory.synced_names}):
                is_lost = loss == "everything" or (loss == "some" and rng.random() < 0.5)
                node = (directory.synced_names if is_lost else current).get(name)
                if node is not None and node.is_directory:
                    folders.append((folder / name, node))
                elif node is not None:
                    # SQLite syncs this file whenever it has written to it.
                    state[folder / name] = (
                        node.read() if name == DATABASE else _left_of(node, loss, rng)
                    )
        return state

    def _node(self, path: Path | str, parent: int | None = None) -> _Node:
        inode = os.stat(path, dir_fd=parent).st_ino
        if inode not in self._nodes:
            descriptor = os.open(path, os.O_RDONLY, dir_fd=parent)
            self._nodes[inode] = _Node(descriptor, os.path.isdir(descriptor))
        return self._nodes[inode]

    def _names(self, directory: _Node) -> dict[str, _Node]:
        descriptor = directory.descriptor
        return {name: self._node(name, descriptor) for name in os.listdir(descriptor)}


def _left_of(file: _Node, loss: Loss, rng: random.Random) -> bytes:
    new = file.read()
    old = file.synced_bytes
    if loss != "some":
        return new if loss == "nothing" else old
    padded = old.ljust(len(new), b"\0")  # the length may reach the disk before the bytes
    pages = (rng.choice([padded, new])[at : at + PAGE] for at in range(0, len(new), PAGE))
    return rng.choice([old, new, padded, b"".join(pages)])


def write_state(state: State, root: Path) -> None:
    """Replace the files of a directory."""
    shutil.rmtree(root)
    for path, data in state.items():
        (root / path).parent.mkdir(0o700, parents=True, exist_ok=True)
        (root / path).touch(0o600)
        (root / path).write_bytes(data)


def watch_syncs(on_sync: Callable[[list[Path]], None]) -> None:
    """Call a function before each sync of this process, with the paths that it makes safe.

    Python cannot see SQLite's syncs, so they are inferred from its settings. A commit that syncs
    nothing is reported too, with no paths.
    """

    class Connection(sqlite3.Connection):
        def __init__(self, path: Path, **options: object) -> None:
            super().__init__(path, **options)
            self._log = Path(f"{path}-wal").resolve()
            self._is_log_new = True

        def execute(self, statement: str, *values: object) -> sqlite3.Cursor:
            cursor = super().execute(statement, *values)
            if statement == "COMMIT" and self._log.exists():
                (level,) = super().execute("PRAGMA synchronous").fetchone()
                paths = [self._log] if level >= FULL else []
                if self._is_log_new:
                    self._is_log_new = False
                    paths.append(self._log.parent)
                on_sync(paths)
            return cursor

        def close(self) -> None:
            if self._log.exists():
                on_sync([self._log])
            super().close()

    def sync(descriptor: int) -> None:
        on_sync([Path(os.readlink(f"/proc/self/fd/{descriptor}"))])

    os.fsync = os.fdatasync = sync
    sqlite3.connect = partial(sqlite3.connect, factory=Connection)
