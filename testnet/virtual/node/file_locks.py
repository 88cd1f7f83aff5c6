"""Lets the copies of a program share file locks, in an order that repeats.

A copy runs alone from its attempt to lock a file until it has released its locks, or waits for
virtual time. So if the attempt fails, there are two cases. The holder is a copy that needs virtual
time to go on, and the wait is virtual. Or it is outside the fleet, and the wait is real.
"""

import os
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from testnet.virtual.messages import FileId
from testnet.virtual.node.callers import PEER_PACKAGES, calling_module
from testnet.virtual.node.replacement import replace_function
from testnet.virtual.node.scheduler import Scheduler, current_strand

if sys.platform != "win32":
    import fcntl

POLL_SECONDS = 0.05  # of virtual time between two attempts


class FileLocks:
    """The locks that the program's main thread takes with ``flock`` and ``lockf``."""

    def __init__(self) -> None:
        self._held: dict[int, FileId] = {}  # by descriptor
        self._waiting_package: str | None = None

    def install(self) -> None:
        """Replace the functions of ``fcntl``."""
        replace_function(fcntl, "flock", self._lock)
        replace_function(fcntl, "lockf", self._lock)

    def held(self) -> list[FileId]:
        """Return the files that this copy has locked, and has not closed since."""
        files = []
        for descriptor, file in self._held.copy().items():
            with suppress(OSError):
                if _file_id(descriptor) == file:
                    files.append(file)
        return files

    def waits_for_copy(self, module: str) -> bool:
        """Return whether a module's package has last tried a lock that another copy holds."""
        return module.partition(".")[0] == self._waiting_package

    def _lock(self, real: Callable[..., None], file: Any, operation: int, *region: int) -> None:
        strand = current_strand()
        package = calling_module().partition(".")[0]
        if strand is None or strand is not strand.scheduler.main or package in PEER_PACKAGES:
            real(file, operation, *region)
            return
        scheduler = strand.scheduler
        descriptor = file if isinstance(file, int) else file.fileno()
        if operation & fcntl.LOCK_UN:
            real(descriptor, operation, *region)
            self._forget(descriptor, scheduler)
            return
        wanted = _file_id(descriptor)
        self._waiting_package = None
        while wanted in scheduler.run_alone():
            try:
                real(descriptor, operation | fcntl.LOCK_NB, *region)  # the lock may be a shared one
                break
            except BlockingIOError:
                if operation & fcntl.LOCK_NB:
                    self._waiting_package = package
                    raise
            scheduler.sleep(strand, POLL_SECONDS)
        else:
            real(descriptor, operation, *region)
        self._held[descriptor] = wanted

    def _forget(self, descriptor: int, scheduler: Scheduler) -> None:
        self._held.pop(descriptor, None)
        if not self.held():
            scheduler.run_with_others()


def _file_id(descriptor: int) -> FileId:
    status = os.fstat(descriptor)
    return status.st_dev, status.st_ino
