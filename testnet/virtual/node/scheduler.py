"""Lets the threads of a node take turns, and advances its clock when all of them wait.

Only one of these threads runs at any moment, so their order does not depend on the machine. Threads
that the user's program starts take no part: they run freely, on the real clock.
"""

import heapq
import itertools
import math
import os
import signal
import threading
from collections import deque
from collections.abc import Callable
from typing import NoReturn

from testnet.virtual.messages import Channel, FileId, FromNode, Pause, Report, Resume, ToNode, Turn


class Strand:
    """A thread that takes turns.

    Attributes:
        number: counts the strands of the process, in the order of their start.
        gate: released to let the thread run.
        deadline: the end of its wait.
        signal: the number of a signal that it must handle when it runs next; else 0.
    """

    def __init__(self, scheduler: Scheduler, number: int) -> None:
        self.scheduler = scheduler
        self.number = number
        self.gate = threading.Lock()
        self.gate.acquire()
        self.is_waiting = False
        self.deadline = math.inf
        self.signal = 0


strands: dict[int, Strand] = {}
"""The strands of this process by the identities of their threads. A forked child has none."""


def current_strand() -> Strand | None:
    """Return the calling thread's strand; None if it runs on the real clock."""
    return strands.get(threading.get_ident())


class Scheduler:
    """The clock of a node. Create it in the main thread, which becomes the first strand.

    Args:
        delay: seconds of the node's link.
        held_locks: returns the files that the program has locked.

    Attributes:
        deliver: handles a message from the conductor at its time.
        blocked: the connections that wait for credit.
    """

    deliver: Callable[[ToNode], None]

    def __init__(
        self, channel: Channel[Turn | Resume], delay: float, held_locks: Callable[[], list[FileId]]
    ) -> None:
        self.now = 0.0
        self.blocked: set[int] = set()
        self._channel = channel
        self._delay = delay
        self._held_locks = held_locks
        self._locks_of_others: list[FileId] | None = None  # known while this node runs alone
        self._horizon = -math.inf
        self._awaits_turn = True
        self._inbox: list[tuple[float, int, ToNode]] = []
        self._outbox: list[FromNode] = []
        self._message_numbers = itertools.count()
        self._strand_numbers = itertools.count()
        self._ready: deque[Strand] = deque()
        self._woken_from_outside: deque[Strand] = deque()
        self.main = self.create_strand()
        self._strands = [self.main]
        strands[threading.get_ident()] = self.main

    def create_strand(self) -> Strand:
        """Return a strand for a new thread, which must wait at its gate."""
        return Strand(self, next(self._strand_numbers))

    def add(self, strand: Strand, thread: int) -> None:
        """Let a new thread take turns."""
        strands[thread] = strand
        self._strands.append(strand)
        self._ready.append(strand)

    def leave(self, strand: Strand) -> None:
        """End the turns of the calling thread."""
        del strands[threading.get_ident()]
        self._strands.remove(strand)
        self._next_strand().gate.release()

    def send(self, message: FromNode) -> None:
        """Send a message with the next report. An answer can be here after twice the delay."""
        self._outbox.append(message)
        self._horizon = min(self._horizon, self.now + 2 * self._delay)

    def wake(self, strand: Strand) -> None:
        """End a strand's wait. Call this in the strand that runs."""
        if strand.is_waiting:
            strand.is_waiting = False
            self._ready.append(strand)

    def wake_from_outside(self, strand: Strand) -> None:
        """End a strand's wait soon. Any thread and any signal's handler may call this."""
        self._woken_from_outside.append(strand)

    def wait(self, strand: Strand, deadline: float) -> None:
        """Let the other strands run, until a time or until this one is woken, maybe needlessly."""
        strand.deadline = deadline
        strand.is_waiting = True
        interruption = None
        following = None
        while True:
            try:
                if following is None:
                    following = self._next_strand()
                    if following is not strand:
                        following.gate.release()
                if following is not strand:
                    strand.gate.acquire()
                break
            except BaseException as error:
                if interruption is not None and following is None:
                    raise
                interruption = error
                self.wake_from_outside(strand)
        if interruption is not None:
            raise interruption
        if number := strand.signal:
            strand.signal = 0
            signal.raise_signal(number)

    def sleep(self, strand: Strand, seconds: float) -> None:
        """Let the other strands run for some virtual seconds."""
        deadline = self.now + seconds
        self.wait(strand, deadline)
        while self.now < deadline:
            self.wait(strand, deadline)

    def run_alone(self) -> list[FileId]:
        """Keep the other nodes from running during this turn; return the files that they lock."""
        if self._locks_of_others is None:
            self._locks_of_others = self._pause(is_alone=True)
        return self._locks_of_others

    def run_with_others(self) -> None:
        """End ``run_alone`` before the end of the turn."""
        if self._locks_of_others is not None:
            self._locks_of_others = None
            self._pause(is_alone=False)

    def finish(self) -> None:
        """Send the last report, since the process exits."""
        self._channel.send(Report(self.now, self._outbox, [], [], is_last=True))

    def _pause(self, *, is_alone: bool) -> list[FileId]:
        try:
            self._channel.send(Pause(is_alone, self._held_locks()))
            answer = self._channel.receive()
        except ConnectionError:
            _end_process_group()
        except BaseException:  # from a signal's handler; the answer must not be taken for a turn
            self._channel.receive()
            raise
        assert isinstance(answer, Resume)
        return answer.locks

    def _next_strand(self) -> Strand:
        """Advance the clock until a strand can run, and return it."""
        inbox = self._inbox
        while True:
            while self._woken_from_outside:
                self.wake(self._woken_from_outside.popleft())
            if self._ready:
                return self._ready.popleft()
            due = inbox[0][0] if inbox else math.inf
            for strand in self._strands:
                if strand.deadline < due:
                    due = strand.deadline
            if due < self.now:
                due = self.now
            if due >= self._horizon:
                self._await_turn(due)
                continue
            self.now = due
            while inbox and inbox[0][0] <= due:
                self.deliver(heapq.heappop(inbox)[2])
            for strand in self._strands:
                if strand.deadline <= due:
                    self.wake(strand)

    def _await_turn(self, due: float) -> None:
        try:
            if not self._awaits_turn:
                self._awaits_turn = True
                self._locks_of_others = None
                report = Report(due, self._outbox, list(self.blocked), self._held_locks())
                self._channel.send(report)
                self._outbox = []
            turn = self._channel.receive()
        except ConnectionError:
            _end_process_group()
        assert isinstance(turn, Turn)
        self._awaits_turn = False
        self.now = max(self.now, turn.start)
        self._horizon = turn.horizon
        for message in turn.messages:
            heapq.heappush(self._inbox, (message.at, next(self._message_numbers), message))


def _end_process_group() -> NoReturn:
    """End this node with the workers that it has started, since its launcher is gone."""
    os.killpg(0, signal.SIGKILL)
    raise AssertionError("this process was killed")
