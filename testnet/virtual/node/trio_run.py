"""Runs trio in a thread that takes turns: its clock, its worker threads, and calls from outside."""

import contextvars
import heapq
import itertools
import math
from collections.abc import Awaitable, Callable
from threading import get_ident
from typing import Any

import outcome
import trio
from trio.lowlevel import Abort, Task, TrioToken

from testnet.virtual.node.scheduler import current_strand
from testnet.virtual.node.threads import Event, own_strand

BATCH_SECONDS = 1e-6  # for each batch of tasks, so that a loop which polls the clock ends
LONGEST_TURN = 0.01  # seconds after which busy tasks let messages and other threads in

_real_run = trio.run
_real_sleep = trio.sleep
_real_run_sync_soon = TrioToken.run_sync_soon
_real_to_thread = trio.to_thread.run_sync
_real_from_thread = trio.from_thread.run
_real_from_thread_sync = trio.from_thread.run_sync

_by_thread: dict[int, TrioRun] = {}
_by_token: dict[TrioToken, TrioRun] = {}


class TrioRun(trio.abc.Clock):
    """One call of ``trio.run``. It lets the other strands run whenever it would sleep.

    Attributes:
        before_sleep: functions to call each time that no task can run.
    """

    def __init__(self) -> None:
        self.before_sleep: list[Callable[[], None]] = []
        self._strand = own_strand()
        self._scheduler = self._strand.scheduler
        self._woken: list[list[Task]] = []
        self._sleepers: list[tuple[float, int, list[Task]]] = []
        self._sleeper_numbers = itertools.count()
        self._has_calls = False
        self._is_ending = False
        self._turn_ends = 0.0

    def run(
        self, sockets: trio.abc.SocketFactory, function: Callable[..., Awaitable[Any]], *args: Any
    ) -> Any:
        """Run an async function as ``trio.run`` does, with these sockets."""
        tokens = []

        async def main() -> Any:
            tokens.append(trio.lowlevel.current_trio_token())
            _by_token[tokens[0]] = self
            trio.socket.set_custom_socket_factory(sockets)
            try:
                return await function(*args)
            finally:
                self._is_ending = True  # trio then queues calls itself, without its token

        _by_thread[get_ident()] = self
        try:
            return _real_run(main, clock=self)
        finally:
            del _by_thread[get_ident()]
            for token in tokens:
                del _by_token[token]

    def add_sleeper(self, seconds: float, tasks: list[Task]) -> None:
        """Let the tasks run that are still in a list after some seconds."""
        entry = (self._scheduler.now + seconds, next(self._sleeper_numbers), tasks)
        heapq.heappush(self._sleepers, entry)

    def wake_tasks(self, tasks: list[Task]) -> None:
        """Let the tasks run that are still in a list when trio's thread runs next."""
        self._woken.append(tasks)
        self._scheduler.wake(self._strand)

    def notice_call(self) -> None:
        """Let trio look at its queue of calls from other threads."""
        self._has_calls = True
        self._scheduler.wake_from_outside(self._strand)

    def before_batch(self) -> None:
        """Let time pass while tasks keep each other busy."""
        scheduler = self._scheduler
        scheduler.now += BATCH_SECONDS
        if scheduler.now >= self._turn_ends:
            self._wait(scheduler.now)
        if self._woken or (self._sleepers and self._sleepers[0][0] <= scheduler.now):
            self._reschedule()

    def start_clock(self) -> None:
        pass

    def current_time(self) -> float:
        return self._scheduler.now

    def deadline_to_sleep_time(self, deadline: float) -> float:
        sleepers = self._sleepers
        while sleepers and not sleepers[0][2]:  # cancelled
            heapq.heappop(sleepers)
        if sleepers and sleepers[0][0] < deadline:
            deadline = sleepers[0][0]
        has_work = self._has_calls or self._woken or self._is_ending
        if not has_work and deadline > self._scheduler.now:
            self._wait(deadline)
        self._has_calls = False
        self._reschedule()
        return 0.0

    def _wait(self, deadline: float) -> None:
        for function in self.before_sleep:
            function()
        self._scheduler.wait(self._strand, deadline)
        self._turn_ends = self._scheduler.now + LONGEST_TURN

    def _reschedule(self) -> None:
        while self._sleepers and self._sleepers[0][0] <= self._scheduler.now:
            self._woken.append(heapq.heappop(self._sleepers)[2])
        for tasks in self._woken:
            while tasks:
                trio.lowlevel.reschedule(tasks.pop())
        self._woken.clear()


def current_run() -> TrioRun:
    """Return the run of the calling thread, which must have one."""
    return _by_thread[get_ident()]


def is_in_run() -> bool:
    """Return whether the calling thread runs trio on virtual time."""
    return get_ident() in _by_thread


def before_batch() -> None:
    """Call ``before_batch`` of the calling thread's run, if it has one."""
    if (run := _by_thread.get(get_ident())) is not None:
        run.before_batch()


def run_sync_soon(token: TrioToken, *args: Any, idempotent: bool = False) -> None:
    """As ``TrioToken.run_sync_soon``."""
    _real_run_sync_soon(token, *args, idempotent=idempotent)
    if (run := _by_token.get(token)) is not None:
        run.notice_call()


async def wait_in(tasks: list[Task]) -> None:
    """Wait in a list of its own until ``TrioRun`` takes the task from it."""

    def abort(raise_cancel: object) -> Abort:
        tasks.clear()
        return Abort.SUCCEEDED

    tasks.append(trio.lowlevel.current_task())
    await trio.lowlevel.wait_task_rescheduled(abort)


async def sleep(seconds: float) -> None:
    """As ``trio.sleep``, but without its cancel scope, which is much of an idle peer's work."""
    run = _by_thread.get(get_ident())
    if run is None or not 0 < seconds < math.inf:
        await _real_sleep(seconds)
    else:
        tasks: list[Task] = []
        run.add_sleeper(seconds, tasks)
        await wait_in(tasks)


async def to_thread(function: Callable[..., Any], *args: Any, **options: Any) -> Any:
    """As ``trio.to_thread.run_sync``, but in trio's thread: a real one would end at any time."""
    if not is_in_run():
        return await _real_to_thread(function, *args, **options)
    await trio.lowlevel.checkpoint()
    result = outcome.capture(contextvars.copy_context().run, function, *args)
    await trio.lowlevel.cancel_shielded_checkpoint()
    return result.unwrap()


def from_thread(function: Callable[..., Any], *args: Any, trio_token: Any = None) -> Any:
    """As ``trio.from_thread.run``."""
    if current_strand() is None or trio_token not in _by_token:
        return _real_from_thread(function, *args, trio_token=trio_token)
    results: list[outcome.Outcome[Any]] = []
    done = Event()

    async def run() -> None:
        results.append(await outcome.acapture(function, *args))
        done.set()

    def start() -> None:
        try:
            trio.lowlevel.spawn_system_task(run)
        except RuntimeError:  # trio is shutting down
            results.append(outcome.Error(trio.RunFinishedError()))
            done.set()

    trio_token.run_sync_soon(start)
    done.wait()
    return results[0].unwrap()


def from_thread_sync(function: Callable[..., Any], *args: Any, trio_token: Any = None) -> Any:
    """As ``trio.from_thread.run_sync``."""
    if is_in_run():  # in a job of `to_thread`
        return function(*args)
    if current_strand() is None or trio_token not in _by_token:
        return _real_from_thread_sync(function, *args, trio_token=trio_token)

    async def call() -> Any:
        return function(*args)

    return from_thread(call, trio_token=trio_token)
