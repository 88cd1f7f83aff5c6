"""Corrects the steps of all ranks of a site alike, so that their models stay equal."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence

import msgspec

from p2pfl_torrent.learning.corrections.corrected_steps import Adjustments, CorrectedSteps
from p2pfl_torrent.learning.ranks.rank_group import RankGroup
from p2pfl_torrent.learning.state import Module
from p2pfl_torrent.peer.ranks.site_ranks import Task


class RankSteps(CorrectedSteps):
    """Every rank creates one. Rank 0 calls ``begin`` and ``drop_offsets`` for all of them.

    Args:
        run: runs one of ``tasks`` at every rank.
    """

    def __init__(
        self, model: Module, optimizer: object, group: RankGroup, run: Callable[[str], object]
    ) -> None:
        super().__init__(model, optimizer)
        self._group = group
        self._run = run
        self._adjustments: Adjustments = ()
        self._arguments = b""

    def tasks(self) -> dict[str, Task]:
        """Return the tasks that rank 0 requests."""
        return {"begin steps": self._begin_here, "drop offsets": self._drop_offsets_here}

    def begin(self, adjustments: Adjustments, measured: Collection[str], is_resumed: bool) -> None:
        self._adjustments = adjustments
        self._arguments = msgspec.msgpack.encode([list(measured), is_resumed, self.is_closed])
        self._run("begin steps")

    def _begin_here(self, _: Sequence[str]) -> None:
        measured, is_resumed, is_closed = msgspec.msgpack.decode(self._group.share(self._arguments))
        if is_closed:
            self.close()
            return
        has_obstacle, lacks_one = self._group.at_any_rank(
            [bool(self.obstacle), not self.optimizers]
        )
        if (has_obstacle or lacks_one) and self.optimizers:
            self._release_optimizers()
        adjustments = () if has_obstacle else self._group.share_arrays(self._adjustments)
        super().begin(adjustments, measured, is_resumed)

    def drop_offsets(self) -> None:
        self._run("drop offsets")

    def _drop_offsets_here(self, _: Sequence[str]) -> None:
        super().drop_offsets()
