"""A clock for tests in which real peers wait for a deadline."""

import time
from collections.abc import Callable

import trio

PROBE = 0.001  # real seconds in which no task may run before time is skipped
LONGEST_SKIP = 0.01  # seconds; short, in case the kernel is late with a packet


class SkippingClock(trio.abc.Clock, trio.abc.Instrument):
    """Runs in real time while a task or worker thread works, and skips ahead while all wait.

    Unlike ``MockClock`` with autojump, it lets no deadline pass because a thread is slow. It does
    not know of other processes, so all peers must run in the test's own trio program.

    Args:
        real_time: measures the time in which tasks work.
    """

    def __init__(self, real_time: Callable[[], float] = time.monotonic) -> None:
        self._real_time = real_time
        self._offset = -real_time()
        self._is_idle = False  # whether nothing has happened since the last wait began

    def start_clock(self) -> None:
        trio.lowlevel.add_instrument(self)

    def before_task_step(self, task: trio.lowlevel.Task) -> None:
        self._is_idle = False

    def current_time(self) -> float:
        return self._real_time() + self._offset

    def deadline_to_sleep_time(self, deadline: float) -> float:
        wait = deadline - self.current_time()
        if wait <= 0 or trio.to_thread.current_default_thread_limiter().borrowed_tokens:
            return wait
        if self._is_idle:
            skipped = min(wait, LONGEST_SKIP)
            self._offset += skipped
            wait -= skipped
        self._is_idle = True
        return min(wait, PROBE)
