"""Runs an example in two processes, as a user does in two terminals.

They are forked from a process that has already imported torch, transformers and lightning, which
takes 10 seconds of processor time.
"""

import multiprocessing
import os
import runpy
import sys
import time
from contextlib import ExitStack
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


class Terminals(ExitStack):
    """Runs an example several times at once, and kills what is left at the end of the block."""

    def __init__(self, example: Path, folder: Path, preloaded: list[str] = HEAVY) -> None:
        super().__init__()
        self._example = example
        self._folder = folder
        self._context = multiprocessing.get_context("forkserver")
        self._context.set_forkserver_preload([*preloaded, "tests.frozen_imports"])
        self._until = time.monotonic() + SECONDS
        self.processes: dict[str, ForkServerProcess] = {}

    def start(self, name: str, *arguments: str) -> None:
        """Start the example with these arguments, of which the first names its terminal."""
        for stream in ("out", "err"):
            (self._folder / f"{stream}-{name}").write_text("")
        task = (self._example, [name, *arguments], self._folder)
        self.processes[name] = process = self._context.Process(target=play, args=task, daemon=True)
        process.start()
        self.callback(process.kill)

    def printed(self, name: str, stream: str = "out") -> str:
        return (self._folder / f"{stream}-{name}").read_text()

    def wait_for(self, name: str, text: str, stream: str = "out") -> str:
        """Return what a terminal shows, once that contains a text."""
        while text not in (shown := self.printed(name, stream)):
            assert self.processes[name].is_alive(), self.printed(name, "err")
            assert time.monotonic() < self._until
            self.processes[name].join(INTERVAL)
        return shown

    def finish(self) -> list[str]:
        """Wait until all have succeeded, and return what each has printed."""
        for process in self.processes.values():
            process.join(max(0.0, self._until - time.monotonic()))
        errors = [self.printed(name, "err") for name in self.processes]
        assert all(process.exitcode == 0 for process in self.processes.values()), errors
        return [self.printed(name) for name in self.processes]


def two_terminals(example: Path, folder: Path, preloaded: list[str] = HEAVY) -> list[str]:
    """Run the example for two peers until both succeed, and return what each has printed."""
    with Terminals(example, folder, preloaded) as terminals:
        terminals.start("1")
        terminals.start("2", terminals.wait_for("1", "\n").splitlines()[0])
        return terminals.finish()
