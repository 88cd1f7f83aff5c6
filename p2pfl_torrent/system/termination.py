"""Finds out whether SIGTERM has ended a program, without replacing the program's handler."""

from __future__ import annotations

import signal
import threading

has_arrived = threading.Event()
"""Set by a handler of this package that turns SIGTERM into KeyboardInterrupt."""


def is_termination(cause: BaseException | None) -> bool:
    """Whether an exception has probably come from SIGTERM. A handler usually calls ``sys.exit``."""
    has_handler = callable(signal.getsignal(signal.SIGTERM))
    is_exit = isinstance(cause, SystemExit) and (has_handler or bool(cause.code))
    return is_exit or (cause is not None and has_arrived.is_set())
