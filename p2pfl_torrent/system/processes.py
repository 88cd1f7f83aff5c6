"""Signals, pipes, priorities and limits of processes."""

import math
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path, PurePosixPath
from types import FrameType
from typing import Any

if sys.platform == "win32":
    from p2pfl_torrent.system import win32
else:
    import resource
    import select

RUNS_TESTNETS = sys.platform == "linux"
"""Whether this system has the namespaces, control groups and ``/proc`` that the testnet needs."""

RUNS_VIRTUAL_FLEETS = sys.platform != "win32"
"""Whether this system can fork, which is all that the testnet's back end ``virtual`` needs."""

OPEN_FILES = 1024  # a peer with 50 neighbours has about 200 open: streams, chunks, its database
NICENESS = 10
FEW_THREADS = 4
PIPE_POLL = 0.02  # seconds between two looks at a pipe on Windows

_QUOTA_FILES = {"": ("cpu.max",), "cpu": ("cpu.cfs_quota_us", "cpu.cfs_period_us")}
"""The files with the quota and its period, by the controller's name: version 2 has none."""


def after_fork_in_child(action: Callable[[], None]) -> None:
    """Call a function in each child that this process forks. Windows does not fork."""
    if sys.platform != "win32":
        os.register_at_fork(after_in_child=action)


def own_group() -> dict[str, Any]:
    """Return the arguments of ``Popen`` for a child that Ctrl-C in this terminal does not reach."""
    if sys.platform == "win32":
        return {"creationflags": subprocess.CREATE_NEW_PROCESS_GROUP}
    return {"start_new_session": True}


def ask_to_end(process: subprocess.Popen[bytes]) -> None:
    """Send a child SIGTERM.

    Windows would kill it instead. There, a child whose standard input is a pipe finds it closed.
    """
    if sys.platform == "win32" and process.stdin is not None:
        process.stdin.close()
    else:
        process.terminate()


def terminate_main_thread() -> None:
    """Run the handler of SIGTERM in this process's main thread, also if that is waiting."""
    if sys.platform == "win32":
        signal.raise_signal(signal.SIGTERM)
    else:  # if another thread received it, the main thread would not wake up
        signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGTERM)


def read_pipe(descriptor: int, size: int, timeout: float | None = None) -> bytes | None:
    """Return up to ``size`` bytes of a pipe, b"" at its end, or None after ``timeout`` seconds."""
    if sys.platform == "win32":
        # Even without a timeout: a waiting read would block all other uses of the pipe, and
        # libraries inspect the standard input while they are loaded.
        deadline = None if timeout is None else time.monotonic() + timeout
        while not win32.is_pipe_readable(descriptor):
            if deadline is not None and time.monotonic() >= deadline:
                return None
            time.sleep(PIPE_POLL)
    elif timeout is not None and not select.select([descriptor], [], [], timeout)[0]:
        return None
    return os.read(descriptor, size)


@contextmanager
def around_suspension(before: Callable[[], None], after: Callable[[], None]) -> Iterator[None]:
    """During the block, call ``before`` when Ctrl-Z suspends this process, and ``after`` at ``fg``.

    Does nothing on Windows, and outside the main thread, which alone may handle signals.
    """
    if sys.platform == "win32" or threading.current_thread() is not threading.main_thread():
        yield
        return

    def suspend(number: int, frame: FrameType | None) -> None:
        before()
        signal.signal(number, signal.SIG_DFL)
        signal.raise_signal(number)  # returns when the process is continued
        signal.signal(number, suspend)
        after()

    previous = signal.signal(signal.SIGTSTP, suspend)
    try:
        yield
    finally:
        signal.signal(signal.SIGTSTP, previous)


def lower_priority() -> None:
    """Let other processes have the processor before this one."""
    if sys.platform == "win32":
        import psutil

        psutil.Process().nice(psutil.BELOW_NORMAL_PRIORITY_CLASS)
    else:
        os.nice(NICENESS)


def usable_cores() -> int:
    """Return the number of CPU cores that this process may use, also in a container or a job."""
    cores = os.process_cpu_count()
    return math.ceil(min(cores or 1, cpu_quota(), _limit_in("SLURM_CPUS_ON_NODE")))


def worker_threads() -> int:
    """Return how many threads may compute at a time."""
    # Launchers such as torchrun set the variable to 1 unasked, so a few threads stay allowed.
    return int(min(usable_cores(), max(FEW_THREADS, _limit_in("OMP_NUM_THREADS"))))


def _limit_in(variable: str) -> float:
    """Return the positive number in an environment variable; infinity if it has none."""
    text = os.environ.get(variable, "")
    return float(text) if text.isdecimal() and float(text) else math.inf


def resident_memory() -> int | None:
    """Return the bytes of memory that this process uses; None if the system does not report it."""
    import psutil  # takes 20 ms, which commands that only read logs do not need

    try:
        return int(psutil.Process().memory_info().rss)
    except psutil.Error, OSError:  # /proc is missing in some sandboxes
        return None


def processor_seconds_elsewhere() -> float:
    """Return the processor time of this process and its descendants, without the calling thread."""
    import psutil

    seconds = time.process_time() - time.thread_time()
    own = os.times()
    seconds += own.children_user + own.children_system  # of those that have ended
    with suppress(psutil.Error, OSError):  # /proc is missing in some sandboxes
        for child in psutil.Process().children(recursive=True):
            with suppress(psutil.Error):  # it has just ended
                used = child.cpu_times()
                seconds += used.user + used.system + used.children_user + used.children_system
    return seconds


def allow_open_files(count: int = OPEN_FILES) -> int:
    """Raise the limit of open files to ``count`` if it is lower, as macOS's 256 is.

    Returns:
        How many of them this process may now have open.
    """
    if sys.platform != "win32":  # which allows 8192 files, and any number of sockets
        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        if soft != resource.RLIM_INFINITY and soft < count:
            wanted = count if hard == resource.RLIM_INFINITY else min(count, hard)
            with suppress(OSError, ValueError):
                resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
            return resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    return count


@cache
def cpu_quota(root: Path = Path("/")) -> float:
    """Return the lowest quota of this process's control groups, in cores; infinity without one."""
    quota = math.inf
    with suppress(OSError, ValueError):  # only Linux has them
        for line in (root / "proc/self/cgroup").read_text(encoding="utf-8").splitlines():
            _, controllers, name = line.split(":", 2)
            group = PurePosixPath(name.lstrip("/"))
            for controller in _QUOTA_FILES.keys() & controllers.split(","):
                for level in (group, *group.parents):  # a container sees its own group as the top
                    folder = root / "sys/fs/cgroup" / controller / level
                    quota = min(quota, _read_quota(folder, _QUOTA_FILES[controller]))
    return quota


def _read_quota(folder: Path, names: tuple[str, ...]) -> float:
    try:
        text = " ".join((folder / name).read_text(encoding="ascii") for name in names)
        quota, period = map(int, text.split())
    except OSError, ValueError:  # no such group, or the word "max"
        return math.inf
    return quota / period if quota > 0 and period > 0 else math.inf
