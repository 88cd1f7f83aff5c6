"""Shares a rate of bytes equally among the peers that are sending."""

from __future__ import annotations

from weakref import WeakValueDictionary

import trio

from p2pfl_torrent.overlay.connection.yamux_stream import LARGE_WRITE

MIN_QUANTUM, MAX_QUANTUM = 1 << 10, 64 << 10  # bytes
TURN_SECONDS = 0.005  # a turn is short, since a ping waits for one turn of every other sender
SPREADING_RATE = 1_000_000  # bytes per second from which a turn is long enough to be spread
BURST_SECONDS = 0.05  # unused time that is made up for, because sleeping tasks wake late


class FairRate:
    """Lets senders take turns. What one does not use goes to the others.

    Args:
        rate: bytes per second, of all senders together.

    Attributes:
        quantum: bytes that a sender should send in one turn, at most.
    """

    def __init__(self, rate: float) -> None:
        self.quantum = int(min(MAX_QUANTUM, max(MIN_QUANTUM, rate * TURN_SECONDS)))
        if rate >= SPREADING_RATE:
            self.quantum = max(self.quantum, LARGE_WRITE)
        self._rate = rate
        self._free_at = float("-inf")
        self._queues: WeakValueDictionary[str, trio.Lock] = WeakValueDictionary()

    async def wait_for_turn(self, sender: str, size: int) -> None:
        """Wait until ``size`` bytes may be sent.

        Only one call of each sender is scheduled at a time, so more circuits gain it nothing.
        """
        queue = self._queues.setdefault(sender, trio.Lock())
        async with queue:
            start = max(self._free_at, trio.current_time() - BURST_SECONDS)
            self._free_at = start + size / self._rate
            if start > trio.current_time():
                await trio.sleep_until(start)
