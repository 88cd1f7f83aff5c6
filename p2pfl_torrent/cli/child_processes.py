"""Starts processes of this project, reads their output, ends them, and says why they failed.

The demo, the benchmarks and the testnet all start their processes with ``ChildProcess``. Two kinds
of peers are not children of the program that needs them, but of ``testnet.processes.forkserver``:

- The nodes of a testnet must go on if their launcher is killed, and any later command must find
  them and learn their exit codes. ``testnet.processes.process_tags`` finds them by tags.
- Benchmarks that restart peers all the time cannot import torch at each start. Their peers are
  forks of the server, which has imported it.
"""

import json
import os
import re
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from types import FrameType, TracebackType
from typing import IO, Any

from p2pfl_torrent.cli.exit_with_parent import EXIT_WITH_PARENT_VARIABLE
from p2pfl_torrent.core.errors import P2PFLError
from p2pfl_torrent.system.files import peek_at
from p2pfl_torrent.system.processes import ask_to_end, own_group, read_pipe

GRACE = 10.0  # seconds between SIGTERM and SIGKILL
FIRST_LINE_TIMEOUT = 120.0  # seconds; importing is slow if many processes start at once
POLL = 0.1  # seconds between two looks at a process that prints nothing
READ_SIZE = 1 << 16  # bytes
# What tqdm draws. It draws an open bar once more when Python exits, after any error message.
PROGRESS_BAR = re.compile(r"\r[^\r\n]*?\[\d+:\d\d[^\]\r\n]*\]|\x1b\[A")
PROGRAM_NAMES = ("p2pfl-torrent: ", "testnet: ")  # before the error messages of our commands


class ProcessFailedError(P2PFLError):
    """A process failed; the text includes its own error message."""


class ErrorOutput(Exception):
    """Everything that a failed process wrote to its standard error, for tracebacks."""


def error_message(output: bytes) -> str:
    """Return the last line of a program's error output without the program's name, "" if none."""
    text = output.decode(errors="replace")
    lines = PROGRESS_BAR.sub("", text).strip().splitlines()
    message = lines[-1].strip() if lines else ""
    for name in PROGRAM_NAMES:
        message = message.removeprefix(name)
    return message


