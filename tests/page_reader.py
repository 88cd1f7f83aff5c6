"""Runs the code blocks of a documentation page in order, as a reader does.

A comment right before a block, which is not displayed, says how to treat it:

``<!-- not run: WHY -->``    do not run it, only parse its commands or check its configuration
``<!-- file: NAME -->``      save it under this name
``<!-- fails -->``           its command must fail
``<!-- goes on -->``         run it in another terminal; its program ends by itself
``<!-- until Ctrl-C -->``    run it in another terminal, and press Ctrl-C at the end
``<!-- wait -->``            first wait for the programs in all other terminals
``<!-- given: CODE -->``     first run this Python code, which the page does not show

All Python blocks of a page share one namespace. A ``text`` block is the expected output of the one
before it; ``...`` in it matches anything. ADDRESS in a command stands for the last address that a
program has printed, and BOOTSTRAP for that of the bootstrap node.
"""

import multiprocessing
import os
import re
import runpy
import shlex
import signal
import sys
import time
import traceback
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, redirect_stdout
from dataclasses import dataclass
from io import StringIO
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any
from unittest.mock import patch

from testnet.processes import forkserver

ROOT = Path(__file__).resolve().parent.parent
FENCED = re.compile(
    r"^(?:<!-- (?P<mark>(?:(?!-->).)*?) ?-->\n)?^```(?P<language>[^\n]*)\n(?P<text>.*?)^```$",
    re.MULTILINE | re.DOTALL,
)
ADDRESS = re.compile(r"^/ip4/\S+/p2p/\S+$", re.MULTILINE)
INTERRUPTED = 130
SECONDS = 200.0
"""Time limit for each block; the machine may be busy."""

PRELOADED = [*forkserver.PRELOADED, "torch._dynamo"]  # an optimizer's first step imports the latter
"""Programs are forked from one process that has imported these, which takes five seconds."""

ONE_THREAD = dict.fromkeys(("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS"), "1")
"""Variables for that process: with a thread per core, several peers slow each other down."""


@dataclass(frozen=True, slots=True)
class Block:
    """A fenced block; ``mark`` is the comment before it, ``line`` the number of its first line."""

    line: int
    language: str
    text: str
    mark: str

    def marked(self, name: str) -> str | None:
        """Return the text after ``name:`` in the mark, which may be empty; None for other marks."""
        first, _, rest = self.mark.partition(":")
        return rest.strip() if first == name else None


def blocks(page: str) -> list[Block]:
    """Find the blocks of a page, except Sphinx's directives."""
    return [
        Block(
            page.count("\n", 0, found.start("text")) + 1,
            found["language"],
            found["text"],
            found["mark"] or "",
        )
        for found in FENCED.finditer(page)
        if not found["language"].startswith("{")
    ]


def commands(block: Block) -> Iterator[list[str]]:
    """Yield the words of each command in a block, without comments."""
    for line in block.text.replace("\\\n", " ").splitlines():
        if words := shlex.split(line, comments=True):
            yield words


