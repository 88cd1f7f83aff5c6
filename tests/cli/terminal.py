"""Runs a program in a pseudo-terminal, so that tests can read the screen and press keys."""

import fcntl
import os
import pty
import struct
import subprocess
import sys
import termios
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from types import TracebackType
from typing import Any

import pyte
import pytest

TAKES_OVER = """
import fcntl, os, sys, termios
fcntl.ioctl(0, termios.TIOCSCTTY, 0)  # make it the controlling terminal, for Ctrl-C
os.execv(sys.executable, [sys.executable, "-m", *sys.argv[1:]])
"""
PATIENCE = 100.0  # seconds; the machine may be slow


class Terminal:
    """Runs a Python module in a new pseudo-terminal.

    Attributes:
        written: all bytes that the module has written.
    """

    def __init__(
        self,
        module: Sequence[str | Path],
        *,
        columns: int = 80,
        lines: int = 24,
        cwd: Path | None = None,
        environment: Mapping[str, str] | None = None,
    ) -> None:
        self.written = b""
        self._changed = threading.Condition()
        self._screen = pyte.Screen(columns, lines)
        self._stream = pyte.ByteStream(self._screen)
        self._ours, theirs = pty.openpty()
        self._size(columns, lines)
        self._before = termios.tcgetattr(self._ours)
        # pytest-xdist sets these variables for another terminal.
        inherited = {k: v for k, v in os.environ.items() if k not in ("COLUMNS", "LINES")}
        self.process = subprocess.Popen(
            [sys.executable, "-c", TAKES_OVER, *module],
            cwd=cwd,
            env={**inherited, "TERM": "xterm-256color", **(environment or {})},
            stdin=theirs,
            stdout=theirs,
            stderr=theirs,
            start_new_session=True,
        )
        os.close(theirs)
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def __enter__[T: Terminal](self: T) -> T:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.process.kill()
        self.process.wait()
        self._reader.join()
        os.close(self._ours)

    @property
    def screen(self) -> list[str]:
        """The lines on the screen."""
        with self._changed:
            return [line.rstrip() for line in self._screen.display]

    @property
    def colours(self) -> set[Any]:
        """The colours of the characters on the screen."""
        with self._changed:
            rows = [self._screen.buffer[y] for y in range(self._screen.lines)]
            return {row[x].fg for row in rows for x in range(self._screen.columns)}

    def wait_for(self, text: str, columns: int = 0) -> list[str]:
        """Wait until a text is on the screen and the first line has enough columns."""
        self.until(lambda: text in "\n".join(self.screen) and len(self.screen[0]) >= columns, text)
        return self.screen

    def until(self, is_so: Callable[[], bool], what: object) -> None:
        """Wait until ``is_so()``, tested after each write; ``what`` appears in the error."""
        deadline = time.monotonic() + PATIENCE
        with self._changed:
            while not is_so():
                left = deadline - time.monotonic()
                assert left > 0, (what, self.screen)
                assert self._reader.is_alive(), (what, self.screen)
                self._changed.wait(min(left, 1.0))

    def resize(self, columns: int, lines: int) -> None:
        """Change the size of the terminal's window."""
        with self._changed:
            self._screen.resize(lines, columns)
        self._size(columns, lines)

    def press(self, keys: bytes) -> None:
        """Send keystrokes."""
        os.write(self._ours, keys)

    def end(self) -> int:
        """Wait for the exit code, and check that the terminal's settings are restored."""
        code = self.process.wait(PATIENCE)
        self._reader.join(PATIENCE)
        assert termios.tcgetattr(self._ours) == self._before
        assert self.written.rfind(b"\x1b[?25l") <= self.written.rfind(b"\x1b[?25h"), "no cursor"
        assert b"\x1b[?1049h" not in self.written
        with pytest.raises(ProcessLookupError):  # no process of the session is left
            os.killpg(self.process.pid, 0)
        return code

    def _size(self, columns: int, lines: int) -> None:
        fcntl.ioctl(self._ours, termios.TIOCSWINSZ, struct.pack("HHHH", lines, columns, 0, 0))

    def _read(self) -> None:
        while True:
            try:
                data = os.read(self._ours, 65536)
            except OSError:  # on Linux, when no process has the terminal open any more
                return
            with self._changed:
                self.written += data
                self._stream.feed(data)
                self._changed.notify_all()
