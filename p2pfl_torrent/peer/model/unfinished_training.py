"""Keeps a site's training of a round that has stayed open for lack of members."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from p2pfl_torrent.core.model.chunking import write_tensors
from p2pfl_torrent.core.model.control_variates import SHARES, controls_spec
from p2pfl_torrent.core.model.drift_correction import STEPS
from p2pfl_torrent.core.model.tensors import Arrays, ModelSpec, TensorSpec
from p2pfl_torrent.store import StoreError
from p2pfl_torrent.store.kept_arrays import StoredArrays


class UnfinishedTraining:
    """The trained weights and their control variates, in ``<state>/open-round``.

    The site ends with the last average, so the checkpoint that its program saves next has the
    round's steps, but not their training. If the file is damaged, the schedule warns of that loss.

    Args:
        model: the model's exchanged tensors.
        update: all tensors of an update.

    Attributes:
        controls: the names of the tensors that are measured during the steps, and are in no model.
    """

    def __init__(self, state_dir: Path, model: ModelSpec, update: ModelSpec) -> None:
        controls = controls_spec(update).tensors
        controls += tuple(TensorSpec(STEPS, t.dtype, t.shape) for t in controls if t.name == SHARES)
        self.controls = frozenset(tensor.name for tensor in controls)
        self._spec = ModelSpec(model.tensors + controls)
        self._stored = StoredArrays(state_dir, "open-round", self._spec, lambda path: None)
        self._old = StoredArrays(state_dir, "unfinished", model, lambda path: None)

    def save(self, round: int, trained: Arrays) -> None:
        """Store the tensors, unless the disk fails: the program should still get its model."""
        with suppress(StoreError), self._stored.draft(round) as write:
            write_tensors(self._spec, trained, write)

    def has_round(self, round: int) -> bool:
        """Whether this round has a file in either format, even a damaged one."""
        return any(each.last_before(round + 1) == round for each in (self._stored, self._old))

    def load(self, round: int) -> Arrays | None:
        """Return the tensors of this round; None if there are none, or they are damaged."""
        return _load(self._stored, round)

    def load_old_format(self, round: int) -> Arrays | None:
        """As ``load``, from ``<state>/unfinished``, which has no more than a checkpoint has."""
        return _load(self._old, round)

    def clear(self) -> None:
        """Delete the tensors of all rounds."""
        self._stored.clear()
        self._old.clear()


def _load(stored: StoredArrays, round: int) -> Arrays | None:
    return stored.load_before(round + 1) if stored.last_before(round + 1) == round else None
