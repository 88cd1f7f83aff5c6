"""Replaces the clocks of ``time``, randomness and file locks, for the threads that take turns.

Install this before the package is imported, since some of its modules keep these functions.
"""

import time
from collections.abc import Callable, Iterable
from functools import partial
from threading import get_ident

from testnet.virtual.node.callers import Caller, Callers, calling_module
from testnet.virtual.node.file_locks import FileLocks
from testnet.virtual.node.randomness import Randomness
from testnet.virtual.node.replacement import replace_function
from testnet.virtual.node.scheduler import Strand, strands

EPOCH = 1_577_836_800.0  # every virtual run begins on 1 January 2020, so that its logs repeat
UPTIME = 1000.0  # seconds on the monotonic clock at the start; 0 often stands for "never"
FREE_READS = 10_000  # of the clock in a row, after which a program seems to wait for it
READ_SECONDS = 0.001  # that each further read takes

TICK = 2.0**-19
"""Seconds, about 2 µs, by which each read advances the program's clock, so that no duration is 0.

The fleet's time stays, so these reads change no trace. A power of two is added without rounding.
"""


class SystemCalls:
    """The replacements.

    Attributes:
        date_offset: seconds by which this device's date is wrong.
    """

    def __init__(self) -> None:
        self.date_offset = 0.0
        self.locks = FileLocks()
        self._randomness = Randomness()
        self._callers = Callers()
        self._ticked = 0.0
        self._reads = 0
        self._read_at = 0.0

    def install(self) -> None:
        """Replace the functions for good. They are the real ones until the process has strands."""
        replace_function(time, "sleep", self._sleep)
        replace_function(time, "thread_time", self._thread_time)
        for clock in ("time", "monotonic", "perf_counter"):
            is_date = clock == "time"
            replace_function(time, clock, partial(self._read, is_date, False))
            replace_function(time, f"{clock}_ns", partial(self._read, is_date, True))
        self._randomness.install()
        self.locks.install()

    def configure(self, seed: str, real_clock: Iterable[str]) -> None:
        """Set a node's seed, and the user's further modules that get the real clock."""
        self._callers = Callers(real_clock)
        self._randomness.seed(seed, self._callers)

    def _read(self, is_date: bool, is_in_nanoseconds: bool, real: Callable[[], float]) -> float:
        if (strand := strands.get(get_ident())) is None:
            return real()
        module = calling_module()
        caller = self._callers[module]
        if caller is Caller.OUTSIDE:
            return real()
        start = EPOCH + self.date_offset if is_date else UPTIME
        if caller is Caller.PROGRAM:
            if module != "logging":  # how much libraries log depends on their caches
                self._count_read(strand)
            start += self._ticked
        seconds = start + strand.scheduler.now
        return int(seconds * 1e9) if is_in_nanoseconds else seconds

    def _count_read(self, strand: Strand) -> None:
        """Advance the program's clock, and the fleet's if the program does nothing but read it."""
        self._ticked += TICK
        scheduler = strand.scheduler
        if strand is not scheduler.main:
            return
        if scheduler.now != self._read_at:
            self._reads = 0
        self._reads += 1
        if self._reads > FREE_READS:
            scheduler.sleep(strand, READ_SECONDS)
        self._read_at = scheduler.now

    def _sleep(self, real: Callable[[float], None], seconds: float) -> None:
        strand = strands.get(get_ident())
        if strand is None or not seconds >= 0:  # the real function raises the usual error
            real(seconds)
            return
        module = calling_module()
        if self._callers[module] is Caller.OUTSIDE and not self.locks.waits_for_copy(module):
            real(seconds)
        else:
            strand.scheduler.sleep(strand, float(seconds))

    def _thread_time(self, real: Callable[[], float]) -> float:
        """Return 0 to the peer, whose pauses would otherwise depend on the machine."""
        return 0.0 if calling_module().startswith("p2pfl_torrent.") else real()
