"""The receive window of a stream that carries much data, which grows to fit a long path."""

from __future__ import annotations

from p2pfl_torrent.overlay.connection.receive_budget import MAX_WINDOW_GROWTH, ReceiveBudget
from p2pfl_torrent.overlay.limits import LARGE_WINDOW

GROWTH_ROUND_TRIPS = 2
"""A window doubles if half of it is read within so many round trips. It then holds the data of at
least four round trips, so the sender has credit left while TCP repeats a lost packet."""

CREDIT_STEPS = 8
"""A window that has limited its stream returns its credit in so many parts. Until then it returns
half at a time, since each window update costs both sides a turn of the event loop."""


class LargeWindow:
    """Begins with LARGE_WINDOW bytes, and grows as far as the path needs and the budget allows.

    Attributes:
        size: bytes that the sender may be ahead of the reader.
        credit_step: bytes that must have been read before credit is returned.
    """

    def __init__(self, budget: ReceiveBudget, now: float) -> None:
        self.size = LARGE_WINDOW
        self.credit_step = LARGE_WINDOW // 2
        self._budget = budget
        self._wanted_size = LARGE_WINDOW
        self._counting_since = now
        self._bytes_read = 0  # since then

    def credit_for(self, bytes_read: int, round_trip: float, now: float) -> int:
        """Resize the window after a read, and return the credit that the sender gets for it.

        Args:
            round_trip: of the path in seconds; 0 if the window must not grow.
        """
        self._bytes_read += bytes_read
        if 2 * self._bytes_read >= self.size:
            if now - self._counting_since < GROWTH_ROUND_TRIPS * round_trip:
                self._wanted_size = min(2 * self.size, LARGE_WINDOW + MAX_WINDOW_GROWTH)
            self._counting_since = now
            self._bytes_read = 0
        if self._wanted_size == LARGE_WINDOW:
            return bytes_read
        # Credit cannot be taken back, so a window shrinks only by what has just been read.
        still_granted = self.size - bytes_read
        self.size = LARGE_WINDOW + self._budget.allot_growth(
            self, self._wanted_size - LARGE_WINDOW, least=max(0, still_granted - LARGE_WINDOW)
        )
        self.credit_step = self.size // CREDIT_STEPS
        return self.size - still_granted

    def release(self) -> None:
        """Return the window's growth to the budget, when its stream has closed."""
        self._budget.release_growth(self)
