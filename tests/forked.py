"""Starts Python programs quickly, as forks of one process that has already imported the modules.

The imports take two seconds of processor time, and many tests start several peers. Unlike
``testnet.processes.forkserver``, which writes a node's output and exit code to files,
this server gives the test a program's pipes, and waits for its end.
"""

import atexit
import contextlib
import gc
import importlib
import json
import os
import select
import signal
import socket
import subprocess
import sys
import tempfile
from collections.abc import Mapping
from functools import cache
from pathlib import Path
from types import TracebackType
from typing import Any

from testnet.processes.fork_exit import ForkExit
from testnet.processes.forkserver import PRELOADED
from tests.seeded_keys import seed_for_program, seed_keys

ROOT = Path(__file__).resolve().parent.parent


class Program:
    """A running program, used like a ``subprocess.Popen`` with text pipes.

    It runs in a new session, and exits with 130 after SIGINT.

    Args:
        module: module to run, as with ``python -m``.
        environment: variables to add to those of the tests.
    """

    def __init__(
        self,
        module: str,
        *arguments: str | Path,
        cwd: Path = ROOT,
        environment: Mapping[str, str] | None = None,
    ) -> None:
        self.returncode: int | None = None
        self._errors = tempfile.TemporaryFile("w+", encoding="utf-8")
        given, stdin = os.pipe()
        stdout, taken = os.pipe()
        status, status_end = os.pipe()
        request = {
            "arguments": [module, *map(str, arguments)],
            "cwd": str(cwd),
            "keys": seed_for_program(),
            "environment": {**os.environ, **(environment or {})},
        }
        descriptors = [given, taken, self._errors.fileno(), status_end]
        socket.send_fds(_server(), [json.dumps(request).encode()], descriptors)
        for descriptor in (given, taken, status_end):
            os.close(descriptor)
        self.stdin = os.fdopen(stdin, "w", encoding="utf-8")
        self.stdout = os.fdopen(stdout, encoding="utf-8")
        self._status = os.fdopen(status)
        self.pid = int(self._status.readline())

    def __enter__(self) -> Program:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.close()

    def close(self) -> None:
        """Kill the program if it still runs, and close its pipes."""
        self.kill()
        self.wait()
        with contextlib.suppress(BrokenPipeError):  # input that it did not read
            self.stdin.close()
        self.stdout.close()
        self._errors.close()
        self._status.close()

    def poll(self) -> int | None:
        """Return the exit code, or None while it runs."""
        ended = select.select([self._status], [], [], 0)[0]
        return self.wait() if ended else self.returncode

    def wait(self) -> int:
        """Wait for the program's end and return its exit code, -9 after SIGKILL."""
        if self.returncode is None:
            self.returncode = int(self._status.readline())
        return self.returncode

    def communicate(self) -> tuple[str, str]:
        """Wait for the program's end; return its remaining output and all its errors."""
        out = self.stdout.read()
        self.wait()
        return out, self.errors()

    def errors(self) -> str:
        """Return what the program has written to stderr so far."""
        return os.pread(self._errors.fileno(), 1 << 20, 0).decode()

    def send_signal(self, number: int) -> None:
        if self.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, number)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)


@cache
def _server() -> socket.socket:
    """Start the process that forks, once, and return a connection to it."""
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with theirs:
        process = subprocess.Popen(
            [sys.executable, "-m", "tests.forked", str(theirs.fileno())],
            cwd=ROOT,
            stdin=subprocess.DEVNULL,
            pass_fds=[theirs.fileno()],
        )

    def end() -> None:
        ours.close()
        process.wait()

    atexit.register(end)
    return ours


# --- code that runs in other processes -------------------------------------------------------


def _serve(requests: socket.socket) -> list[str]:
    """Fork for each request; in the fork, return the arguments of the program to run.

    Two processes are forked: the program, and its parent, which sends back its exit code.
    """
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # so that these parents do not become zombies
    while True:
        message, descriptors, _, _ = socket.recv_fds(requests, 1 << 20, 4)
        if not message:
            sys.exit()
        if os.fork() == 0:
            requests.close()
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            *streams, status = descriptors
            if program := os.fork():
                for stream in streams:
                    os.close(stream)
                os.write(status, f"{program}\n".encode())
                code = os.waitstatus_to_exitcode(os.waitpid(program, 0)[1])
                with contextlib.suppress(BrokenPipeError):
                    os.write(status, f"{code}\n".encode())
                os._exit(0)
            os.close(status)
            return _become(json.loads(message), streams)
        for descriptor in descriptors:
            os.close(descriptor)


def _become(request: dict[str, Any], streams: list[int]) -> list[str]:
    """Make a fork look like a new process; return its arguments."""
    os.setsid()
    for target, stream in enumerate(streams):
        os.dup2(stream, target)
        os.close(stream)
    sys.stdin = open(0, closefd=False)
    sys.stdout, sys.stderr = (open(n, "w", buffering=1, closefd=False) for n in (1, 2))
    os.chdir(request["cwd"])
    os.environ.clear()
    os.environ.update(request["environment"])
    tempfile.tempdir = None  # TMPDIR may differ
    sys.modules["numpy"].random.seed()  # else all forks would get the same random numbers
    seed_keys(request["keys"])
    return list(request["arguments"])


def main() -> None:
    """Import the modules, and run requested programs in forks."""
    ending = ForkExit()
    gc.disable()  # the imports leave little garbage
    for module in PRELOADED:
        importlib.import_module(module)
    gc.freeze()  # keep memory shared: garbage collection in a fork would write to all objects
    gc.enable()
    module, *arguments = _serve(socket.socket(fileno=int(sys.argv[1])))
    sys.path[0] = ""
    ending.run(module, arguments)


if __name__ == "__main__":
    main()
