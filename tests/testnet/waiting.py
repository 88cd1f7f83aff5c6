"""Waits for other processes by checking again and again what they leave."""

import time
from collections.abc import Callable
from pathlib import Path

PATIENCE = 100.0  # seconds until a test fails on a busy machine
LOOK = 0.02  # seconds between two checks


def eventually(happens: Callable[[], object], what: str, seconds: float = PATIENCE) -> None:
    """Check a condition until it is true, be it about files, /proc or an engine.

    Args:
        what: told if it never is.
    """
    end = time.monotonic() + seconds
    while not happens():
        assert time.monotonic() < end, what
        time.sleep(LOOK)


def new_lines(log: Path, before: str = "", until: str = "") -> str:
    """Wait for a whole new line that contains ``until``, and return the text after ``before``.

    Without a buffer, ``print`` writes each of its arguments separately.
    """

    def has_line() -> bool:
        *lines, _ = log.read_text().removeprefix(before).split("\n")
        return any(until in line for line in lines)

    eventually(has_line, f"{log} has a new line with {until!r}")
    return log.read_text().removeprefix(before)
