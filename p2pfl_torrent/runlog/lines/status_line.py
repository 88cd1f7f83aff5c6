"""Prints lines, and below them one status line that is redrawn in place, without Rich."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import TextIO

from p2pfl_torrent.runlog.view.glyphs import ASCII, UNICODE
from p2pfl_torrent.wording import printable

DEFAULT_WIDTH = 120  # columns in a notebook, and in a terminal that has no size
PLAIN_INTERVAL = 30.0  # seconds until the first status line in a file or pipe
LONGEST_INTERVAL = 1800.0  # between two such lines


class StatusLine:
    """Writes to a terminal, notebook, file or pipe. Ignores errors, so that training goes on.

    Attributes:
        is_live: whether the status is redrawn; otherwise it is printed at growing intervals.
        glyphs: the characters that the stream can encode.
    """

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream
        self.is_live = _is_notebook(stream) or _is_terminal(stream)
        encoding = getattr(stream, "encoding", None) or ""
        self.glyphs = UNICODE if encoding.lower().startswith("utf") else ASCII
        self._drawn = ""
        self._next_plain = PLAIN_INTERVAL

    def print(self, line: str) -> None:
        """Print a line that stays."""
        self.clear()
        self._write(f"{printable(line)}\n")

    def show(self, status: str, seconds: float) -> None:
        """Replace the status, ``seconds`` after this object was created."""
        if self.is_live:
            self._draw(status[: self._width() - 1])  # a wrapped line could not be redrawn
        elif status and seconds >= self._next_plain:
            self._next_plain = seconds + min(seconds, LONGEST_INTERVAL)
            self.print(status)

    def clear(self) -> None:
        """Remove the status."""
        self._draw("")

    def _draw(self, status: str) -> None:
        if status != self._drawn:
            # The cursor returns to the start, where any other output then begins.
            self._write(f"\r{status.ljust(len(self._drawn))}\r")
            self._drawn = status

    def _width(self) -> int:
        with suppress(OSError, ValueError):
            if not _is_notebook(self._stream):
                return os.get_terminal_size(self._stream.fileno()).columns or DEFAULT_WIDTH
        return DEFAULT_WIDTH

    def _write(self, text: str) -> None:
        with suppress(OSError, ValueError):
            self._stream.write(text)
            self._stream.flush()


@contextmanager
def open_status_line() -> Iterator[StatusLine]:
    """Yield a status line on standard error, and hide the bars of tqdm meanwhile."""
    stream = sys.stdout if _is_notebook(sys.stdout) else sys.stderr  # notebooks show stderr in red
    line = StatusLine(stream)
    with ExitStack() as stack:
        if (tqdm := sys.modules.get("tqdm")) is not None:
            stack.enter_context(tqdm.tqdm.external_write_mode(file=stream, nolock=True))
        stack.callback(line.clear)
        yield line


def _is_notebook(stream: TextIO) -> bool:
    return type(stream).__module__.startswith("ipykernel")


def _is_terminal(stream: TextIO) -> bool:
    if hasattr(stream, "rich_proxied_file"):  # a bar of Rich is shown, which prints whole lines
        return False
    with suppress(OSError, ValueError):
        return stream.isatty() and os.environ.get("TERM") != "dumb"
    return False
