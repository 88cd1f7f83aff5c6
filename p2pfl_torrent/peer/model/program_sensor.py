"""Notices that the user's program works, with torch or without."""

import time
from collections.abc import Callable

from p2pfl_torrent.learning.forward_sensor import ForwardSensor, has_other_ranks
from p2pfl_torrent.system.processes import processor_seconds_elsewhere

WINDOW = 60.0  # seconds over which the use of the processor is averaged
BUSY_SHARE = 0.1  # of one core; a program that polls or logs while it hangs uses far less


class ProgramSensor:
    """A ``WorkSensor`` for forward passes and processor time. Call it in the network's thread."""

    def __init__(
        self,
        clock: Callable[[], float] = time.monotonic,
        processor_seconds: Callable[[], float] = processor_seconds_elsewhere,
    ) -> None:
        self._clock, self._processor_seconds = clock, processor_seconds
        self._forward = ForwardSensor()
        self._window: tuple[float, float] | None = None  # both clocks at its start

    def has_noticed_work(self) -> bool:
        # Ranks that wait for each other in a deadlock keep their cores busy.
        if self._forward.has_noticed_work() or (not has_other_ranks() and self._has_computed()):
            self.stop()
            return True
        return False

    def stop(self) -> None:
        self._forward.stop()
        self._window = None

    def _has_computed(self) -> bool:
        now = self._clock()
        if self._window is None:
            self._window = now, self._processor_seconds()
        began, used_before = self._window
        if now - began < WINDOW:
            return False
        used = self._processor_seconds()
        self._window = now, used
        return used - used_before >= BUSY_SHARE * (now - began)
