"""The state directory of a peer without ``storage.state_dir``.

A peer that is killed leaves it behind. Its file ``command`` describes the start that has made it,
so that a later start can find out whether it is the same site. Other peers delete it after a week
at the latest: it holds the others' updates.
"""

import hashlib
import os
import socket
import threading
import time
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

import msgspec

from p2pfl_torrent.core.decoding import MALFORMED, prepared
from p2pfl_torrent.store.lock import is_locked, locked
from p2pfl_torrent.store.store_errors import StoreError
from p2pfl_torrent.system.file_use import file_use
from p2pfl_torrent.system.files import (
    make_temporary_directory,
    read_file,
    remove,
    remove_directory,
    replace,
    write_private_file,
)

IN_USE = "in-use"  # is locked by the process that has the directory
COMMAND = "command"  # an ``Origin`` as JSON; with any other content, no start takes the directory
OUTPUT = "output"
KEPT_SECONDS = 7 * 86400
LOCK_ATTEMPTS = 5  # since other starts lock the file for a moment, to see whether it is in use
LOCK_PAUSE = 0.02  # seconds


class Command(msgspec.Struct, frozen=True):
    """The hashes of a working directory and of each argument."""

    directory: str
    arguments: tuple[str, ...]


class Origin(msgspec.Struct, frozen=True):
    """The evidence about the site that has a directory. It has hashes in place of private texts.

    Attributes:
        program: the script.
        commands: those with which the site was started, the latest last.
        task: what a launcher or the configuration gives each task, such as its number.
        inputs: the value of each variable, file and number that the program may have used. It is
            ``OUTPUT`` for a file that the program writes itself.
        secret: the swarm's secret, if the site was given one.
        nodes: ``network.bootstrap``, without secrets.
        is_given_up: whether a later start has begun anew, so that none takes the directory.
        was_alone: whether that start has first waited in vain for any member.
    """

    version: Literal[1]
    program: str
    commands: tuple[Command, ...]
    task: str
    secret: str
    nodes: tuple[str, ...]
    inputs: dict[str, str] = {}
    is_given_up: bool = False
    was_alone: bool = False


@dataclass(frozen=True, slots=True)
class OtherState:
    """Another temporary state directory of this user and machine.

    Attributes:
        is_left: whether no process has it.
        idle_seconds: since its last change.
    """

    path: Path
    origin: Origin
    is_left: bool
    idle_seconds: float


class TemporaryState:
    """A temporary state directory of this process.

    Attributes:
        origin: None while no other start may take the directory.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self.origin: Origin | None = None
        self._lock = ExitStack()
        self._writing = threading.RLock()  # any thread of the program may write a file

    @classmethod
    def create(cls) -> TemporaryState:
        """Create a directory that no other start takes yet."""
        state = cls(make_temporary_directory(_prefix()))
        with suppress(StoreError):  # on a drive without locks, no other process may take it
            state._lock.enter_context(locked(state.path, IN_USE))
            state._write_command(b"")  # other peers look at no directory without this file
        return state

    @classmethod
    def take(cls, other: OtherState) -> TemporaryState | None:
        """Lock a leftover; None if another process has taken or changed it meanwhile."""
        state = cls(other.path)
        for _ in range(LOCK_ATTEMPTS):
            try:
                state._lock.enter_context(locked(other.path, IN_USE))
            except StoreError:
                time.sleep(LOCK_PAUSE)
                continue
            state.origin = _read_origin(other.path)
            if state.origin == other.origin:
                return state
            state.release()
            break
        return None

    def set_origin(self, origin: Origin | None) -> None:
        """Describe the site that may take the directory if it is left behind."""
        with self._writing:
            self.origin = origin
            if (self.path / COMMAND).exists():  # else the directory has no lock
                self._write_command(b"" if origin is None else msgspec.json.encode(origin))

    def follow_outputs(self) -> None:
        """Mark each file in the origin before this process writes it, as a kill may follow."""
        if self.origin is not None:
            file_use.watch(self.origin.inputs, self._mark_outputs)
            self._mark_outputs()

    def _mark_outputs(self) -> None:
        with self._writing:
            if (origin := self.origin) is None:
                return
            outputs = dict.fromkeys(filter(file_use.has_written, origin.inputs), OUTPUT)
            if (inputs := origin.inputs | outputs) != origin.inputs:
                self.set_origin(msgspec.structs.replace(origin, inputs=inputs))

    def give_up(self, *, was_alone: bool = False) -> None:
        """Keep later starts from taking the directory."""
        if self.origin is not None:
            origin = msgspec.structs.replace(self.origin, is_given_up=True, was_alone=was_alone)
            self.set_origin(origin)

    def _write_command(self, data: bytes) -> None:
        draft = self.path / f"{COMMAND}.tmp"
        with suppress(OSError):  # such as a full disk, which the peer reports
            write_private_file(draft, data, overwrite=True)
            replace(draft, self.path / COMMAND)

    def release(self) -> None:
        """Leave the directory on the disk."""
        file_use.unwatch(self._mark_outputs)
        self._lock.close()

    def delete(self) -> None:
        """Delete the directory."""
        with self._writing, suppress(OSError):
            remove(self.path / COMMAND)
        self.release()
        remove_directory(self.path)

    def find_others(self) -> list[OtherState]:
        """Return the other directories that have an origin, and delete all old leftovers."""
        own = self.path.stat()  # just created, so it has the time of the drive's clock
        found = []
        for path in sorted(self.path.parent.glob(f"{_prefix()}*")):
            with suppress(OSError, StoreError):
                is_ours = path.lstat().st_uid == own.st_uid and (path / COMMAND).exists()
                if path == self.path or not is_ours:
                    continue
                idle_seconds = own.st_mtime - _last_change(path)
                is_left = not is_locked(path, IN_USE)
                if is_left and idle_seconds > KEPT_SECONDS:
                    old = TemporaryState(path)
                    old._lock.enter_context(locked(path, IN_USE))
                    old.delete()
                elif (origin := _read_origin(path)) is not None:
                    found.append(OtherState(path, origin, is_left, idle_seconds))
        return found


def make_lasting(state_dir: Path) -> None:
    """Keep a leftover that the user has named as a state directory from being deleted."""
    if (state_dir / IN_USE).exists():
        remove(state_dir / COMMAND)


def machine_name() -> str:
    """Return a short hash of this machine's name, for the names of files."""
    return hashlib.sha256(os.fsencode(socket.gethostname())).hexdigest()[:8]


def _prefix() -> str:
    # On a network drive, the locks of other machines may be invisible.
    return f"p2pfl-torrent-{machine_name()}-"


def _read_origin(directory: Path) -> Origin | None:
    try:
        origin: Origin = msgspec.json.decode(read_file(directory / COMMAND), type=prepared(Origin))
    except (OSError, *MALFORMED):
        return None
    return origin


def _last_change(directory: Path) -> float:
    """Return when a peer has last written to a directory. Giving it up does not count."""
    changes = []
    for each in directory.iterdir():
        with suppress(FileNotFoundError):  # a running peer has just renamed it
            changes.append(0.0 if each.name == COMMAND else each.lstat().st_mtime)
    return max(changes, default=0.0)
