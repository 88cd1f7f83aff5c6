"""Ends a child process when its parent ends, even if the parent was killed.

The child's standard input is a pipe whose other end only the parent has, so the system closes it
when the parent ends. The alternatives are worse: ``PR_SET_PDEATHSIG`` exists only on Linux and
fires when the parent's *thread* ends. Polling ``os.getppid`` is late, and misses a parent that
ended before the first call.
"""

import os
import signal
import threading
import time

from p2pfl_torrent.system.processes import read_pipe, terminate_main_thread

EXIT_WITH_PARENT_VARIABLE = "P2PFL_TORRENT_ENDS_WITH_STDIN"
GRACE = 10.0  # seconds between SIGTERM and a forced exit


def exit_with_parent() -> None:
    """Send this process SIGTERM when its standard input closes, if the parent has asked for it."""
    if (
        os.environ.pop(EXIT_WITH_PARENT_VARIABLE, None) is not None
    ):  # removed, so that own children do not see it
        threading.Thread(target=_exit_when_stdin_closes, name="parent", daemon=True).start()


def _exit_when_stdin_closes() -> None:
    while read_pipe(0, 4096):  # not by sys.stdin, whose lock would block the interpreter's exit
        pass
    terminate_main_thread()
    time.sleep(GRACE)
    os._exit(128 + signal.SIGTERM)
