"""Finds out whether the compiled kernels would shorten the run of a site that lacks them."""

import threading
import time
from collections.abc import Callable
from functools import partial
from typing import Any

from p2pfl_torrent.core.model.kernels import NUMPY_CODE, Replacements
from p2pfl_torrent.extras import install_command
from p2pfl_torrent.system.processes import after_fork_in_child

SAVED_SHARE = 0.6  # of the time that NumPy needs for the kernels
NOTABLE_SHARE = 0.1  # of a run's time
NOTABLE_SECONDS = 60.0  # in the whole run


class NumpyTimer:
    """Measures for how long any thread of this process runs the NumPy code of a kernel."""

    def __init__(self) -> None:
        self._reset()
        after_fork_in_child(self._reset)

    def _reset(self) -> None:
        self.seconds = 0.0
        self._lock = threading.Lock()
        self._running = 0
        self._changed_at = 0.0

    def replacements(self) -> Replacements:
        """Return replacements that run and time the NumPy code."""
        return {kernel: partial(self._run, code) for kernel, code in NUMPY_CODE.items()}

    def _run(self, code: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        self._count(1)
        try:
            return code(*args, **kwargs)
        finally:
            self._count(-1)

    def _count(self, change: int) -> None:
        with self._lock:
            now = time.monotonic()
            if self._running:
                self.seconds += now - self._changed_at
            self._changed_at = now
            self._running += change


numpy_timer = NumpyTimer()


class KernelAdvice:
    """Advises a site once to install the kernels, if its rounds show that they would pay."""

    def __init__(self, timer: NumpyTimer = numpy_timer) -> None:
        self._timer = timer
        self._timed = 0.0
        self._since: float | None = None  # the end of the first round
        self._rounds = 0
        self._saved = 0.0
        self._is_given = False

    def review(self, began: float, ended: float, total_rounds: int) -> str | None:
        """Record when an exchange began and ended, and return the advice if it is due."""
        computed = self._timer.seconds - self._timed
        self._timed += computed
        if self._since is None:  # the first round codes layers even on fast links
            self._since = ended
            return None
        self._rounds += 1
        self._saved += min(SAVED_SHARE * computed, ended - began)  # overlap hides the rest
        in_run = self._saved / self._rounds * total_rounds
        elapsed = ended - self._since
        if self._is_given or in_run <= NOTABLE_SECONDS or self._saved < NOTABLE_SHARE * elapsed:
            return None
        self._is_given = True
        return (
            f"Compiled kernels would save this site about {self._saved / elapsed:.0%} of its time, "
            f"or {in_run / 60:.0f} min in a run like this, with the same results. Before its next "
            f"start, run {install_command('kernels')}."
        )
