"""Adds a sentence to the program's last line if the swarm's final weights were replaced."""

import atexit
import os
from collections.abc import Callable
from contextlib import suppress

REPLACED = (
    "The model was changed after the last round, so it is no longer the swarm's. If your framework "
    "loads its best weights at the end, turn that off. If you tune the model on purpose, call "
    "close() of the site or the callback first."
)

_latest: list[ReplacementWatch] = []


class ReplacementWatch:
    """Looks at the model once: when ``end`` is called, or else when the program ends.

    Args:
        last_line: the sentences that ``repeat_at_exit`` has got. Exit handlers run in reverse
            order, so it prints them after this check.
    """

    def __init__(self, is_changed: Callable[[], bool], last_line: list[str]) -> None:
        self._is_changed = is_changed
        self._last_line = last_line
        self._process = os.getpid()
        cancel_watch()
        _latest.append(self)
        atexit.register(self.end)

    def end(self) -> None:
        """Check the model now, and ignore later changes."""
        if self in _latest and self._process == os.getpid():
            cancel_watch()
            with suppress(RuntimeError):  # its device may have failed
                if self._is_changed():
                    self._last_line.append(REPLACED)


def cancel_watch() -> None:
    """Stop watching, as when the program begins another run, which may train the same model."""
    for watch in _latest:
        atexit.unregister(watch.end)
    _latest.clear()
