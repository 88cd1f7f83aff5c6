"""Starts the server of a virtual fleet, and asks it to start and end nodes."""

import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from p2pfl_torrent.cli.child_processes import error_message
from testnet.processes import forkserver, process_tags
from testnet.testnet_errors import BackendError
from testnet.virtual.messages import Channel, NodeRequest

MODULE = "testnet.virtual.server"
END_SECONDS = 30.0  # for the server to kill its nodes; it may be importing torch just now

VARIABLES = {
    "PYTHONHASHSEED": "0",  # the order of sets of strings decides the order of some events
    "PYTHONUNBUFFERED": "1",
    "OBJC_DISABLE_INITIALIZE_FORK_SAFETY": "YES",  # else macOS ends a fork that uses its libraries
    **forkserver.ONE_THREAD,
}


class ServerProcess:
    """The running server of a run.

    Args:
        key: tags its processes.
        log: file for its output.
    """

    def __init__(self, key: str, log: Path) -> None:
        self._log = log
        near, far = socket.socketpair()
        self._channel: Channel[int] = Channel(near, int)
        tags = process_tags.tag_variables(key, "virtual")
        with far, log.open("ab") as output:
            self._process = subprocess.Popen(
                [sys.executable, "-m", MODULE, str(far.fileno())],
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                env={**os.environ, **VARIABLES, **tags},
                pass_fds=[far.fileno()],
                start_new_session=True,
            )

    def start_node(self, request: NodeRequest) -> tuple[int, socket.socket]:
        """Start a node; return its process id, and the socket on which it waits for its turns."""
        with self._asking():
            self._channel.send(request)
            pid, descriptors, _, _ = socket.recv_fds(self._channel.socket, 32, 1)
            if not descriptors:
                raise ConnectionResetError
        os.set_inheritable(descriptors[0], False)
        return int(pid), socket.socket(fileno=descriptors[0])

    def end_node(self, pid: int) -> int:
        """Kill what is left of a node, and return its exit code."""
        if self._process.returncode is not None:  # it has killed all nodes
            return -signal.SIGKILL
        with self._asking():
            self._channel.send(pid)
            return self._channel.receive()

    def close(self) -> None:
        """End the server and all its nodes."""
        self._channel.socket.close()
        try:
            self._process.wait(END_SECONDS)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()

    @contextmanager
    def _asking(self) -> Iterator[None]:
        try:
            yield
        except KeyboardInterrupt:
            self.close()  # the next request would get this one's answer
            raise
        except OSError as error:
            self.close()
            words = error_message(self._log.read_bytes()) or "it was killed"
            raise BackendError(f"The process that starts the nodes has ended: {words}") from error
