"""Starts the processes of a run, and finds them by two environment variables, their tags.

They outlive the process that started them, each in a session of its own and without a parent.
Nothing is stored in files. ``/proc/*/environ`` shows the variables from the moment of ``exec``,
whoever started the process, and children inherit them.
"""

import os
import select
import signal
import time
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from p2pfl_torrent.cli.child_processes import ChildProcess, ProcessFailedError
from p2pfl_torrent.system.processes import RUNS_TESTNETS
from testnet.backends import ENGINE_VARIABLE, NODE_VARIABLE, RUN_VARIABLE
from testnet.testnet_errors import BackendError

PROC = Path("/proc")
READY_SECONDS = 120.0  # importing torch takes half a minute on a busy machine
END_SECONDS = 10.0  # for killed processes to disappear, which takes longer on a busy machine
EXEC_SECONDS, EXEC_LOOKS = 0.002, 100  # retries while `exec` leaves a process without environment
LOOK_SECONDS = 0.02  # polling interval, if the kernel cannot report the end of a process
HAS_PIDFD = hasattr(os, "pidfd_open") and hasattr(signal, "pidfd_send_signal")  # not in conda's

STATE, STARTED, SIZE, ENVIRONMENT_END = 0, 19, 20, 48  # fields of /proc/PID/stat after the name


@dataclass(frozen=True, slots=True)
class TaggedProcess:
    """A living process of a run.

    Attributes:
        start_ticks: in clock ticks since boot. It identifies the process, since ids are reused.
        node: the node in its tag; helper processes of a node have ``NODE/WHAT``.
        state: the kernel's letter; "T" is stopped.
        engine: the address of the Docker engine in whose container it runs; else "".
    """

    pid: int
    start_ticks: int
    run: str
    node: str
    state: str
    engine: str = ""


def tag_variables(run: str, node: str) -> dict[str, str]:
    """Return the variables that tag a process."""
    return {RUN_VARIABLE: run, NODE_VARIABLE: node}


def start(
    run: str,
    node: str,
    command: Sequence[str],
    log: Path,
    environment: Mapping[str, str] | None = None,
    *,
    ready: str = "",
) -> None:
    """Start a tagged process that outlives this one. It has no input, and writes to a log.

    Args:
        environment: variables to add to those of this process.
        ready: the line that a server prints when it is ready, which is waited for.

    Raises:
        BackendError: the process cannot be started, or did not become ready.
    """
    variables = {**os.environ, **(environment or {}), **tag_variables(run, node)}
    with log.open("a+b") as file:
        try:
            process = ChildProcess(
                f"{node} of run {run}", command, file, output=None if ready else file,
                program=("setsid", "--fork"), environment=variables, outlives=True,
            )  # fmt: skip
            if ready and (line := process.next_line(READY_SECONDS)) != ready:
                raise ProcessFailedError(f"{node} of run {run} does not start: {line}")
            process.wait()  # for setsid, which ends once it has started the command
            process.check()
            process.leave()
        except ProcessFailedError as error:
            raise BackendError(str(error)) from error


def find_processes(
    run: str | None = None, nodes: Collection[str] | None = None
) -> list[TaggedProcess]:
    """Find the processes of a run, or of all runs, optionally only those of some nodes.

    Finds only processes that this user may inspect, and never the caller itself.
    """
    found = []
    for pid in _pids():
        marked = None if pid == os.getpid() else _read_process(pid)
        if marked is None or (run is not None and marked.run != run):
            continue
        if nodes is None or marked.node in nodes:
            found.append(marked)
    return found


def runs() -> set[str]:
    """Return the keys of all runs that have a process."""
    return {marked.run for marked in find_processes()}


def send_signal(process: TaggedProcess, number: signal.Signals) -> bool:
    """Send a signal to a process; False if it has ended. Never hits a new process with the same id.

    Raises:
        BackendError: this user may not signal it.
    """
    try:
        with _open_pidfd(process) as handle:
            if handle is None:
                os.kill(process.pid, number)
            else:
                signal.pidfd_send_signal(handle, number)
    except ProcessLookupError:
        return False
    except PermissionError as error:
        raise BackendError(
            f"Process {process.pid} of run {process.run} belongs to another user: "
            "run the command as that user."
        ) from error
    return True


