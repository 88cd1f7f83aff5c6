"""Answers requests in forks of one process, which has the virtual world and all imports.

Each run needs a process of its own, because the tasks of killed peers never end.
"""

import gc
import os
import resource
import subprocess
import sys
import tempfile
import traceback
import warnings
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NoReturn

import msgspec

ROOT = Path(__file__).resolve().parents[2]
ENVIRONMENT = {"PYTHONHASHSEED": "0", "P2PFL_TORRENT_KERNELS": "off", "OPENBLAS_NUM_THREADS": "1"}
CPU_INFO = Path("/proc/cpuinfo")
if CPU_INFO.exists() and " avx2 " in CPU_INFO.read_text():
    # Kernels for newer processors round otherwise. That changes coded sizes, and so a seed's run.
    ENVIRONMENT["OPENBLAS_CORETYPE"] = "Haswell"
MEMORY_DISK = "/dev/shm"  # where SQLite need not wait for a disk
CPU_LIMIT = 100  # seconds for a run; a peer may be in an endless loop
LONG_CPU_LIMIT = 400


@contextmanager
def open_server(module: str, *arguments: str) -> Iterator[Callable[[object], bytes]]:
    """Start a module that loops over ``requests``; yield a function that returns its answers."""
    with subprocess.Popen(
        [sys.executable, "-m", module, *arguments],
        cwd=ROOT,
        env=ENVIRONMENT,  # and nothing else: peers read proxies and keys from variables
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    ) as server:

        def ask(request: object) -> bytes:
            server.stdin.write(msgspec.json.encode(request) + b"\n")
            server.stdin.flush()
            return server.stdout.readline()

        yield ask


def requests() -> Iterator[str]:
    """Make this process fit for virtual runs, and return its requests, each as JSON."""
    gc.disable()  # a collection would run the handlers of killed tasks, at any time
    warnings.simplefilter("ignore")  # the logs have them
    return iter(sys.stdin)


def answer(value: object) -> None:
    """Answer the current request, from the server or from its fork."""
    sys.stdout.buffer.write(msgspec.json.encode(value) + b"\n")
    sys.stdout.flush()


def run_in_fork(main: Callable[[], Awaitable[NoReturn]], cpu_limit: int) -> int:
    """Run a function on virtual time in an empty folder, and return the exit code of its fork."""
    import trio

    from tests.virtual.world import timeline

    with in_new_folder():
        if (child := os.fork()) == 0:
            try:
                resource.setrlimit(resource.RLIMIT_CPU, (cpu_limit, cpu_limit))
                trio.run(main, clock=timeline)
            finally:
                traceback.print_exc()
                os._exit(1)
        return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])


@contextmanager
def in_new_folder() -> Iterator[None]:
    parent = MEMORY_DISK if os.access(MEMORY_DISK, os.W_OK) else None
    with tempfile.TemporaryDirectory(dir=parent) as folder:
        os.chdir(folder)
        yield
        os.chdir(ROOT)
