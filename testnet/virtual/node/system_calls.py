"""Replaces the clocks of ``time``, and the system's randomness, for the threads that take turns.

Install this before the package is imported, since some of its modules keep these functions.
"""

from __future__ import annotations

import os
import random
import sys
import time
from collections.abc import Callable
from threading import get_ident
from typing import Any

from testnet.virtual.node.scheduler import Strand, strands

EPOCH = 1_577_836_800.0  # every virtual run begins on 1 January 2020, so that its logs repeat
UPTIME = 1000.0  # seconds on the monotonic clock at the start; 0 often stands for "never"
FREE_READS = 10_000  # of the clock in a row, after which a program seems to wait for it
READ_SECONDS = 0.001  # that each further read takes

ON_REAL_TIME = frozenset(
    "asyncio concurrent filelock fsspec httpcore httpx huggingface_hub multiprocessing queue "
    "requests selectors socket subprocess threading urllib3 uuid".split()
)
"""Packages that wait for real processes and servers, or that name things for them."""


def _calling_strand() -> Strand | None:
    """Return the strand that calls a replaced function; None if the real function applies."""
    strand = strands.get(get_ident())
    if strand is None or strand.number:  # only the main thread runs the user's program
        return strand
    return None if _calling_package(2) in ON_REAL_TIME else strand


def _calling_package(depth: int) -> str:
    """Return the top-level package of the frame that is so far above the calling one."""
    try:
        module = sys._getframe(depth + 1).f_globals.get("__name__")
    except ValueError:  # the interpreter itself calls, as for an exit handler
        return ""
    return str(module).partition(".")[0]


class _Clock:
    """One function of ``time``. Its ``read`` is a bound method: classes cannot bind it again."""

    def __init__(self, calls: SystemCalls, name: str) -> None:
        self._calls = calls
        self._real: Callable[[], float] = getattr(time, name)
        self._is_date = name.startswith("time")
        self._is_in_nanoseconds = name.endswith("_ns")

    def read(self) -> float:
        if (strand := _calling_strand()) is None:
            return self._real()
        if not strand.number:
            self._calls.count_read(strand)
        start = EPOCH + self._calls.date_offset if self._is_date else UPTIME
        seconds = start + strand.scheduler.now
        return int(seconds * 1e9) if self._is_in_nanoseconds else seconds


class SystemCalls:
    """The replacements.

    Attributes:
        seed: of the random bytes; differs between nodes.
        date_offset: seconds by which this device's date is wrong.
    """

    def __init__(self) -> None:
        self.seed = ""
        self.date_offset = 0.0
        self._real_thread_time = time.thread_time
        self._real_sleep = time.sleep
        self._real_urandom = os.urandom
        self._generators: dict[int, random.Random] = {}
        self._reads = 0
        self._read_at = 0.0

    def install(self) -> None:
        """Replace the functions for good. They are the real ones until the process has strands."""
        replacements: dict[str, Any] = {"sleep": self._sleep, "thread_time": self._thread_time}
        for clock in ("time", "monotonic", "perf_counter"):
            for name in (clock, f"{clock}_ns"):
                replacements[name] = _Clock(self, name).read
        vars(time).update(replacements)
        vars(os)["urandom"] = self._urandom
        vars(random)["_urandom"] = self._urandom  # for the module `secrets`

    def count_read(self, strand: Strand) -> None:
        """Let time pass for a program that does nothing but read the clock."""
        if strand.scheduler.now != self._read_at:
            self._reads = 0
        self._reads += 1
        if self._reads > FREE_READS:
            strand.scheduler.sleep(strand, READ_SECONDS)
        self._read_at = strand.scheduler.now

    def _sleep(self, seconds: float) -> None:
        strand = _calling_strand()
        if strand is None or not seconds >= 0:  # the real function raises the usual error
            self._real_sleep(seconds)
        else:
            strand.scheduler.sleep(strand, float(seconds))

    def _thread_time(self) -> float:
        """Return 0 to the peer, whose pauses would otherwise depend on the machine."""
        is_peer = _calling_package(1) == "p2pfl_torrent"
        return 0.0 if is_peer else self._real_thread_time()

    def _urandom(self, size: int) -> bytes:
        if (strand := _calling_strand()) is None:
            return self._real_urandom(size)
        if strand.number not in self._generators:  # so that no thread shifts another's numbers
            self._generators[strand.number] = random.Random(f"{self.seed} {strand.number}")
        return self._generators[strand.number].randbytes(size)