def wait(processes: Iterable[TaggedProcess], seconds: float) -> list[TaggedProcess]:
    """Wait until processes have ended, and return those that have not after some seconds."""
    end = time.monotonic() + seconds
    return [process for process in processes if not _wait_for_end(process, end)]


def kill_processes(
    run: str, nodes: Collection[str] | None = None, seconds: float = END_SECONDS
) -> None:
    """Kill the processes of a run, or of some nodes, and those that they start meanwhile.

    Raises:
        BackendError: some have not ended after some seconds.
    """
    deadline = time.monotonic() + seconds
    while found := find_processes(run, nodes):
        for process in found:
            send_signal(process, signal.SIGKILL)
        left = wait(found, deadline - time.monotonic())
        if left and time.monotonic() > deadline:
            raise BackendError(
                f"Process {left[0].pid} of run {run} was killed and does not end: look at what it "
                "waits for, then run the command again."
            )


def _read_process(pid: int) -> TaggedProcess | None:
    """Return the process with this id if it has a tag, is alive and may be inspected."""
    seen = "0"
    for _ in range(EXEC_LOOKS):
        try:
            words = (PROC / str(pid) / "environ").read_bytes().split(b"\0")
            stat = (PROC / str(pid) / "stat").read_text(errors="replace")
        except OSError:
            return None
        fields = stat.rpartition(")")[2].split()
        if fields[STATE] in "ZX":  # a zombie, or dead
            return None
        if words != [b""] or fields[SIZE] == "0":
            return _parse_process(pid, words, fields)
        # Without an environment, either the process is in the middle of `exec`, or its program
        # really has none. The two files are not read at the same moment, so believe the latter only
        # if the same program is there twice: each program has its environment at another address.
        if fields[ENVIRONMENT_END] == seen != "0":
            return None
        seen = fields[ENVIRONMENT_END]
        time.sleep(EXEC_SECONDS)
    return None


def _parse_process(pid: int, words: Sequence[bytes], fields: Sequence[str]) -> TaggedProcess | None:
    values: dict[bytes, bytes] = {}
    for word in words:
        name, _, value = word.partition(b"=")
        values.setdefault(name, value)  # like getenv, use the first one
    run = values.get(RUN_VARIABLE.encode())
    if run is None:
        return None
    node = values.get(NODE_VARIABLE.encode(), b"").decode(errors="replace")
    engine = values.get(ENGINE_VARIABLE.encode(), b"").decode(errors="replace")
    return TaggedProcess(
        pid, int(fields[STARTED]), run.decode(errors="replace"), node, fields[STATE], engine
    )


def _pids() -> Iterator[int]:
    if not RUNS_TESTNETS:  # only virtual fleets run here, and their nodes end with the launcher
        return iter(())
    try:
        names = os.listdir(PROC)
    except OSError as error:
        raise BackendError(
            "The testnet needs /proc, as Linux has it, to find its processes."
        ) from error
    return (int(name) for name in names if name.isdigit())


def _is_same_process(process: TaggedProcess) -> bool:
    """Return whether the id still belongs to the same process."""
    now = _read_process(process.pid)
    return now is not None and now.start_ticks == process.start_ticks


@contextmanager
def _open_pidfd(process: TaggedProcess) -> Iterator[int | None]:
    """Open a pidfd for exactly this process; None if the kernel or Python lacks them.

    Raises:
        ProcessLookupError: the process has ended.
    """
    try:
        handle = os.pidfd_open(process.pid) if HAS_PIDFD else None
    except OSError as error:
        if isinstance(error, ProcessLookupError):
            raise
        handle = None  # an old kernel, or a sandbox that forbids it
    try:
        if not _is_same_process(process):  # checked after opening: the pidfd keeps the id in use
            raise ProcessLookupError(process.pid)
        yield handle
    finally:
        if handle is not None:
            os.close(handle)


def _wait_for_end(process: TaggedProcess, end: float) -> bool:
    """Wait until a process has ended, or until the deadline; return whether it has."""
    try:
        with _open_pidfd(process) as handle:
            if handle is not None:
                poll = select.poll()
                poll.register(handle, select.POLLIN)
                return bool(poll.poll(max(0.0, end - time.monotonic()) * 1000))
    except ProcessLookupError:
        return True
    while _is_same_process(process):
        if time.monotonic() > end:
            return False
        time.sleep(LOOK_SECONDS)
    return True
