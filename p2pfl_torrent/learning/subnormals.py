"""Suspends ``torch.set_flush_denormal(True)`` while a peer computes.

The setting makes a processor round the smallest numbers to zero, so a member would get other
averages than the rest. It belongs to a thread, and on Linux new threads inherit it.
"""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from p2pfl_torrent.core.round.arithmetic_check import flushes_to_zero


class _ThreadState(threading.local):
    open_blocks = 0  # counted, since peers that share trio's thread leave in any order
    has_flushed = False


_state = _ThreadState()


@contextmanager
def keeping_subnormals() -> Iterator[None]:
    """Make this thread compute as IEEE 754 specifies, until the last such block in it ends."""
    if flushes_to_zero():
        _state.has_flushed = _set_flushing(False)
    _state.open_blocks += 1
    try:
        yield
    finally:
        _state.open_blocks -= 1
        if _state.has_flushed and not _state.open_blocks:
            _state.has_flushed = False
            _set_flushing(True)


def call_with_subnormals[T](function: Callable[[], T]) -> T:
    """Call a function in ``keeping_subnormals``.

    trio's worker threads need this, because the user's program may have trained in them.
    """
    with keeping_subnormals():
        return function()


def _set_flushing(is_on: bool) -> bool:
    """Return whether torch can change the setting on this processor."""
    import torch  # a peer that exchanges plain arrays runs without it

    return torch.set_flush_denormal(is_on)
