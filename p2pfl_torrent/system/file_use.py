"""Records which files this process reads and writes, by Python's audit events.

The record begins when the package is imported. It lacks the files that compiled code or another
process opens, such as those of ``torch.save``.
"""

import os
import re
import stat
import sys
import time
from collections.abc import Callable, Collection
from contextlib import suppress
from typing import Any

MAX_FILES = 4096  # of each kind that are recorded; a data set may have millions
MAX_DESCRIPTOR = 256  # logs are opened early, and so have low numbers

_WRITES = os.O_WRONLY | os.O_RDWR
_WRITTEN_ARGUMENT = {
    "open": 0, "os.remove": 0, "shutil.rmtree": 0, "os.rename": 1, "os.link": 1, "os.symlink": 1,
}  # fmt: skip
_STANDARD_LIBRARY = os.path.dirname(os.__file__ or sys.prefix) + os.sep
_NO_INPUT = re.compile(
    r"^/(proc|sys|dev)/|\.pyc$|(-packages|[/\\]\.(cache|git))[/\\]"
    r"|[/\\](p2pfl-torrent-[0-9a-f]{8}-\w+|sites-[0-9a-f]{8})[/\\]"  # this package's own state
)


class FileUse:
    """The absolute paths that one process has used.

    Attributes:
        began: the time at which the record began, or the process was forked.
        read: the time of the last attempt to read each file, apart from those of libraries.
        written: the files and directories that it has written, replaced or deleted.
    """

    def __init__(self) -> None:
        self.began = time.time()
        self.read: dict[str, float] = {}
        self.written: set[str] = set()
        self._watched: set[str] = set()  # the files that listeners wait for, and their directories
        self._listeners: dict[Callable[[], None], set[str]] = {}

    def begin_in_child(self) -> None:
        """Let a forked child treat what its parent has written as any other file."""
        self.began = time.time()
        self.written = set()
        self._watched = set()
        self._listeners = {}

    def note(self, event: str, arguments: tuple[Any, ...]) -> None:
        """Handle an audit event about a file."""
        path = os.path.abspath(os.fsdecode(arguments[_WRITTEN_ARGUMENT[event]]))
        if event != "open":
            directory = arguments[-1]
            if directory is None or directory < 0:  # else the path is relative to a descriptor
                self._note_write(path)
        elif not arguments[2] & _WRITES:
            if path in self.read or (len(self.read) < MAX_FILES and may_be_input(path)):
                self.read[path] = time.time()
        elif not os.path.isdir(path):  # ``tempfile`` opens the directory of its file
            self._note_write(path)

    def _note_write(self, path: str) -> None:
        if path in self.written:
            return
        if path in self._watched:
            self.written.add(path)
            for listener, paths in self._listeners.copy().items():
                if path in paths:
                    listener()
        elif len(self.written) < MAX_FILES and may_be_input(path):
            self.written.add(path)

    def has_written(self, path: str) -> bool:
        """Whether the process has written a file, or has replaced or deleted its directory."""
        return not self.written.isdisjoint(_with_directories(path))

    def watch(self, files: Collection[str], listener: Callable[[], None]) -> None:
        """Call a function, in the writer's thread, before the first write to each of some files."""
        paths = {each for file in files for each in _with_directories(file)}
        self._listeners[listener] = paths
        self._watched |= paths

    def unwatch(self, listener: Callable[[], None]) -> None:
        """Stop calling a function."""
        self._listeners.pop(listener, None)


def may_be_input(path: str) -> bool:
    """Whether an absolute path lies outside of the system, the libraries and their caches."""
    return not (path.startswith(_STANDARD_LIBRARY) or _NO_INPUT.search(path))


def open_for_writing() -> set[tuple[int, int]]:
    """Return the device and the inode of each file that is open for writing, such as stdout."""
    found = set()
    for descriptor in range(MAX_DESCRIPTOR):
        with suppress(OSError):
            status = os.fstat(descriptor)
            if stat.S_ISREG(status.st_mode) and _is_writable(descriptor):
                found.add((status.st_dev, status.st_ino))
    return found


def _is_writable(descriptor: int) -> bool:
    if sys.platform == "win32":  # which does not show a descriptor's mode
        return descriptor in (1, 2)
    import fcntl

    return bool(fcntl.fcntl(descriptor, fcntl.F_GETFL) & _WRITES)


def _with_directories(path: str) -> list[str]:
    paths = [path]
    while (parent := os.path.dirname(paths[-1])) != paths[-1]:
        paths.append(parent)
    return paths


file_use = FileUse()


def _on_event(event: str, arguments: tuple[Any, ...]) -> None:
    # A function, since Python looks up an attribute of the hook for each event, which is slow for
    # a bound method.
    try:
        if event in _WRITTEN_ARGUMENT:
            file_use.note(event, arguments)
    except Exception:  # noqa: BLE001 - it would abort the audited call, such as of a descriptor
        return


sys.addaudithook(_on_event)
if sys.platform != "win32":
    os.register_at_fork(after_in_child=file_use.begin_in_child)
