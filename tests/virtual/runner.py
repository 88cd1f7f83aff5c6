"""Runs each case in a fork of its own, and returns its outcome."""

import os
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache, partial
from typing import NoReturn

import msgspec

from tests.virtual.cases import Case, Outcome
from tests.virtual.fork_server import (
    CPU_LIMIT,
    LONG_CPU_LIMIT,
    answer,
    in_new_folder,
    open_server,
    requests,
    run_in_fork,
)


@contextmanager
def open_runner(*program: str) -> Iterator[Callable[[Case], Outcome]]:
    """Yield a function that runs a case; ``program`` is a module that calls ``serve``, if any."""
    with open_server(*(program or ["tests.virtual.runner"])) as ask:
        yield lambda case: msgspec.json.decode(ask(case), type=Outcome)


def serve(prepare: Callable[[], None] = lambda: None) -> None:
    """Answer each line of the input, a case, with its outcome. Each fork calls ``prepare``."""
    from tests.virtual import world

    lines = requests()
    world.install()
    from p2pfl_torrent.core.round.arithmetic_check import check_arithmetic
    from tests import arithmetic_once
    from tests.virtual.swarm import load_program, write_files

    arithmetic_once.install()
    check_arithmetic()
    with in_new_folder():
        write_files("--site=a", "--site=b")  # imports its modules once for all forks
    for line in lines:
        case = msgspec.json.decode(line, type=Case)
        load_program(case)
        if _is_long(case):
            _install_kernels()
        limit = LONG_CPU_LIMIT if _is_long(case) else CPU_LIMIT
        if code := run_in_fork(partial(_run_and_exit, case, prepare), limit):
            answer(Outcome([f"the run has ended with exit code {code}"], [], [], 0, 0, ""))


def _is_long(case: Case) -> bool:
    return not case.task.startswith(("ledger", "tally"))


@cache
def _install_kernels() -> None:
    """Save a fifth of the time of runs that code many layers. The kernels give the same bits."""
    from p2pfl_torrent.core.model.kernels import install
    from p2pfl_torrent.kernels.loading import has_numba, load

    if has_numba():
        install(load())


async def _run_and_exit(case: Case, prepare: Callable[[], None]) -> NoReturn:
    import trio

    from tests.virtual import world
    from tests.virtual.python_calls import count_calls
    from tests.virtual.swarm import Swarm

    prepare()
    if case.counts_calls:
        count_calls()
    world.begin(case.seed)
    world.timeline.held_share = case.held_share
    async with trio.open_nursery() as nursery:
        try:
            answer(await Swarm(case, nursery).run())
            os._exit(0)
        finally:
            traceback.print_exc()
            os._exit(1)


if __name__ == "__main__":
    serve()
