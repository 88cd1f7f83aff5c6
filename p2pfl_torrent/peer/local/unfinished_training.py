"""Keeps a site's training of a round that has stayed open for lack of members."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from p2pfl_torrent.core.model.chunking import checkpoint_layout
from p2pfl_torrent.core.model.tensors import Arrays, ModelSpec
from p2pfl_torrent.store import StoreError
from p2pfl_torrent.store.kept_arrays import StoredArrays


class UnfinishedTraining:
    """The trained weights in ``<state>/unfinished``.

    The site ends with the last average, so the checkpoint that its program saves next has the
    round's steps, but not their training. If they are damaged, the schedule warns of that loss.
    """

    def __init__(self, state_dir: Path, spec: ModelSpec) -> None:
        self._spec = spec
        self._stored = StoredArrays(state_dir, "unfinished", spec, lambda path: None)

    def save(self, round: int, trained: Arrays) -> None:
        """Store the weights, unless the disk fails: the program should still get its model."""
        with suppress(StoreError), self._stored.draft(round) as write:
            for part in checkpoint_layout(self._spec).chunks[0].slices:
                write(part, trained[self._spec.tensors[part.tensor].name])

    def has_round(self, round: int) -> bool:
        """Whether weights of this round are stored."""
        return self._stored.last_before(round + 1) == round

    def load(self, round: int) -> Arrays | None:
        """Return the weights of this round; None if there are none, or they are damaged."""
        return self._stored.load_before(round + 1) if self.has_round(round) else None

    def clear(self) -> None:
        """Delete the weights."""
        self._stored.clear()
