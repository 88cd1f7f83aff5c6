"""Sends messages and tensors from rank 0 to the other ranks of a torch.distributed job."""

from __future__ import annotations

import json
import time
import zlib
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from datetime import timedelta
from typing import Any

import numpy as np
import torch
import torch.distributed as dist

from p2pfl_torrent.core.errors import P2PFLError
from p2pfl_torrent.core.model.tensors import Array
from p2pfl_torrent.learning.ranks.gloo_group import connect_ranks

# The swarm has deadlines of its own, and a rank that dies closes its connections.
TIMEOUT = timedelta(days=365)
MAX_PAUSE = 0.05  # seconds between two checks of a collective

_ABANDONED: list[object] = []  # groups that cannot be freed, as that would wait for a collective


class RankError(P2PFLError):
    """The ranks of this site cannot continue together; the message says why."""


def count_ranks() -> int:
    """Return the number of ranks in this process's job; 1 if it is in none."""
    return dist.get_world_size() if dist.is_available() and dist.is_initialized() else 1


class RankGroup:
    """A gloo group of all ranks. Every rank must create it, and make the same calls.

    Ranks wait here for as long as an exchange takes. In the group that is used for training, NCCL's
    watchdog would end them after ten minutes.

    Its methods raise RankError if another rank has died, or has closed the group.
    """

    def __init__(self) -> None:
        self.is_first = dist.get_rank() == 0
        self._group: Any = connect_ranks()
        self._is_waiting = False

    def meet(self, purpose: str) -> bool:
        """Wait for all ranks, and return whether they all have the same purpose."""
        return not self.differ([zlib.crc32(purpose.encode())])[0]

    def at_any_rank(self, flags: Sequence[bool]) -> list[bool]:
        """Return for each flag whether any rank has set it."""
        return [bool(x) for x in self._largest(torch.tensor([0, *flags], device="cpu"))[1:]]

    def differ(self, codes: Sequence[int]) -> list[bool]:
        """Return for each number of up to 63 bits whether the ranks have different ones."""
        both = self._largest(torch.tensor([0, *codes, *(-x for x in codes)], device="cpu"))[1:]
        return [high != -low for high, low in zip(both, both[len(codes) :], strict=False)]

    def _largest(self, numbers: torch.Tensor) -> list[int]:
        options = dist.AllreduceOptions()
        options.reduceOp = dist.ReduceOp.MAX  # type: ignore[assignment]
        self._run("allreduce", numbers, options)
        return numbers.tolist()

    def share(self, message: bytes = b"") -> bytes:
        """Return the message that rank 0 passes, which must not be empty."""
        size = torch.tensor([len(message)], device="cpu")
        self.broadcast(size)
        data = bytearray(message if self.is_first else int(size))
        self.broadcast(torch.frombuffer(data, dtype=torch.uint8))
        return bytes(data)

    def share_arrays(self, arrays: Iterable[tuple[str, Array]]) -> Iterator[tuple[str, Array]]:
        """Yield the named arrays that rank 0 passes, one at a time. Every rank must take all."""
        if self.is_first:
            for name, array in arrays:
                self.share(json.dumps([name, array.shape, array.dtype.str]).encode())
                self.broadcast(torch.from_numpy(array).contiguous())
                yield name, array
            self.share(b"null")
            return
        while (header := json.loads(self.share())) is not None:
            name, shape, dtype = header
            array = np.empty(shape, dtype)
            self.broadcast(torch.from_numpy(array))
            yield name, array

    def broadcast(self, tensor: torch.Tensor) -> None:
        """Overwrite a contiguous CPU tensor with that of rank 0."""
        if tensor.numel():
            self._run("broadcast", tensor.reshape(-1).view(torch.uint8), dist.BroadcastOptions())

    def close(self) -> None:
        """Close the connections, so that ranks which wait for this one get an error."""
        group, self._group = self._group, None
        if group is not None and self._is_waiting:
            _ABANDONED.append(group)

    def _run(self, collective: str, tensor: torch.Tensor, options: Any) -> None:
        options.timeout = TIMEOUT
        if self._group is not None:
            with suppress(RuntimeError):  # not raised from: its traceback would keep the group open
                self._wait(getattr(self._group, collective)([tensor], options))
                return
            self._is_waiting = False
            self.close()
        raise RankError(
            "Another rank of this site has failed or ended, so the site leaves the swarm: see that "
            "rank's error, and start all ranks again."
        )

    def _wait(self, work: Any) -> None:
        """Wait for a collective in short pauses, because ``wait`` would not notice Ctrl-C."""
        self._is_waiting, pause = True, 1e-4
        while not work.is_completed():
            time.sleep(pause)
            pause = min(MAX_PAUSE, 1.25 * pause)
        self._is_waiting = False
        work.wait()
