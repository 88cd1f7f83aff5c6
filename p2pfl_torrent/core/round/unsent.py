"""Stores the changes that an owner has yet to send."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import numpy as np

from p2pfl_torrent.core.model.chunking import TensorSlice
from p2pfl_torrent.core.model.slice_files import UnsentWriter
from p2pfl_torrent.core.model.tensors import Arrays, ModelSpec, TensorSpec
from p2pfl_torrent.core.round.context import Context


class Unsent:
    """A change for each parameter, by round, which is kept under a name."""

    def __init__(self, context: Context, name: str) -> None:
        spec = context.plan.layout.spec
        trained = [k for k, tensor in enumerate(spec.tensors) if spec.is_trained(tensor)]
        self._positions = {index: position for position, index in enumerate(trained)}
        wide = tuple(
            TensorSpec(t.name, "F64" if t.dtype == "F64" else "F32", t.shape)
            for t in (spec.tensors[index] for index in trained)
        )
        self._kept = context.storage.kept(name, ModelSpec(wide))
        self.last_before = self._kept.last_before

    def load_before(self, round: int) -> Arrays | None:
        """Return what the updates before ``round`` have left out; None if nothing.

        Values that are not finite are replaced by 0: they would make every later update invalid.
        """
        left_out = self._kept.load_before(round)
        if left_out is None:
            return None
        return {
            name: array if np.isfinite(array).all() else np.where(np.isfinite(array), array, 0)
            for name, array in left_out.items()
        }

    @contextmanager
    def draft(self, round: int) -> Iterator[UnsentWriter]:
        """Yield a function that stores what one slice of this round's update leaves out."""
        with self._kept.draft(round) as write:
            yield lambda part, rows: write(
                TensorSlice(self._positions[part.tensor], part.start, part.stop), rows
            )
