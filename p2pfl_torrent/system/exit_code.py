"""Keeps a program from exiting with 0 while one of its loops has not reached the swarm's model."""

import atexit
import functools
import gc
import io
import os
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Any, NoReturn

UNFINISHED = 1  # the exit code


class UnfinishedLoops:
    """The loops of this process that have rounds left, and that the program has not closed."""

    def __init__(self) -> None:
        self._processes: dict[object, int] = {}  # by loop; a forked child has only copies
        self._is_installed = False
        self._has_own_code = False  # whether the program has called sys.exit with a failure

    def add(self, loop: object) -> None:
        """Let the program fail at its end, unless ``discard`` follows. The loop is any token."""
        self._processes[loop] = os.getpid()
        self._has_own_code = False
        if not self._is_installed:
            self._is_installed = True
            atexit.register(_ExitHandler(self.is_failure))
            sys.exit = _RecordedExit(sys.exit, self._record_status)

    def discard(self, loop: object) -> None:
        """Forget a loop."""
        self._processes.pop(loop, None)

    def clear(self) -> None:
        """Forget all loops."""
        self._processes.clear()

    def _record_status(self, status: object) -> None:
        self._has_own_code = bool(status)

    def is_failure(self) -> bool:
        """Whether the program, which is ending, needs ``UNFINISHED`` as its exit code."""
        is_interactive = hasattr(sys, "ps1") or "ipykernel" in sys.modules
        has_failed = self._has_own_code or hasattr(sys, "last_traceback")
        return os.getpid() in self._processes.values() and not (is_interactive or has_failed)


class _RecordedExit:
    """Stands for ``sys.exit``, since Python hides the exit code from exit handlers."""

    def __init__(
        self, original: Callable[[Any], NoReturn], record: Callable[[object], None]
    ) -> None:
        functools.update_wrapper(self, original)
        self._exit = original
        self._record = record

    def __call__(self, status: Any = None, /) -> NoReturn:
        self._record(status)
        self._exit(status)


class _ExitHandler:
    """Ends the process when Python frees its exit handlers, which is after all of them have run.

    A handler can change the exit code only by ending the process, and would so skip the others.
    """

    def __init__(self, is_failure: Callable[[], bool]) -> None:
        self._is_failure = is_failure
        self._has_run = False

    def __call__(self) -> None:
        self._has_run = True

    def __del__(self) -> None:
        if self._has_run and self._is_failure():
            _flush_files()
            os._exit(UNFINISHED)


def _flush_files() -> None:
    for each in (*gc.get_objects(), sys.stdout, sys.stderr):
        with suppress(Exception):  # such as a closed file
            if each is sys.stdout or each is sys.stderr or issubclass(type(each), io.IOBase):
                each.flush()


unfinished_loops = UnfinishedLoops()
