"""Congestion control: how many bytes a simulated connection may have in flight. Pure."""

import math

PAYLOAD = 1448  # bytes in a full packet
FIRST_WINDOW = 10 * PAYLOAD
MAX_WINDOW = 4 << 20  # Linux's largest send buffer
MIN_RETRANSMISSION = 0.2  # seconds that Linux adds to a round trip before it repeats a lone packet

BETA = 0.7  # share of cubic's window that remains after a loss
SCALE = 0.4 * PAYLOAD  # RFC 9438's C, in bytes per second cubed
ALPHA = 3 * (1 - BETA) / (1 + BETA)  # packets per round trip with which cubic is as fast as Reno


class Window:
    """A window that opens by slow start and never shrinks, roughly as under BBR.

    Attributes:
        size: in bytes.
        closed_until: the time before which nothing is sent.
    """

    def __init__(self) -> None:
        self.size: float = FIRST_WINDOW
        self.closed_until = 0.0

    @property
    def backlog(self) -> float:
        """The most unsent bytes that the sender may hand over."""
        return self.size

    def grow(self, now: float, sent_at: float, size: int, round_trip: float) -> None:
        """Take the acknowledgement of bytes that were sent while the window was in use."""
        self.size = min(MAX_WINDOW, self.size + size)

    def note_loss(self, now: float, sent_at: float) -> None:
        """Take note that later packets have revealed the loss of one."""

    def note_timeout(self, end: float) -> None:
        """Take note of a time-out, in which nothing is acknowledged."""

    def resume(self, pause: float, round_trip: float) -> None:
        """Take note that the connection sends again, some seconds after its last segment."""


class CubicWindow(Window):
    """CUBIC (RFC 9438) without HyStart, and with Linux's slow start after a pause."""

    def __init__(self) -> None:
        super().__init__()
        self._threshold = math.inf  # up to which it is in slow start
        self._reduced_at = -math.inf
        self._before_loss = 0.0  # cwnd_prior
        self._plateau = 0.0  # W_max
        self._plateau_at: float | None = None  # t_epoch + K; None until the curve begins
        self._as_reno = 0.0  # W_est

    @property
    def backlog(self) -> float:
        """Enough for the next round trip, in which the window may double."""
        return 2 * max(FIRST_WINDOW, self.size)

    def grow(self, now: float, sent_at: float, size: int, round_trip: float) -> None:
        if sent_at < self._reduced_at:
            return  # it still recovers from a loss
        in_slow_start = min(size, max(0.0, self._threshold - self.size))
        self.size += in_slow_start
        if size > in_slow_start:
            self._follow_curve(now, size - in_slow_start, round_trip)
        self.size = min(MAX_WINDOW, self.size)

    def _follow_curve(self, now: float, size: float, round_trip: float) -> None:
        """Avoid congestion, as in sections 4.2 to 4.5."""
        if self._plateau_at is None:
            self._plateau = max(self._plateau, self.size)
            self._plateau_at = now + ((self._plateau - self.size) / SCALE) ** (1 / 3)
            self._as_reno = self.size
        share = size / self.size
        self._as_reno += (ALPHA if self._as_reno < self._before_loss else 1) * PAYLOAD * share
        target = self._plateau + SCALE * (now + round_trip - self._plateau_at) ** 3
        step = min(max(0.0, target - self.size), self.size / 2)
        self.size = max(self._as_reno, self.size + step * share)

    def note_loss(self, now: float, sent_at: float) -> None:
        if sent_at < self._reduced_at:
            return  # all losses of one round trip count as one
        is_shrinking = self.size < self._plateau  # then it makes room for others: section 4.7
        self._plateau = self.size * (1 + BETA) / 2 if is_shrinking else self.size
        self._reduce(now)

    def note_timeout(self, end: float) -> None:
        self.closed_until = max(self.closed_until, end)
        if self.size > PAYLOAD:  # a repeated time-out keeps the threshold
            self._reduce(end)
        self._plateau = 0.0
        self.size = PAYLOAD

    def _reduce(self, now: float) -> None:
        self._before_loss = self.size
        self._threshold = self.size = max(2 * PAYLOAD, BETA * self.size)
        self._reduced_at = now
        self._plateau_at = None

    def resume(self, pause: float, round_trip: float) -> None:
        """Halve the window for each time-out of the pause (RFC 2861), and stop the curve's time."""
        if self._plateau_at is not None:
            self._plateau_at += max(0.0, pause - round_trip)
        if halvings := int(pause / (round_trip + MIN_RETRANSMISSION)):
            self._threshold = max(self._threshold, 0.75 * self.size)
            self.size = max(min(FIRST_WINDOW, self.size), self.size * 0.5**halvings)
            self._plateau_at = None


DEFAULT = "bbr"
WINDOWS = {DEFAULT: Window, "cubic": CubicWindow}
"""The congestion controls that are simulated, by their names on Linux."""


def simulated(congestion: str) -> str:
    """Return the congestion control that is simulated for a fleet's key ``congestion``."""
    return congestion if congestion in WINDOWS else DEFAULT
