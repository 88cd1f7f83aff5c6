"""Ends a peer's waits when its program or its job stops it without an exception."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

import trio

INTERVAL = 0.2  # seconds between two checks for a stop
GRACE = 3.0  # seconds in which a quick exchange still ends; Slurm kills a job 30 s after SIGTERM


class Interruption:
    """Cancels a blocking peer from another thread than the user's.

    Args:
        token: returns the token of the peer's trio run; None before that has begun.

    Attributes:
        scope: surrounds the running peer.
        has_happened: whether ``interrupt`` was called.
        is_away: whether the peer leaves as a stopped one, even if its block ends without an error.
    """

    def __init__(self, token: Callable[[], trio.lowlevel.TrioToken | None]) -> None:
        self._token = token
        self.scope = trio.CancelScope()
        self.has_happened = False
        self.is_away = False

    def interrupt(self) -> None:
        """Cancel the peer, from any thread or a signal handler.

        A run that has not begun must check ``has_happened`` once it has set its token.
        """
        self.is_away = True
        self.has_happened = True
        if (token := self._token()) is not None:
            with suppress(trio.RunFinishedError):
                token.run_sync_soon(self.scope.cancel)

    @contextmanager
    def watch(self, is_stopping: Callable[[], bool]) -> Iterator[None]:
        """Cancel the peer if the block still runs shortly after ``is_stopping`` has become true."""
        ended = threading.Lock()  # unlike an Event, a lock survives Ctrl-C
        ended.acquire()

        def run() -> None:
            while self._token() is None or not is_stopping():
                if ended.acquire(timeout=INTERVAL):
                    return
            if not ended.acquire(timeout=GRACE):
                self.interrupt()

        thread = threading.Thread(target=run, name="interruption", daemon=True)
        try:
            thread.start()
            yield
        finally:
            ended.release()
            if thread.is_alive():
                thread.join()