class Reader:
    """Follows pages in ``directory``, which must contain the examples."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._context = multiprocessing.get_context("forkserver")
        self._context.set_forkserver_preload([*PRELOADED, "tests.frozen_imports"])
        self._addresses: dict[str, str] = {}  # by placeholder
        self._logs = 0

    def follow(self, page: str) -> None:
        """Run all blocks of a page; an AssertionError names the line that failed."""
        shown = ""
        alone = patch.dict(os.environ, ONE_THREAD)
        with alone, self._python() as python, ExitStack() as terminals:
            for block in blocks(page):
                try:
                    shown = self._do(block, python, terminals, shown)
                except AssertionError as error:
                    raise AssertionError(f"line {block.line}: {error}") from error

    def _do(self, block: Block, python: Connection, terminals: ExitStack, shown: str) -> str:
        if block.marked("not run") is not None:
            return ""
        if block.mark == "wait":
            terminals.close()
        if given := block.marked("given"):
            shown = self._run(python, given, block.line) or shown
        if name := block.marked("file"):
            (self._directory / name).write_text(block.text, encoding="utf-8")
        elif block.language == "python":
            return self._run(python, block.text, block.line)
        elif block.language == "text":
            assert matches(shown, block.text), f"it printed\n{shown}"
        elif block.language == "sh":
            return "".join([self._type(words, block.mark, terminals) for words in commands(block)])
        return ""

    def _run(self, python: Connection, code: str, line: int) -> str:
        python.send("\n" * (line - 1) + code)
        assert python.poll(SECONDS), "it takes too long"
        error, printed = python.recv()
        assert not error, error
        return str(printed)

    def _type(self, words: list[str], mark: str, terminals: ExitStack) -> str:
        """Run one command and return its output, which is empty for other terminals."""
        words = [self._addresses.get(word, word) for word in words]
        self._logs += 1
        log = self._directory / f"{self._logs}.log"
        process = self._context.Process(target=_program, args=(words, self._directory, log))
        if mark in ("goes on", "until Ctrl-C"):
            expected = INTERRUPTED if mark == "until Ctrl-C" else 0
            terminals.enter_context(_terminal(process, words, log, expected))
            self._addresses["ADDRESS"] = _address_in(log, process)
            if words[:2] == ["p2pfl-torrent", "bootstrap"]:
                self._addresses["BOOTSTRAP"] = self._addresses["ADDRESS"]
            return ""
        with _terminal(process, words, log, expected=1 if mark == "fails" else 0):
            pass
        return log.read_text("utf-8")

    @contextmanager
    def _python(self) -> Iterator[Connection]:
        ours, theirs = multiprocessing.Pipe()
        process = self._context.Process(target=_interpreter, args=(theirs, self._directory))
        process.start()
        theirs.close()
        try:
            yield ours
        finally:
            ours.close()
            process.join(SECONDS)
            process.kill()


@contextmanager
def _terminal(process: Any, words: list[str], log: Path, expected: int) -> Iterator[None]:
    """Run a program during the block; it must then end with the expected exit code.

    If that is 130, Ctrl-C is sent to it.
    """
    process.start()
    try:
        yield
        if expected == INTERRUPTED:
            os.kill(process.pid, signal.SIGINT)
        process.join(SECONDS)
        assert process.exitcode == expected, f"{shlex.join(words)}: {log.read_text('utf-8')}"
    finally:
        process.kill()
        process.join()


def _address_in(log: Path, process: Any) -> str:
    """Wait for the address that a program prints when it listens."""
    end = time.monotonic() + SECONDS
    while process.is_alive() and time.monotonic() < end:
        if log.exists() and (found := ADDRESS.search(log.read_text("utf-8"))):
            return found[0]
        process.join(0.02)
    raise AssertionError(f"it printed no address: {log.read_text('utf-8') if log.exists() else ''}")


def matches(printed: str, expected: str) -> bool:
    """Whether the output of a program is the expected one; ``...`` there matches anything."""
    pattern = ".*".join(re.escape(part) for part in expected.strip().split("..."))
    return re.fullmatch(pattern, printed.strip(), re.DOTALL) is not None


# --- code that runs in other processes -------------------------------------------------------


def _interpreter(blocks: Connection, directory: Path) -> None:
    """Run the code that is sent, in one namespace; send back the error, or "", and the output."""
    os.chdir(directory)
    sys.path.insert(0, str(directory))
    names: dict[str, Any] = {}
    while True:
        try:
            code = blocks.recv()
        except EOFError:
            return
        error, printed = "", StringIO()
        with redirect_stdout(printed):
            try:
                names = _run_as_file(code, names)
            except Exception:  # noqa: BLE001 - sent to the test
                error = traceback.format_exc()
        blocks.send((error, printed.getvalue()))


def _run_as_file(code: str, names: dict[str, Any]) -> dict[str, Any]:
    """Run code as a program that starts with some names; return all names it has at the end."""
    file = Path(".page.py")
    file.write_text(code, encoding="utf-8")
    return runpy.run_path(str(file), init_globals=names, run_name="__main__")


def _program(words: list[str], directory: Path, log: Path) -> None:
    """Run a command line in this process, with its output in a file."""
    os.chdir(directory)
    output = os.open(log, os.O_WRONLY | os.O_CREAT)
    for stream in (1, 2):
        os.dup2(output, stream)
    sys.stdout, sys.stderr = (open(n, "w", buffering=1, closefd=False) for n in (1, 2))
    program, *arguments = words
    if program == "p2pfl-torrent":
        from p2pfl_torrent.cli import main

        sys.exit(main(arguments))
    assert program == "python", f"{program} cannot be run here: mark the block as not run"
    if arguments[0] == "-m":
        sys.argv = arguments[1:]
        runpy.run_module(arguments[1], run_name="__main__", alter_sys=True)
    elif arguments[0] == "-c":
        _run_as_file(arguments[1], {})
    else:
        sys.argv = arguments
        sys.path.insert(0, str(directory))
        runpy.run_path(arguments[0], run_name="__main__")
