"""Lets all ranks of a site end a short round at the same step, with few collective calls."""

from __future__ import annotations

import math
from collections.abc import Callable

from p2pfl_torrent.core.round.short_rounds import Steps

CHECKS = 20  # in a round, so a site trains on for a twentieth of its steps at most


class DueChecks:
    """Counts one round's reads of ``is_due``, and consults rank 0 at some of them.

    It counts reads and not steps, because the other ranks need not report their progress.
    """

    def __init__(self) -> None:
        self._reads = 0
        self._next_check = 1
        self._is_due = False

    def read(self, ask_first_rank: Callable[[], tuple[bool, Steps]]) -> bool:
        """Return whether the round is due. Every rank must call this equally often."""
        self._reads += 1
        if self._reads >= self._next_check and not self._is_due:
            self._is_due, steps = ask_first_rank()
            reads_per_round = self._reads * steps.planned / max(1, steps.done)
            self._next_check = self._reads + math.ceil(reads_per_round / CHECKS)
        return self._is_due
