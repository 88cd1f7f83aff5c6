"""The receive window of a stream that carries much data, which grows to fit a long path."""

from collections.abc import Callable

from p2pfl_torrent.overlay.connection.receive_budget import MAX_WINDOW_GROWTH, ReceiveBudget
from p2pfl_torrent.overlay.limits import INITIAL_WINDOW, LARGE_WINDOW

GROWTH_ROUND_TRIPS = 2
"""A window doubles if half of it is read within so many round trips. It then holds the data of at
least four round trips, so the sender has credit left while TCP repeats a lost packet."""

CIRCUIT_ROUND_TRIPS = 4
"""A circuit's window doubles if half of it is read within so many round trips. That is longer than
for other streams, since its credit may wait in the buffers of a proxy."""

CIRCUIT_SHARE = 0.25
"""A circuit takes at most this part of the growth that other windows have left. An idle window
cannot shrink, and the circuits of another swarm may need the rest."""

CREDIT_STEPS = 8
"""A window that has limited its stream returns its credit in so many parts. Until then it returns
half at a time, since each window update costs both sides a turn of the event loop."""


class LargeWindow:
    """Begins with LARGE_WINDOW bytes, and grows as far as the path needs and the budget allows.

    Attributes:
        size: bytes that the sender may be ahead of the reader.
        credit_step: bytes that must have been read before credit is returned.
    """

    FIRST_SIZE = LARGE_WINDOW
    FIRST_CREDIT_STEP = LARGE_WINDOW // 2

    def __init__(self, budget: ReceiveBudget, now: float) -> None:
        self.size = self.FIRST_SIZE
        self.credit_step = self.FIRST_CREDIT_STEP
        self._budget = budget
        self._wanted_size = self.FIRST_SIZE
        self._counting_since = now
        self._bytes_read = 0  # since then

    def credit_for(self, bytes_read: int, round_trip: float, now: float) -> int:
        """Resize the window after a read, and return the credit that the sender gets for it.

        Args:
            round_trip: of the path in seconds; 0 if the window must not grow.
        """
        self._bytes_read += bytes_read
        if 2 * self._bytes_read >= self.size:
            self._choose_size(now - self._counting_since, round_trip)
            self._counting_since = now
            self._bytes_read = 0
        first = self.FIRST_SIZE
        if self._wanted_size == self.size == first:
            self.release()
            return bytes_read
        # Credit cannot be taken back, so a window shrinks only by what has just been read.
        still_granted = self.size - bytes_read
        self.size = first + self._budget.allot_growth(
            self, self._wanted_size - first, least=max(0, still_granted - first)
        )
        self.credit_step = self.size // CREDIT_STEPS
        return self.size - still_granted

    def _choose_size(self, seconds: float, round_trip: float) -> None:
        """Set the wanted size by the time that reading half of the window has taken."""
        if seconds < GROWTH_ROUND_TRIPS * round_trip:
            self._wanted_size = min(2 * self.size, self.FIRST_SIZE + MAX_WINDOW_GROWTH)

    def release(self) -> None:
        """Return the window's growth to the budget."""
        self._budget.release_growth(self)


class CircuitWindow(LargeWindow):
    """The window of a circuit, at a relay or at one of its ends.

    It begins small, because a relay has many, and so it grows on short paths too. It shrinks while
    it always has unread data: the next hop is slower then, and that queue only delays messages.

    Args:
        unread: returns the bytes that wait for the stream's reader.
    """

    FIRST_SIZE = INITIAL_WINDOW
    FIRST_CREDIT_STEP = INITIAL_WINDOW // 4

    def __init__(self, budget: ReceiveBudget, now: float, unread: Callable[[], int]) -> None:
        super().__init__(budget, now)
        self._unread = unread
        self._shortest_queue = self.size  # bytes, since the size was last chosen

    def credit_for(self, bytes_read: int, round_trip: float, now: float) -> int:
        """As ``LargeWindow.credit_for``."""
        self._shortest_queue = min(self._shortest_queue, self._unread())
        return super().credit_for(bytes_read, round_trip, now)

    def _choose_size(self, seconds: float, round_trip: float) -> None:
        wanted = self.size
        if self._shortest_queue > self.size // 4:
            wanted -= self._shortest_queue // 2
        elif seconds < CIRCUIT_ROUND_TRIPS * round_trip:
            wanted *= 2
        most = self.FIRST_SIZE + int(CIRCUIT_SHARE * self._budget.growth_left_for(self))
        self._wanted_size = max(self.FIRST_SIZE, min(wanted, most))
        self._shortest_queue = self.size
