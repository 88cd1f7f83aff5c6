"""Finds out where a node hangs. A signal makes it write its stacks to its log, and ends it."""

import faulthandler
import os
import re
import signal
import socket
from contextlib import suppress
from pathlib import Path

from testnet.processes.fork_exit import is_users_file

DUMP_SECONDS = 5.0
FRAME = re.compile(r'^  File "(.+)", line (\d+) in (.+)$', re.MULTILINE)


def enable() -> None:
    """Let this process answer ``end_and_locate``, even while it waits in compiled code."""
    faulthandler.register(signal.SIGVTALRM, chain=True)  # programs use SIGUSR1 and SIGUSR2


def end_and_locate(pid: int, end: socket.socket, log: Path) -> str:
    """End a node, and return a sentence on where its main thread was; "" if that is unknown.

    Args:
        end: the socket for its turns, which closes when it has ended.
    """
    with suppress(OSError), log.open(errors="replace") as output:
        output.seek(0, os.SEEK_END)
        os.kill(pid, signal.SIGVTALRM)
        end.settimeout(DUMP_SECONDS)
        with suppress(OSError):
            end.recv(1)
        return _describe(output.read())
    return ""


def _describe(dump: str) -> str:
    """Name the innermost line of the user's code, and the library's line at which that waits."""
    main_stack = dump.rpartition("(most recent call first)")[2]  # the oldest thread is the last
    places = []
    for file, line, function in FRAME.findall(main_stack):
        if Path(file).is_relative_to(Path(__file__).parent):  # a replaced function
            continue
        place = f"{function} ({file}, line {line})"
        if is_users_file(file):
            places.append(place)
            break
        if not places:
            places.append(place)
    return f"It was in {', called from '.join(places)}." if places else ""
