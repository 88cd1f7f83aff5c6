"""Notices SIGTERM in a program whose handler does not end it, but asks its trainer to stop."""

import signal
import threading
from collections.abc import Callable
from types import FrameType


class SigtermWatch:
    """Runs before the program's handler of SIGTERM, if it has one, until ``close``."""

    def __init__(self) -> None:
        self._has_arrived = False
        self._handler: Callable[[int, FrameType | None], object] | None = None

    def start(self) -> None:
        """Begin to watch. Only the main thread can."""
        self.close()
        self._has_arrived = False
        handler = signal.getsignal(signal.SIGTERM)
        self._handler = handler if callable(handler) else None
        if self._handler is not None and _is_main_thread():
            signal.signal(signal.SIGTERM, self)

    def __call__(self, number: int, frame: FrameType | None) -> None:
        self._has_arrived = True
        if self._handler is not None:
            self._handler(number, frame)

    def poll(self) -> bool:
        """Return whether the signal has arrived, in transformers also before ``start``."""
        manager = getattr(self._handler, "__self__", None)
        if getattr(manager, "is_checkpoint_requested", False):  # until it has saved the checkpoint
            self._has_arrived = True
        return self._has_arrived

    def close(self) -> None:
        """Restore the program's handler, unless it has installed another since."""
        is_installed = signal.getsignal(signal.SIGTERM) is self
        if is_installed and _is_main_thread():
            signal.signal(signal.SIGTERM, self._handler)


def _is_main_thread() -> bool:
    return threading.current_thread() is threading.main_thread()
