"""Limits the memory for long messages that are being received on one connection.

A message is received directly into its final memory, which must exist before its bytes come. Its
sender then gets credit for all of it. If there is not enough memory, messages wait for their
turn. Until then each stream holds no more than its window, and no peer is disconnected because
its messages wait.
"""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass

from p2pfl_torrent.overlay.limits import MAX_RESERVED_BYTES


@dataclass(eq=False, slots=True)
class Reservation:
    """Memory for one message, granted or waiting. It must be released in either case.

    Attributes:
        size: bytes.
        on_grant: called when the memory is granted later. Not called if it is granted at once.
    """

    size: int
    on_grant: Callable[[], None]
    is_granted: bool = False


class Reservations:
    """The reservations of one connection, granted in the order of the requests."""

    def __init__(self, limit: int = MAX_RESERVED_BYTES) -> None:
        self._limit = self._available = limit
        self._waiting: deque[Reservation] = deque()
        self._is_granting = False

    def request(self, size: int, on_grant: Callable[[], None]) -> Reservation:
        """Request memory for a message. One message alone may take more than the limit."""
        reservation = Reservation(size, on_grant)
        if self._waiting or not self._fits(size):
            self._waiting.append(reservation)
        else:
            self._grant(reservation)
        return reservation

    def release(self, reservation: Reservation) -> None:
        """Return a reservation's memory, or cancel the request."""
        if reservation.is_granted:
            reservation.is_granted = False
            self._available += reservation.size
        elif reservation in self._waiting:
            self._waiting.remove(reservation)
        if self._is_granting:
            return  # ``on_grant`` below may release its reservation at once
        self._is_granting = True
        try:
            while self._waiting and self._fits(self._waiting[0].size):
                self._grant(first := self._waiting.popleft())
                first.on_grant()
        finally:
            self._is_granting = False

    def _fits(self, size: int) -> bool:
        return size <= self._available or self._available == self._limit

    def _grant(self, reservation: Reservation) -> None:
        self._available -= reservation.size
        reservation.is_granted = True
