"""Notices that one rank waits in a call of the peer, while another waits in the training.

Neither would ever go on. A time-out cannot tell that from a rank that is merely slow, but torch's
count of collectives can: the other rank has begun one that the waiting rank has not come to.
"""

import sys
import threading
import time
from contextlib import suppress
from typing import Any

import torch.distributed as dist

INTERVAL = 1.0  # seconds between two looks at the job's store
WAITING = "waiting"  # a meeting's key for the number of collectives that a waiting rank has begun
PASSED = "passed"  # the key that another rank sets if it has begun more
BLOCKING = ("torch.distributed", "torch.autograd", "torch.nn.parallel")  # they wait for gloo


class DeadlockWatch:
    """Every rank has one. Its thread answers for a rank whose program is blocked.

    Args:
        store: a part of the job's store that only these ranks use.
    """

    def __init__(self, store: Any) -> None:
        self._store = store
        self._is_closed = threading.Event()
        self._program = threading.get_ident()
        self._meetings = 0
        self._next_look = 0.0
        threading.Thread(target=self._answer, name="p2pfl-torrent ranks", daemon=True).start()

    def begin_meeting(self) -> None:
        """Record that this rank begins to wait for the others."""
        self._next_look = time.monotonic() + INTERVAL

    def end_meeting(self) -> None:
        """Record that all ranks have come."""
        self._meetings += 1

    def poll(self) -> bool:
        """Announce a long wait, and return whether another rank has gone past its meeting."""
        if time.monotonic() < self._next_look:
            return False
        self.begin_meeting()
        self._store.set(f"{WAITING}/{self._meetings}", str(_count_collectives()))
        return bool(self._store.check([f"{PASSED}/{self._meetings}"]))

    def close(self) -> None:
        """End the thread."""
        self._is_closed.set()

    def _answer(self) -> None:
        before = None
        with suppress(RuntimeError, ValueError):  # the store or the process group has gone
            while not self._is_closed.wait(INTERVAL):
                # In this order: a collective after the meeting must not count for it.
                begun = _count_collectives()
                meetings = self._meetings
                state = (meetings, begun) if self._may_be_blocked() else None
                key = f"{WAITING}/{meetings}"
                is_stuck = state is not None and state == before
                if is_stuck and self._store.check([key]) and begun > int(self._store.get(key)):
                    self._store.set(f"{PASSED}/{meetings}", "")
                before = state

    def _may_be_blocked(self) -> bool:
        """Whether the program may wait for a collective.

        gloo also counts messages between two ranks, so a higher count alone is no evidence. With
        NCCL it is, and the program may then wait anywhere.
        """
        if "nccl" in dist.get_backend():
            return True
        frame = sys._current_frames().get(self._program)
        return frame is not None and str(frame.f_globals.get("__name__")).startswith(BLOCKING)


def _count_collectives() -> int:
    """Return how many collectives this rank has begun in the groups that have all ranks."""
    groups: list[Any] = list(dist.distributed_c10d._world.pg_map)
    size = dist.get_world_size()
    return sum(each._get_sequence_number_for_group() for each in groups if each.size() == size)
