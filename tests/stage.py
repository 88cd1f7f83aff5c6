"""Runs an example in two processes, as a user does in two terminals.

They are forked from a process that has already imported torch, transformers and lightning, which
takes 10 seconds of processor time.
"""

from __future__ import annotations

import multiprocessing
import os
import runpy
import sys
import time
from multiprocessing.context import ForkServerProcess
from pathlib import Path

import torch

from tests.page_reader import PRELOADED

# multiprocessing has one fork server, which the tests of the pages may use afterwards.
HEAVY = [*PRELOADED, "transformers.trainer", "lightning.pytorch"]
SECONDS = 400.0  # time limit; the machine may be busy
INTERVAL = 0.05  # seconds between two reads of an example's output


def play(example: Path, arguments: list[str], folder: Path) -> None:
    """Run an example in this process, with its output in a file of the folder."""
    os.chdir(folder)
    torch.set_num_threads(1)  # more do not help small models, and the peers share the cores
    for number, name in ((1, "out"), (2, "err")):
        os.dup2(os.open(f"{name}-{arguments[0]}", os.O_CREAT | os.O_WRONLY, 0o600), number)
    sys.stdout.reconfigure(line_buffering=True)  # type: ignore[union-attr]
    sys.argv = [str(example), *arguments]
    sys.path.insert(0, str(example.parent))
    runpy.run_path(str(example), run_name="__main__")


def two_terminals(example: Path, folder: Path, preloaded: list[str] = HEAVY) -> list[str]:
    """Run the example for two peers until both succeed, and return what each has printed."""
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload([*preloaded, "tests.frozen_imports"])
    processes: list[ForkServerProcess] = []

    def start(*arguments: str) -> None:
        process = context.Process(target=play, args=(example, list(arguments), folder), daemon=True)
        process.start()
        processes.append(process)

    until = time.monotonic() + SECONDS
    try:
        start("1")
        first = folder / "out-1"
        while not (first.exists() and "\n" in first.read_text()):
            assert processes[0].is_alive(), (folder / "err-1").read_text()
            assert time.monotonic() < until
            processes[0].join(INTERVAL)
        start("2", first.read_text().splitlines()[0])
        for process in processes:
            process.join(max(0.0, until - time.monotonic()))
        errors = [(folder / f"err-{number}").read_text() for number in (1, 2)]
        assert [process.exitcode for process in processes] == [0, 0], errors
    finally:
        for process in processes:
            process.kill()
    return [(folder / f"out-{number}").read_text() for number in (1, 2)]
