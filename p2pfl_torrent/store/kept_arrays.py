"""Arrays that a stage of the round keeps for the next one, also across a restart."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from p2pfl_torrent.core.model.server_optimizers import SliceWriter
from p2pfl_torrent.core.model.tensors import Arrays, ModelSpec
from p2pfl_torrent.store.checkpoints import Checkpoints
from p2pfl_torrent.store.store_errors import StoreError

KEPT_ROUNDS = 2  # that of the update in progress, and the one before it


class StoredArrays:
    """``<state>/<name>/checkpoints/round-N.safetensors``: what a stage kept after round N."""

    def __init__(self, state_dir: Path, name: str, spec: ModelSpec) -> None:
        self._checkpoints = Checkpoints(state_dir / name, spec)

    def load_before(self, round: int) -> Arrays | None:
        """Return the arrays of the last earlier round; None if there is none, or it is damaged."""
        last = self.last_before(round)
        try:
            return None if last is None else self._checkpoints.load(last)
        except StoreError:  # losing them costs some accuracy; failing here would end the run
            return None

    def last_before(self, round: int) -> int | None:
        """Return the last earlier round that has arrays; None if there is none."""
        return max((saved for saved in self._checkpoints.rounds() if saved < round), default=None)

    @contextmanager
    def draft(self, round: int) -> Iterator[SliceWriter]:
        """Yield a function that takes the slices of a round. They are stored at the block's end."""
        with self._checkpoints.open_writer(round) as draft:
            yield draft.write_slice
        self._checkpoints.prune(KEPT_ROUNDS)
