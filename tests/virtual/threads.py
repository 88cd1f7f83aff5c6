"""Runs blocking programs on virtual time, in threads that take turns with trio.

Each thread has a task. Only one of the two runs at any moment, and the task does all the waiting.
So a seed decides the order of threads as it does that of tasks, and they freeze with their process.
"""

import contextvars
import threading
from collections.abc import Awaitable, Callable
from functools import partial
from queue import SimpleQueue
from types import SimpleNamespace
from typing import Any

import outcome
import trio

_current = threading.local()


class Thread:
    """As ``threading.Thread``. The first thread of a process begins with ``run``."""

    def __init__(self, target: Callable[[], object], **_: object) -> None:
        self.ident: int | None = None
        self._target = target
        self._requests: SimpleQueue[Any] = SimpleQueue()
        self._replies: SimpleQueue[outcome.Outcome] = SimpleQueue()
        self._ended = trio.Event()
        self._scope = trio.CancelScope()
        self._error: BaseException | None = None

    def start(self) -> None:
        self.ident = id(self)
        call(trio.lowlevel.spawn_system_task, self.run, context=contextvars.copy_context())

    def is_alive(self) -> bool:
        return self.ident is not None and not self._ended.is_set()

    def join(self) -> None:
        wait(self._ended.wait)

    def interrupt(self, error: BaseException) -> None:
        """Raise an exception where the thread waits, as a signal's handler does."""
        self._error = error
        self._scope.cancel()

    async def run(self) -> None:
        """Run the thread to its end, and raise its exception."""
        context = contextvars.copy_context()
        threading.Thread(target=context.run, args=(self._main,), daemon=True).start()
        while callable(request := self._requests.get()):
            with trio.CancelScope() as self._scope:
                reply = await outcome.acapture(request)
            self._replies.put(reply if self._error is None else outcome.Error(self._error))
            self._error = None
        self._ended.set()
        request.unwrap()

    def _main(self) -> None:
        _current.queues = self._requests, self._replies
        self._requests.put(outcome.capture(self._target))


def wait(function: Callable[..., Awaitable[Any]], *arguments: object) -> Any:
    """Block the current thread while its task awaits a function."""
    requests, replies = _current.queues
    requests.put(partial(function, *arguments))
    return replies.get().unwrap()


def call(function: Callable[..., Any], *arguments: object, **options: object) -> Any:
    """Call a function in the current thread's task."""

    async def run() -> Any:
        return function(*arguments, **options)

    return wait(run) if hasattr(_current, "queues") else function(*arguments, **options)


class Lock:
    """As ``threading.Lock``."""

    def __init__(self) -> None:
        self._semaphore = trio.Semaphore(1)

    def acquire(self, timeout: float = float("inf")) -> bool:
        return wait(self._acquire, timeout)

    def release(self) -> None:
        call(self._semaphore.release)

    async def _acquire(self, timeout: float) -> bool:
        with trio.move_on_after(timeout) as scope:
            await self._semaphore.acquire()
        return not scope.cancelled_caught


class _Run:
    """Stands for one call of ``trio.run``, and for its token."""

    current: contextvars.ContextVar[_Run] = contextvars.ContextVar("run")
    _is_finished = False

    async def main(self, function: Callable[[], Awaitable[None]]) -> None:
        self.current.set(self)
        try:
            await function()
        finally:
            self._is_finished = True

    def enter(self, how: Callable[..., Any], *arguments: object) -> Any:
        if self._is_finished:
            raise trio.RunFinishedError
        return how(*arguments)

    def run_sync_soon(self, *arguments: object, idempotent: bool = False) -> None:
        self.enter(call, *arguments)


def install() -> None:
    """Make the blocking `Peer` use these threads, and the one trio run of the virtual world."""
    from p2pfl_torrent.peer import peer_runner
    from p2pfl_torrent.peer.model import network_thread

    network_thread.threading = SimpleNamespace(Thread=Thread, Lock=Lock)
    network_thread.trio = own = SimpleNamespace(**vars(trio))
    own.run = lambda function: wait(_Run().main, function)
    own.lowlevel = SimpleNamespace(
        current_trio_token=_Run.current.get, current_task=trio.lowlevel.current_task
    )
    own.from_thread = SimpleNamespace(
        run=lambda *arguments, trio_token: trio_token.enter(wait, *arguments),
        run_sync=lambda *arguments, trio_token: trio_token.enter(call, *arguments),
    )
    peer_runner.trio = SimpleNamespace(**vars(trio))
    peer_runner.trio.lowlevel = SimpleNamespace(
        current_task=trio.lowlevel.current_task,
        current_trio_token=lambda: _Run.current.get(None) or trio.lowlevel.current_trio_token(),
    )