class ChildProcess:
    """A process that this one has started.

    Args:
        label: its name in error messages.
        arguments: for example ``["-m", "p2pfl_torrent", "bootstrap"]``.
        errors: file for its standard error, open for reading too.
        output: file for its standard output, open for reading too; None for a pipe. A process that
            prints much needs a file, or somebody who reads on.
        program: the words before the arguments; by default this Python.
        environment: all its variables; None for those of this process.
        outlives: it goes on when this process ends. All others get SIGTERM from
            ``exit_with_parent`` then, or find that their standard input is closed.

    Raises:
        ProcessFailedError: the program cannot be started.
    """

    def __init__(
        self,
        label: str,
        arguments: Sequence[str],
        errors: IO[bytes],
        *,
        output: IO[bytes] | None = None,
        program: Sequence[str] = (sys.executable,),
        environment: Mapping[str, str] | None = None,
        outlives: bool = False,
    ) -> None:
        self.label = label
        self._errors = errors
        self._output = output
        self._begin = errors.seek(0, os.SEEK_END)  # a log may have lines of earlier processes
        self._position = output.seek(0, os.SEEK_END) if output is not None else 0
        self._unread = b""
        variables = dict(os.environ if environment is None else environment)
        variables.setdefault("PYTHONIOENCODING", "utf-8:backslashreplace")  # as it is decoded here
        try:
            self._process = subprocess.Popen(
                [*program, *arguments],
                bufsize=0,
                stdin=subprocess.DEVNULL if outlives else subprocess.PIPE,
                stdout=subprocess.PIPE if output is None else output,
                stderr=errors,
                env=variables if outlives else {**variables, EXIT_WITH_PARENT_VARIABLE: "1"},
                **own_group(),
            )
        except OSError as error:
            raise ProcessFailedError(f"{label} cannot be started: {error}") from error

    @property
    def pid(self) -> int:
        """Return the process id, which is also that of its process group."""
        return self._process.pid

    def exit_code(self) -> int | None:
        """Return the exit code, or None while it runs."""
        return self._process.poll()

    def check(self) -> bool:
        """Return True if it has succeeded, and False while it runs.

        Raises:
            ProcessFailedError: it failed.
        """
        code = self.exit_code()
        if code not in (None, 0):
            raise self._failure(self.failure_reason())
        return code == 0

    def failure_reason(self) -> str:
        """Return why it failed: the last line of its standard error."""
        code = self.exit_code()
        if code is not None and code < 0:
            return f"it was killed by {signal.Signals(-code).name}."
        message = error_message(self._error_output())
        return message or (f"exit code {code}." if code else "it ended too early.")

    def send_line(self, line: str) -> None:
        """Send a line to its standard input."""
        assert self._process.stdin is not None
        self._process.stdin.write(line.encode() + b"\n")

    def next_line(self, timeout: float | None = None) -> str:
        """Wait for the next line of its standard output, and return it.

        Raises:
            ProcessFailedError: it ended without another line, or took longer than ``timeout``.
        """
        deadline = None if timeout is None else time.monotonic() + timeout
        while b"\n" not in self._unread:
            data = self._read()
            if data == b"":
                self.wait(GRACE)
                raise self._failure(self.failure_reason())
            if data is None and deadline is not None and time.monotonic() > deadline:
                raise self._failure(f"it printed nothing for {timeout:.0f} s.")
            self._unread += data or b""
        line, _, self._unread = self._unread.partition(b"\n")
        return line.removesuffix(b"\r").decode(errors="replace")

    def wait_for(self, key: str) -> dict[str, Any]:
        """Skip lines until one is a JSON object with this key, and return it.

        Raises:
            ProcessFailedError: it ended without printing one.
        """
        answer: dict[str, Any] = json.loads(self.next_line())
        while key not in answer:
            answer = json.loads(self.next_line())
        return answer

    def wait(self, seconds: float | None = None) -> bool:
        """Wait for its end, and return whether it came in time."""
        try:
            self._process.wait(seconds)
        except subprocess.TimeoutExpired:
            return False
        return True

    def terminate(self) -> None:
        """Ask it to end, by SIGTERM."""
        ask_to_end(self._process)

    def kill(self) -> None:
        """Kill it. A thread that waits for a line gets a ProcessFailedError."""
        self._process.kill()

    def end(self) -> bool:
        """End it with SIGTERM, or SIGKILL after ``GRACE``; return whether it had to be killed."""
        self.terminate()
        was_killed = not self.wait(GRACE)
        if was_killed:
            self.kill()
            self.wait()
        for pipe in (self._process.stdin, self._process.stdout):
            if pipe is not None:
                pipe.close()
        return was_killed

    def leave(self) -> None:
        """Forget a process that outlives this one; Python would warn that it still runs."""
        if self._process.stdout is not None:
            self._process.stdout.close()
        self._process.returncode = self._process.poll() or 0

    def _read(self) -> bytes | None:
        """Return new output, b"" at its end, or None if there was none for a moment."""
        if self._process.stdout is not None:
            return read_pipe(self._process.stdout.fileno(), READ_SIZE, POLL)
        assert self._output is not None
        has_ended = self.exit_code() is not None  # before reading, so that no line is missed
        data = peek_at(self._output.fileno(), READ_SIZE, self._position)
        self._position += len(data)
        if data or has_ended:
            return data
        time.sleep(POLL)
        return None

    def _error_output(self) -> bytes:
        descriptor = self._errors.fileno()
        start = max(self._begin, os.fstat(descriptor).st_size - READ_SIZE)
        return peek_at(descriptor, READ_SIZE, start)

    def _failure(self, reason: str) -> ProcessFailedError:
        failure = ProcessFailedError(f"{self.label} failed: {reason}")
        failure.__cause__ = ErrorOutput(self._error_output().decode(errors="replace"))
        return failure


class ChildProcesses(ExitStack[None]):
    """Child processes that end with the ``with`` block, and also if this process is killed.

    Args:
        directory: where to write their output, to ``LABEL.stdout`` and ``LABEL.stderr``. Without
            it, standard output is a pipe.
        environment: variables to add to those of this process.

    Attributes:
        environment: all variables of the processes.
        killed: labels of the processes that ignored SIGTERM and were killed.
    """

    def __init__(
        self, directory: Path | None = None, environment: Mapping[str, str] | None = None
    ) -> None:
        super().__init__()
        self.killed: list[str] = []
        self._directory = directory
        self.environment = {**os.environ, **(environment or {})}
        self._processes: list[ChildProcess] = []

    def start(self, label: str, module: str, *arguments: str, **options: Any) -> ChildProcess:
        """Run ``python -m MODULE ARGUMENTS``; see ``ChildProcess`` for the options."""
        options = {"environment": self.environment, **options}
        if self._directory is None:
            errors: IO[bytes] = self.enter_context(tempfile.TemporaryFile())
        else:
            errors, options["output"] = (
                self.enter_context((self._directory / f"{label}.{stream}").open("w+b"))
                for stream in ("stderr", "stdout")
            )
        with _delay_interrupt():
            process = ChildProcess(label, ["-m", module, *arguments], errors, **options)
            self._processes.append(process)
        return process

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        for process in self._processes:
            process.terminate()  # all at once, since some take a while
        self.killed += [process.label for process in self._processes if process.end()]
        self._processes.clear()
        super().__exit__(kind, error, trace)


@contextmanager
def _delay_interrupt() -> Iterator[None]:
    """Delay Ctrl-C to the end of the block.

    Otherwise it could come after a process has started and before anybody knows that it must end.
    """
    if threading.current_thread() is not threading.main_thread():
        yield  # Ctrl-C interrupts only the main thread
        return
    was_interrupted = False

    def remember(number: int, frame: FrameType | None) -> None:
        nonlocal was_interrupted
        was_interrupted = True

    before = signal.signal(signal.SIGINT, remember)
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, before)
    if was_interrupted:
        signal.raise_signal(signal.SIGINT)
