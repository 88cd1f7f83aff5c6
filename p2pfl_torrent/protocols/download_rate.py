"""Limits the rate at which a peer sends weights to the peers that download them."""

from __future__ import annotations

import math

import trio

from p2pfl_torrent.core.peers import PeerId

STATE_RATE = 64 << 20  # bytes a second to all peers: half a gigabit, a sixth of what a core sends
FULL_RATE_COPIES = 2  # checkpoints that a peer gets at this rate: one, and one if it has to retry
SLOWDOWN = 10.0  # factor by which further checkpoints are sent more slowly to that peer
MAX_TAKERS = 4096  # downloading peers that are remembered for this


class RateLimit:
    """Limits the rate at which checkpoints are sent, so that rounds can continue.

    All downloading peers share the rate. A peer gets ``FULL_RATE_COPIES`` checkpoints as fast as
    that allows, and further ones ``SLOWDOWN`` times slower.
    """

    def __init__(self, bytes_per_second: float = STATE_RATE) -> None:
        self._rate = bytes_per_second
        self._free_at = -math.inf
        # When each peer would have all its bytes if they had been sent at the slow rate.
        self._slow_ends: dict[PeerId, float] = {}

    async def wait(self, size: int, peer: PeerId, checkpoint_size: int) -> None:
        """Wait until ``size`` bytes of a checkpoint may be sent to a peer."""
        slow_rate = self._rate / SLOWDOWN
        slow_start = max(trio.current_time(), self._slow_ends.pop(peer, -math.inf))
        slow_end = self._slow_ends[peer] = slow_start + size / slow_rate
        if len(self._slow_ends) > MAX_TAKERS:
            del self._slow_ends[next(iter(self._slow_ends))]
        head_start = FULL_RATE_COPIES * checkpoint_size / slow_rate
        await trio.sleep_until(slow_end - head_start)
        send_at = max(trio.current_time(), self._free_at)
        self._free_at = send_at + size / self._rate
        await trio.sleep_until(send_at)
