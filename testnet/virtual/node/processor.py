"""Charges a node virtual time for what it computes. The costs are stated, so that a run repeats."""

import time

from testnet.virtual.messages import RoundWork
from testnet.virtual.node.scheduler import Scheduler, current_strand

MESSAGE_SECONDS = 1e-3
"""The peer's work on one core for each read or write of a socket, with the decisions it causes."""

BYTE_SECONDS = 4e-9
"""The same for each byte sent or received: encryption, hashing, storing and averaging."""


class Processor:
    """The cores of a device.

    Args:
        step_time, round_time: seconds on one core.

    Attributes:
        round_began: when the program last began to train.
        message_bytes: all that the peer has sent and received.
    """

    def __init__(
        self, scheduler: Scheduler, cores: float, step_time: float, round_time: float
    ) -> None:
        self._scheduler = scheduler
        self._cores = cores
        self._step_time = step_time
        self._round_time = round_time
        self._worked = 0.0  # seconds of the program on one core, before the current piece
        self._working_since: float | None = None
        self._coding_until = 0.0
        self.round_began = 0.0
        self.message_bytes = 0
        self._steps = 0
        self._first_step_cpu = 0.0
        self._last_step_cpu = 0.0

    def set_cores(self, cores: float) -> None:
        """Change the number of cores, also for the step in progress."""
        self._worked = self.program_seconds()
        if self._working_since is not None:
            self._working_since = self._scheduler.now
            self._scheduler.wake(self._scheduler.main)
        self._cores = cores

    def program_seconds(self) -> float:
        """Return the seconds on one core that the program has been charged."""
        if self._working_since is None:
            return self._worked
        return self._worked + (self._scheduler.now - self._working_since) * self._cores

    def charge_message(self, size: int) -> None:
        """Charge the peer for a message. Nothing else of the node runs meanwhile."""
        self.message_bytes += size
        self._scheduler.now += (MESSAGE_SECONDS + size * BYTE_SECONDS) / self._cores

    def queue_coding(self, seconds: float) -> float:
        """Add coding that takes so long on one core, and return the time until it is done."""
        now = self._scheduler.now
        self._coding_until = max(now, self._coding_until) + seconds / self._cores
        return self._coding_until - now

    def charge_step(self) -> None:
        """Charge the program for a step of an optimizer. The peer runs meanwhile."""
        if current_strand() is not self._scheduler.main:
            return
        self._last_step_cpu = time.thread_time()
        if not self._steps:
            self._first_step_cpu = self._last_step_cpu
        self._steps += 1
        self._work(self._step_time)

    def begin_round(self) -> None:
        """Note that the program begins to train."""
        self.round_began = self._scheduler.now
        self._steps = 0

    def charge_round(self) -> None:
        """Charge the program for the rest of a round's training, and report the round."""
        if current_strand() is not self._scheduler.main:
            return
        self._work(self._round_time)
        now = self._scheduler.now
        timed_steps = max(0, self._steps - 1)  # from one step to the next
        cpu_seconds = self._last_step_cpu - self._first_step_cpu if timed_steps else 0.0
        self._scheduler.send(RoundWork(now, timed_steps, cpu_seconds, now > self.round_began))

    def _work(self, seconds: float) -> None:
        scheduler = self._scheduler
        goal = self._worked + seconds
        self._working_since = scheduler.now
        try:
            while scheduler.now < (
                end := self._working_since + (goal - self._worked) / self._cores
            ):
                scheduler.wait(scheduler.main, end)
        finally:
            self._worked = self.program_seconds()
            self._working_since = None
