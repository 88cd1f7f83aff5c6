"""Ends a peer's waits when its job is stopped by something that raises no exception."""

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
        has_happened: whether ``watch`` has cancelled the peer.
        is_away: whether the peer leaves as a stopped one, even if its block ends without an error.
    """

    def __init__(self, token: Callable[[], trio.lowlevel.TrioToken | None]) -> None:
        self._token = token
        self.scope = trio.CancelScope()
        self.has_happened = False
        self.is_away = False

    @contextmanager
    def watch(self, is_stopping: Callable[[], bool]) -> Iterator[None]:
        """Cancel the peer if the block still runs shortly after ``is_stopping`` has become true."""
        ended = threading.Lock()  # unlike an Event, a lock survives Ctrl-C
        ended.acquire()

        def run() -> None:
            while (token := self._token()) is None or not is_stopping():
                if ended.acquire(timeout=INTERVAL):
                    return
            if not ended.acquire(timeout=GRACE):
                self.has_happened = self.is_away = True
                with suppress(trio.RunFinishedError):
                    token.run_sync_soon(self.scope.cancel)

        thread = threading.Thread(target=run, name="interruption", daemon=True)
        try:
            thread.start()
            yield
        finally:
            ended.release()
            if thread.is_alive():
                thread.join()
