"""Runs cases in forks of one process, which has the virtual world and has imported the package.

Each case needs a process of its own, because the tasks of killed peers never end.
"""

from __future__ import annotations

import gc
import os
import resource
import subprocess
import sys
import tempfile
import traceback
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from typing import NoReturn

import msgspec

from tests.virtual.cases import Case, Outcome

ROOT = Path(__file__).resolve().parents[2]
ENVIRONMENT = {"PYTHONHASHSEED": "0", "P2PFL_TORRENT_KERNELS": "off", "OPENBLAS_NUM_THREADS": "1"}
CPU_INFO = Path("/proc/cpuinfo")
if CPU_INFO.exists() and " avx2 " in CPU_INFO.read_text():
    # Kernels for newer processors round otherwise. That changes coded sizes, and so a seed's run.
    ENVIRONMENT["OPENBLAS_CORETYPE"] = "Haswell"
MEMORY_DISK = "/dev/shm"  # where SQLite need not wait for a disk
CPU_LIMIT = 100  # seconds for a case; a peer may be in an endless loop
LONG_CPU_LIMIT = 400


@contextmanager
def open_runner(*program: str) -> Iterator[Callable[[Case], Outcome]]:
    """Yield a function that runs a case; ``program`` is a module that calls ``serve``, if any."""
    with subprocess.Popen(
        [sys.executable, "-m", *(program or ["tests.virtual.runner"])],
        cwd=ROOT,
        env=ENVIRONMENT,  # and nothing else: peers read proxies and keys from variables
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    ) as server:

        def run(case: Case) -> Outcome:
            server.stdin.write(msgspec.json.encode(case) + b"\n")
            server.stdin.flush()
            return msgspec.json.decode(server.stdout.readline(), type=Outcome)

        yield run


def serve(prepare: Callable[[], None] = lambda: None) -> None:
    """Answer each line of the input, a case, with its outcome. Each fork calls ``prepare``."""
    from tests.virtual import world

    gc.disable()  # a collection would run the handlers of killed tasks, at any time
    warnings.simplefilter("ignore")  # the log has them
    world.install()
    from p2pfl_torrent.core.round.arithmetic_check import check_arithmetic
    from tests import arithmetic_once
    from tests.virtual.swarm import load_program, write_files

    arithmetic_once.install()
    check_arithmetic()
    with _in_new_folder():
        write_files("--site=a", "--site=b")  # imports its modules once for all forks
    for line in sys.stdin:
        case = msgspec.json.decode(line, type=Case)
        load_program(case)
        if _is_long(case):
            _install_kernels()
        with _in_new_folder():
            if (child := os.fork()) == 0:
                prepare()
                _run_and_exit(case)
            if code := os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]):
                _answer(Outcome([f"the run has ended with exit code {code}"], [], [], 0, 0, ""))


def _is_long(case: Case) -> bool:
    return not case.task.startswith("ledger")


@cache
def _install_kernels() -> None:
    """Save a fifth of the time of runs that code many layers. The kernels give the same bits."""
    from p2pfl_torrent.core.model.kernels import install
    from p2pfl_torrent.kernels.loading import has_numba, load

    if has_numba():
        install(load())


@contextmanager
def _in_new_folder() -> Iterator[None]:
    parent = MEMORY_DISK if os.access(MEMORY_DISK, os.W_OK) else None
    with tempfile.TemporaryDirectory(dir=parent) as folder:
        os.chdir(folder)
        yield
        os.chdir(ROOT)


def _run_and_exit(case: Case) -> NoReturn:
    import trio

    from tests.virtual import world
    from tests.virtual.swarm import Swarm

    async def run() -> None:
        world.begin(case.seed)
        world.timeline.held_share = case.held_share
        async with trio.open_nursery() as nursery:
            try:
                _answer(await Swarm(case, nursery).run())
                os._exit(0)
            finally:
                traceback.print_exc()
                os._exit(1)

    try:
        limit = LONG_CPU_LIMIT if _is_long(case) else CPU_LIMIT
        resource.setrlimit(resource.RLIMIT_CPU, (limit, limit))
        trio.run(run, clock=world.timeline)
    finally:
        traceback.print_exc()
        os._exit(1)


def _answer(outcome: Outcome) -> None:
    sys.stdout.buffer.write(msgspec.json.encode(outcome) + b"\n")
    sys.stdout.flush()


if __name__ == "__main__":
    serve()
